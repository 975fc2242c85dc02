package push

import (
	"crypto/rand"
	"crypto/x509"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

func TestAStolenRootOfTheUpstreamIsStated(t *testing.T) {
	key, _ := servertest.NewKey(t)
	template := &x509.Certificate{SubjectKeyId: []byte{0xab}, IsCA: true, BasicConstraintsValid: true}
	root, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	began := time.Now()
	revoked := func(id string, retired time.Duration) identity.Authority {
		return identity.Authority{
			Kind: identity.AuthorityX509, ID: id, State: identity.AuthorityRevoked, Roots: [][]byte{root},
			RetiredAt: began.Add(retired),
		}
	}
	stolen, earlier, later := revoked("stolen", 0), revoked("earlier", -time.Hour), revoked("later", time.Hour)
	stolen.TaintedAt = began
	for name, c := range map[string]struct {
		all     []identity.Authority
		trusted [][]byte
		want    []string
	}{
		"the root is stolen":              {[]identity.Authority{earlier, stolen}, nil, []string{"stolen", "ab"}},
		"only our authority is stolen":    {[]identity.Authority{stolen}, [][]byte{root}, []string{"stolen"}},
		"the root is rotated":             {[]identity.Authority{earlier}, nil, nil},
		"the root is rotated after theft": {[]identity.Authority{stolen, later}, nil, []string{"stolen"}},
	} {
		if got := revokedAuthorities(c.all, c.trusted); !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
