package mtls

import (
	"crypto/x509"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/server/servertest"
)

// The folder of an earlier member can still sign certificates for its name. Members that know the current key refuse
// them.
func TestEarlierMemberOfThatName(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	own, _ := servertest.BareMember(t, "a")
	leaf, err := x509.ParseCertificate(own.Certificate[0])
	if err != nil {
		t.Fatal(err)
	}
	_, successor := servertest.BareMember(t, "a")
	for _, strict := range []bool{false, true} {
		c := Config{TrustDomain: td, MemberKeys: func(string) ([][]byte, bool) { return [][]byte{successor}, strict }}
		if _, known, err := c.byLastingKey(leaf); known || (err != nil) != strict {
			t.Errorf("strict %t: known %t, %v", strict, known, err)
		}
	}
}
