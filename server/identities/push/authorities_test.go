package push

import (
	"crypto/rand"
	"crypto/x509"
	"encoding/hex"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/server/authority/rootban"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/servertest"
)

// revokedAmong is revokedAuthorities while none of the authorities has expired.
func revokedAmong(all []identity.Authority, trusted [][]byte, above *distrust.List) []string {
	v := &rootban.View{Now: time.Now(), Authorities: all, RevokedAbove: above}
	for i := range all {
		all[i].NotAfter = v.Now.Add(time.Hour)
	}
	return revokedAuthorities(v, trusted)
}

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
		if got := revokedAmong(c.all, c.trusted, nil); !slices.Equal(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}

func TestExtendedRootIsNotStolen(t *testing.T) {
	root, other := roottest.New(t), roottest.New(t)
	extended, renamed := root.Extended(t), root.Renamed(t)
	idOf := func(r roottest.Root) string { return hex.EncodeToString(r.SubjectKeyId) }
	below := func(r roottest.Root, retired int64) identity.Authority {
		return identity.Authority{
			Kind: identity.AuthorityX509, State: identity.AuthorityRevoked, Roots: [][]byte{r.Raw},
			RetiredAt: time.Unix(retired, 0),
		}
	}
	tainted := below(root, 2)
	tainted.ID, tainted.TaintedAt, tainted.Chain = "tainted", time.Now(), [][]byte{other.Raw}
	revokedBetween := new(distrust.List)
	revokedBetween.Add(distrust.Hash(other.RawSubjectPublicKeyInfo))
	for name, c := range map[string]struct {
		untainted identity.Authority
		trusted   roottest.Root
		want      []string
	}{
		"the root is extended":           {below(root, 1), extended, nil},
		"the root is renamed":            {below(root, 1), renamed, nil},
		"the extended root is rotated":   {below(extended, 3), roottest.New(t), nil},
		"the root gets a new key":        {below(extended, 1), roottest.New(t), []string{idOf(root)}},
		"the stolen key has had two IDs": {below(renamed, 1), roottest.New(t), []string{idOf(root), idOf(renamed)}},
	} {
		for _, above := range []*distrust.List{nil, revokedBetween} {
			got := revokedAmong([]identity.Authority{tainted, c.untainted}, [][]byte{c.trusted.Raw}, above)
			if want := append([]string{tainted.ID}, c.want...); !slices.Equal(got, want) {
				t.Errorf("%s (downstream cluster: %t): proxies reject %v, want %v", name, above != nil, got, want)
			}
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
	if got := revokedAmong(all, roots, nil); len(got) > 0 {
		t.Errorf("after ordinary rotations, proxies reject %v, want none", got)
	}
	all[1].TaintedAt = time.Now()
	if got, want := revokedAmong(all, roots, nil), []string{"earlier", "stolen"}; !slices.Equal(got, want) {
		t.Errorf("after a taint, proxies reject %v, want %v", got, want)
	}
}

// downstreamState is the state of a downstream cluster that has revoked an authority.
type downstreamState struct {
	state.Reader
	old      identity.Authority
	upstream identity.Foreign
	last     identity.Rotation
}

func (s downstreamState) Authorities() []identity.Authority { return []identity.Authority{s.old} }
func (s downstreamState) Foreign() []identity.Foreign       { return []identity.Foreign{s.upstream} }
func (s downstreamState) LeftRoots() []identity.LeftRoot    { return nil }
func (s downstreamState) Rotations() []identity.Rotation    { return []identity.Rotation{s.last} }

// The member has no list of compromised keys of its own, like one that has never been the leader.
func TestUpstreamClusterDecidesWhetherItsRootIsStolen(t *testing.T) {
	newCA := func() *x509.Certificate { return servertest.NewUpstream(t).Root }
	root, between, other := newCA(), newCA(), newCA()
	for name, c := range map[string]struct {
		revoked                             *x509.Certificate // by the upstream
		untainted, emergency, trusted, want bool
	}{
		"the root merely left":              {},
		"only our own key was stolen":       {emergency: true},
		"another root was stolen":           {revoked: other, emergency: true},
		"the root was stolen":               {revoked: root, want: true},
		"the root was stolen after we left": {revoked: root, untainted: true, want: true},
		"the stolen root is still in use":   {revoked: root, trusted: true},
		"a company's root left in a taint":  {revoked: between, want: true},
		"a company's root left routinely":   {revoked: between, untainted: true},
	} {
		state := downstreamState{
			old: identity.Authority{
				Kind: identity.AuthorityX509, ID: "old", State: identity.AuthorityRevoked,
				Roots: [][]byte{root.Raw}, Chain: [][]byte{between.Raw}, NotAfter: time.Now().Add(time.Hour),
			},
			upstream: identity.Foreign{Source: identity.SourceUpstream, JWT: []identity.JWTKey{{ID: "above"}}},
			last:     identity.Rotation{Kind: identity.AuthorityX509, Old: "later", Compromised: c.emergency},
		}
		if !c.untainted {
			state.old.TaintedAt = time.Now()
		}
		if c.revoked != nil {
			state.upstream.RevokedKeys = [][]byte{distrust.Hash(c.revoked.RawSubjectPublicKeyInfo)}
		}
		bundle := new(identity.Bundle)
		if c.trusted {
			bundle.X509 = state.old.Roots
		}
		s := &Service{cfg: Config{State: state}}
		s.cfg.Now = time.Now
		if got := slices.Contains(s.revokedForProxies(bundle), hex.EncodeToString(root.SubjectKeyId)); got != c.want {
			t.Errorf("%s: proxies reject the root = %t, want %t", name, got, c.want)
		}
	}
}
