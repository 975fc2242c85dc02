package keyreuse

import (
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
)

func TestBundleMayNotHaveARootOfItsReceiver(t *testing.T) {
	root := func(td string) [][]byte {
		a, _, err := ca.NewX509Authority(spiffeid.RequireTrustDomainFromString(td), identity.P256, 24*time.Hour,
			time.Now())
		if err != nil {
			t.Fatal(err)
		}
		return [][]byte{a.Cert}
	}
	own := &identity.Bundle{X509: root("company.org")}
	for name, c := range map[string]struct {
		roots    [][]byte
		accepted bool
	}{
		"the sender's root":           {root("sender.org"), true},
		"another root of the company": {root("company.org"), true},
		"the receiver's root":         {own.X509, false},
		"the receiver's name":         {root("receiver.org"), false},
	} {
		err := Check("sender.org", &identity.FederatedBundle{X509: c.roots}, "receiver.org", own)
		if (err == nil) != c.accepted {
			t.Errorf("%s: got the error %v, want it accepted: %t", name, err, c.accepted)
		}
	}
}
