package rootban

import (
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/roottest"
)

// move is a cluster that has left its first root by an emergency rotation.
type move struct {
	View
	old, active           *identity.Authority
	first, second, parent roottest.Root
}

func newMove(t *testing.T) *move {
	m := &move{first: roottest.New(t), second: roottest.New(t), parent: roottest.New(t)}
	m.Now, m.Upstream.X509 = time.Now(), [][]byte{m.second.Raw}
	m.Authorities = []identity.Authority{{
		Kind: identity.AuthorityX509, ID: "old", State: identity.AuthorityRevoked, Roots: [][]byte{m.first.Raw},
		Chain: [][]byte{m.parent.Raw}, TaintedAt: m.Now, RetiredAt: m.Now, NotAfter: m.Now.Add(time.Hour), Revision: 5,
	}, {
		Kind: identity.AuthorityX509, ID: "new", State: identity.AuthorityActive, Roots: [][]byte{m.second.Raw},
		NotAfter: m.Now.Add(time.Hour),
	}}
	m.old, m.active = &m.Authorities[0], &m.Authorities[1]
	return m
}

func (m *move) hurry()     { m.old.Hurried = true }
func (m *move) untaint()   { m.old.TaintedAt = time.Time{} }
func (m *move) crossSign() { m.active.Chain = m.old.Roots }

func (m *move) store(root roottest.Root, allowed bool, revision uint64) {
	m.Stored = append(m.Stored, identity.LeftRoot{Pin: Pin(root.Raw), Allowed: allowed, Revision: revision})
}

// signLater adds an untainted authority that signed after the old one.
func (m *move) signLater(state identity.AuthorityState, root roottest.Root, chain ...[]byte) {
	m.Authorities = append(m.Authorities, identity.Authority{
		ID: "later", State: state, Roots: [][]byte{root.Raw}, Chain: chain, RetiredAt: m.Now.Add(time.Second),
	})
}

func (m *move) revokeAbove(key roottest.Root, routine bool) {
	m.RevokedAbove = new(distrust.List)
	m.RevokedAbove.Add(distrust.Hash(key.RawSubjectPublicKeyInfo))
	if routine {
		m.Upstream.RoutineKeys = m.RevokedAbove.Hashes()
	}
}

// leaveMain moves the cluster to another upstream after its main cluster has revoked a key.
func (m *move) leaveMain(key roottest.Root, routine bool) {
	m.revokeAbove(key, routine)
	m.RevokedAbove = nil
}

func TestOnlyATheftBansARoot(t *testing.T) {
	const retiring, revoked = identity.AuthorityRetiring, identity.AuthorityRevoked
	for name, c := range map[string]struct {
		change          func(*move)
		banned, proxies bool
	}{
		"a theft":              {func(*move) {}, true, true},
		"a hurried taint":      {(*move).hurry, false, false},
		"no taint":             {(*move).untaint, false, false},
		"before the taint":     {func(m *move) { m.untaint(); m.Emergency = "old" }, true, false},
		"an expired theft":     {func(m *move) { m.Now = m.old.NotAfter }, false, false},
		"our own root":         {func(m *move) { m.old.Roots, m.old.Cert = nil, m.first.Raw }, false, false},
		"still published":      {func(m *move) { m.Upstream.X509 = m.old.Roots }, false, false},
		"cross-signed":         {(*move).crossSign, false, false},
		"cross-signed, stored": {func(m *move) { m.crossSign(); m.store(m.first, false, 9) }, true, true},
		"draining":             {func(m *move) { m.signLater(retiring, m.second, m.first.Raw) }, true, false},
		"drained":              {func(m *move) { m.signLater(revoked, m.second, m.first.Raw) }, true, true},
		"left routinely":       {func(m *move) { m.signLater(revoked, m.first) }, true, false},
		"hurried, stored":      {func(m *move) { m.hurry(); m.store(m.first, false, 9) }, true, true},
		"allowed":              {func(m *move) { m.store(m.first, true, 9) }, false, false},
		"allowed earlier":      {func(m *move) { m.store(m.first, true, 4) }, true, true},
		"another is allowed":   {func(m *move) { m.store(m.parent, true, 9) }, true, true},

		"stolen above":    {func(m *move) { m.hurry(); m.revokeAbove(m.parent, false) }, true, true},
		"hurried above":   {func(m *move) { m.revokeAbove(m.parent, true) }, false, false},
		"untainted below": {func(m *move) { m.untaint(); m.revokeAbove(m.parent, false) }, false, false},
		"main's own root": {func(m *move) { m.revokeAbove(m.first, true) }, false, true},
		"expiring above": {func(m *move) {
			m.Now = m.old.NotAfter.Add(-time.Second)
			m.revokeAbove(m.parent, false)
		}, false, false},

		"stolen at a former main":  {func(m *move) { m.leaveMain(m.parent, false) }, true, true},
		"hurried at a former main": {func(m *move) { m.leaveMain(m.parent, true) }, false, false},
		"another key was hurried":  {func(m *move) { m.leaveMain(m.second, true) }, true, true},
	} {
		m := newMove(t)
		c.change(m)
		banned, proxies := slices.Contains(m.Banned(), Pin(m.first.Raw)), len(m.ForProxies(m.Upstream.X509)) > 0
		if banned != c.banned || proxies != c.proxies {
			t.Errorf("%s: banned = %t, and at proxies = %t; want %t and %t", name, banned, proxies, c.banned, c.proxies)
		}
		if len(m.ForProxies([][]byte{m.first.Raw})) > 0 {
			t.Errorf("%s: proxies reject a root that is in the bundle, want it accepted", name)
		}
	}
}

