package rollout

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
	"countersign.io/countersign/server/authority/livesvids"
)

type records struct{ Records }

func (records) Federations() []identity.Federation {
	return []identity.Federation{{TrustDomain: "partner.org"}}
}

func (records) KubeClusters() []identity.KubeCluster {
	return []identity.KubeCluster{
		{Name: "offline"},
		{Name: "joined", Kubeconfig: identity.KubeconfigJoined, APIServer: "https://a.test", Revision: 5},
		{Name: "rejoined", Kubeconfig: identity.KubeconfigJoined, APIServer: "https://b.test", Revision: 15},
	}
}

// newList serves no bundle endpoint if profile is empty.
func newList(profile string) *List {
	l := &List{
		Settings: Settings{OIDCIssuer: "issuer"}, Records: records{},
		PartnerFetchTime: func() time.Duration { return time.Minute },
		Accounts: func() []identity.ACMEAccount {
			return []identity.ACMEAccount{{Name: "unused"}, {Name: "shop", Clients: make([]identity.ACMEClient, 1)}}
		},
	}
	if profile != "" {
		l.Endpoints = map[string]string{profile: "url"}
	}
	return l
}

// names marks the stranded holders with "!".
func names(all []Status) string {
	var out []string
	for _, s := range all {
		name := strings.Replace(s.Name, "(any other reader of url)", "others", 1)
		if s.Stranded {
			name += "!"
		}
		out = append(out, name)
	}
	return strings.Join(out, " ")
}

func TestSilentHolders(t *testing.T) {
	root := &identity.Authority{Kind: identity.AuthorityX509, RetiredAt: time.Now(), Revision: 10}
	below := &identity.Authority{Kind: identity.AuthorityX509, Roots: [][]byte{{1}}}
	jwt := &identity.Authority{Kind: identity.AuthorityJWT}
	const spiffe, web = identity.ProfileSPIFFE, identity.ProfileWeb
	for i, c := range []struct {
		profile string
		r       Replacement
		want    string
	}{
		{spiffe, Replacement{Old: root}, "partner.org others shop joined rejoined"},
		{"", Replacement{Old: root}, "partner.org! shop joined rejoined"},
		{spiffe, Replacement{Old: root, Tainted: true}, "partner.org! others! shop! joined! rejoined"},
		{spiffe, Replacement{Old: root, Tainted: true, Wait: time.Hour}, "partner.org others shop joined! rejoined"},
		{web, Replacement{Old: root, Tainted: true}, "partner.org others shop! joined! rejoined"},
		{spiffe, Replacement{Old: below, Tainted: true}, "partner.org others shop joined rejoined"},
		{spiffe, Replacement{Old: jwt, Tainted: true}, "partner.org others issuer"},
	} {
		if got := names(newList(c.profile).Silent(&c.r)); got != c.want {
			t.Errorf("row %d: got %q, want %q", i, got, c.want)
		}
	}
	if got, want := names(newList(spiffe).OfRevocation()), "partner.org others shop issuer"; got != want {
		t.Errorf("a revocation misses %q, want %q", got, want)
	}
}

func TestDownstreamAfterARevocation(t *testing.T) {
	r := Replacement{
		Old: &identity.Authority{State: identity.AuthorityRevoked}, New: &identity.Authority{Sequence: 2}, Sequence: 4,
	}
	for _, c := range []struct {
		party    livesvids.Party
		want     State
		stranded bool
	}{
		{livesvids.Party{Connected: true, Sequence: 4}, HasIt, false},
		{livesvids.Party{Connected: true, Sequence: 4, SVIDs: 1}, NotYet, true},
		{livesvids.Party{Connected: true, Sequence: 2}, NotYet, false},
		{livesvids.Party{Seen: time.Now(), Sequence: 2}, NotYet, true},
		{livesvids.Party{Seen: time.Now(), Sequence: 3}, CannotKnow, true},
		{livesvids.Party{}, CannotKnow, true},
	} {
		if got := r.judgeDownstream("site", c.party); got.State != c.want || got.Stranded != c.stranded {
			t.Errorf("%+v: got %+v, want %q and stranded %t", c.party, got, c.want, c.stranded)
		}
	}
}

func TestTaintNamesKubeletsAndTokens(t *testing.T) {
	root, jwt := &identity.Authority{Kind: identity.AuthorityX509}, &identity.Authority{Kind: identity.AuthorityJWT}
	kubelets, token := Settings{Kubelets: "main"}, Settings{KeyInToken: true}
	for name, c := range map[string]struct {
		settings Settings
		r        Replacement
		want     string
	}{
		"kubelets":              {kubelets, Replacement{Old: root, Tainted: true}, "main"},
		"kubelets, no taint":    {kubelets, Replacement{Old: root}, ""},
		"kubelets, the JWT key": {kubelets, Replacement{Old: jwt, Tainted: true}, ""},
		"neither":               {Settings{}, Replacement{Old: root, Tainted: true, Compromised: true}, ""},
		"into a token":          {token, Replacement{Old: root, Tainted: true, Compromised: true}, "of each member"},
		"a token, with waiting": {token, Replacement{Old: root, Tainted: true}, ""},
		"a token, the JWT key":  {token, Replacement{Old: jwt, Tainted: true, Compromised: true}, ""},
	} {
		l := List{Settings: c.settings}
		if got := names(l.Silent(&c.r)); got != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestAbsentAgentMissesATaintBelowAnUpstream(t *testing.T) {
	now := time.Now()
	r := Replacement{
		Old: &identity.Authority{State: identity.AuthorityRevoked, RevokedAt: now},
		New: &identity.Authority{Sequence: 2}, Sequence: 2, Tainted: true, RootStays: true,
	}
	for party, want := range map[livesvids.Party]State{
		{Sequence: 2, Connected: true}:           HasIt,
		{Sequence: 2, Seen: now.Add(time.Hour)}:  HasIt,
		{Sequence: 2, Seen: now.Add(-time.Hour)}: NotYet,
	} {
		if got := r.judgeParty(Holder{Kind: Agent}, party).State; got != want {
			t.Errorf("%+v: got %q, want %q", party, got, want)
		}
	}
}

func TestHoldersOfAnExtendedRoot(t *testing.T) {
	root := roottest.New(t)
	below := func(r roottest.Root) *identity.Authority {
		return &identity.Authority{Kind: identity.AuthorityX509, Roots: [][]byte{r.Raw}}
	}
	for name, c := range map[string]struct {
		next    roottest.Root
		tainted bool
		holder  Kind
		want    State
	}{
		"a pin keeps working":                     {root.Extended(t), false, Pin, HasIt},
		"a pin does not fit another key":          {roottest.New(t), false, Pin, CannotKnow},
		"a partner must fetch the certificate":    {root.Extended(t), false, Partner, CannotKnow},
		"a partner accepts the tainted authority": {root.Extended(t), true, Partner, NotYet},
	} {
		r := &Replacement{Old: below(root), New: below(c.next), Tainted: c.tainted}
		if got := newList(identity.ProfileWeb).judgeSilent(r, Holder{Kind: c.holder}); got.State != c.want {
			t.Errorf("%s: got %+v, want the state %v", name, got, c.want)
		}
	}
}
