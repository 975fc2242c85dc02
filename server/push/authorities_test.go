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

func TestCompromiseCoversEarlierRevokedAuthorities(t *testing.T) {
	roots := [][]byte{{1}}
	revoked := func(id string, revision uint64) identity.Authority {
		return identity.Authority{
			Kind: identity.AuthorityX509, ID: id, State: identity.AuthorityRevoked, Roots: roots, Revision: revision,
		}
	}
	all := []identity.Authority{revoked("earlier", 1), revoked("stolen", 2), revoked("later", 3)}
	if got := revokedAuthorities(all, roots); len(got) > 0 {
		t.Errorf("after ordinary rotations, proxies reject %v, want none", got)
	}
	all[1].TaintedAt = time.Now()
	if got, want := revokedAuthorities(all, roots), []string{"earlier", "stolen"}; !slices.Equal(got, want) {
		t.Errorf("after a taint, proxies reject %v, want %v", got, want)
	}
}

func TestRootLeftInHasteIsNotStolen(t *testing.T) {
	all := []identity.Authority{{ID: "old", Roots: [][]byte{{1}}}, {ID: "new", Roots: [][]byte{{2}}}}
	for compromised, want := range map[bool][]byte{false: {1}, true: nil} {
		got := leftInHaste(all, []identity.Rotation{{Old: "old", New: "new", Taint: true, Compromised: compromised}})
		if !slices.Equal(slices.Concat(got...), want) {
			t.Errorf("compromised %t: the spared roots are %v, want %v", compromised, got, want)
		}
	}
}