func TestEmergencyRejectsAWithdrawnRootBeforeItBansIt(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*move)
		want   bool
	}{
		"withdrawn":       {func(*move) {}, true},
		"no emergency":    {func(m *move) { m.Emergency = "" }, false},
		"still published": {func(m *move) { m.Upstream.X509 = m.active.Roots }, false},
		"no roots known":  {func(m *move) { m.Upstream.X509 = nil }, false},
	} {
		m := newMove(t)
		m.Emergency, m.Upstream.X509 = m.active.ID, [][]byte{m.parent.Raw}
		c.change(m)
		pin := Pin(m.second.Raw)
		if got := slices.Contains(m.Leaving(), pin); got != c.want || slices.Contains(m.Banned(), pin) {
			t.Errorf("%s: leaving = %t with the bans %v, want %t and no ban of %s", name, got, m.Banned(), c.want, pin)
		}
	}
}

func TestDownstreamClustersHearWhichKeysWereNotStolen(t *testing.T) {
	taint := func(m *move) { m.old.State = identity.AuthorityTainted }
	for name, c := range map[string]struct {
		change func(*move)
		want   int
	}{
		"stolen":              {func(m *move) { m.Upstream.X509 = m.old.Roots }, 0},
		"stolen and trusted":  {taint, 0},
		"hurried":             {(*move).hurry, 1},
		"hurried and trusted": {func(m *move) { taint(m); m.hurry() }, 1},
		"never tainted":       {(*move).untaint, 1},
		"below a banned root": {func(m *move) { m.hurry(); m.store(m.first, false, 9) }, 0},
		"a JWT key":           {func(m *move) { m.hurry(); m.old.Kind = identity.AuthorityJWT }, 0},
		"heard from above":    {func(m *move) { m.revokeAbove(m.parent, true) }, 1},
	} {
		m := newMove(t)
		c.change(m)
		if got := len(m.RoutineKeys()); got != c.want {
			t.Errorf("%s: got %d routine keys, want %d", name, got, c.want)
		}
	}
}

func TestCrossSignedRootIsReportedUntilItIsAllowed(t *testing.T) {
	for allowed, want := range map[bool]int{false: 1, true: 0} {
		m := newMove(t)
		m.crossSign()
		m.store(m.first, allowed, 9)
		if got := len(m.StillTrusted(m.active)); got != want {
			t.Errorf("allowed = %t: got %d stolen authorities that are still trusted, want %d", allowed, got, want)
		}
	}
}
