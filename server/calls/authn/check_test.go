package authn

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

// world has the real store with an authority, the kube cluster k, and the agent of its node n, on which pod u runs.
type world struct {
	*Checker
	t     testing.TB
	state *storetest.State
	now   time.Time

	pods    map[string]bool // whether each runs
	blind   bool            // the watch is down
	barrier func() error
	stale   time.Duration
}

const (
	agentID = "spiffe://example.org/countersign/agent/kube/k/n"
	adminID = "spiffe://example.org/admin"
)

func (w *world) ReadBarrier(context.Context) error { return w.barrier() }
func (w *world) Staleness() time.Duration          { return w.stale }
func (w *world) PodRuns(_, uid string) bool        { return w.pods[uid] }
func (w *world) KnownPods(string) ([]string, bool) {
	return slices.Collect(maps.Keys(w.pods)), !w.blind
}

// withAuthority spares the tests the making of one.
type withAuthority struct{ *storetest.State }

func (withAuthority) Authorities() []identity.Authority {
	return []identity.Authority{{ID: "root", Kind: identity.AuthorityX509, State: identity.AuthorityActive}}
}

func newWorld(t testing.TB, level uint32) *world {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	w := &world{
		t: t, state: storetest.New(t, td, level), now: time.Now().Truncate(time.Second),
		pods: map[string]bool{"u": true}, barrier: func() error { return nil },
	}
	w.Checker = New(Config{
		TrustDomain: td, Now: func() time.Time { return w.now }, MaxStaleness: time.Hour,
		State: withAuthority{w.state}, Cluster: w, Pods: w, Providers: w.state,
	})
	w.putCluster(func(*identity.KubeCluster) {})
	w.attest(agentID, "kube")
	return w
}

func (w *world) ok(_ any, err error) {
	w.t.Helper()
	w.state.Must(err)
}

func (w *world) putCluster(edit func(*identity.KubeCluster)) {
	k := identity.KubeCluster{
		Name: "k", Issuer: "https://k.test", Audience: "countersign", Kubeconfig: "in-cluster",
		JWKSURL: "https://k.test/keys", DefaultID: identity.DefaultKubeID,
	}
	edit(&k)
	w.ok(w.state.PutKubeCluster(w.t.Context(), k, true))
}

func (w *world) attest(id, kind string) {
	w.ok(w.state.PutAgent(w.t.Context(),
		identity.Agent{ID: id, Kind: kind, KubeCluster: "k", KubeNode: "n", AttestedAt: w.now}))
}

var podSelectors = []identity.Selector{"k8s:cluster:k", "k8s:node-name:n", "k8s:pod-uid:u"}

// put creates or replaces the entry with this name, which gives adminID.
func (w *world) put(name string, role identity.AdminRole, edits ...func(*identity.Entry)) *identity.Entry {
	w.t.Helper()
	e := identity.Entry{
		ID: name, SPIFFEID: adminID, AdminRole: role,
		Selectors: []identity.Selector{"k8s:cluster:k", identity.Selector("k8s:ns:" + name)},
	}
	for _, edit := range edits {
		edit(&e)
	}
	if _, exists := w.state.Entry(name); exists {
		w.ok(w.state.UpdateEntry(w.t.Context(), w.now, e, 0))
	} else {
		w.ok(w.state.CreateEntry(w.t.Context(), w.now, e))
	}
	stored, _ := w.state.Entry(name)
	return stored
}

func (w *world) svid(id string, o origin.Origin) Principal {
	return Principal{
		ID: spiffeid.RequireFromString(id), Authority: "root", Origin: o,
		Issued: w.now.Add(-identity.Backdate), Expires: w.now.Add(24 * time.Hour),
	}
}

// issue returns the SVID that pod u gets now, through an agent unless that is "".
func (w *world) issue(id string, e *identity.Entry, agent string) Principal {
	from := origin.Workload{Entry: e, Selectors: podSelectors}
	from.Agent, _ = w.state.Agent(agent)
	from.Cluster, _ = w.state.KubeCluster("k")
	return w.svid(id, origin.Origin{Basis: from.Basis(), Digests: w.Digests(spiffeid.RequireFromString(id), from)})
}

func (w *world) mintAsSecurity() Principal {
	return w.svid(adminID, origin.Origin{Digests: w.MintedDigests(adminID)})
}

func (w *world) wantRole(what string, p Principal, want identity.AdminRole) {
	w.t.Helper()
	v, err := w.Confirm(w.t.Context(), p, AdminChange)
	if v.Role != want || want == "" && !errors.Is(err, identity.ErrDenied) {
		w.t.Errorf("%s has the role %q (%v), want %q", what, v.Role, err, want)
	}
}

func (w *world) want(what string, p Principal, d Door, want error) {
	w.t.Helper()
	if _, err := w.Confirm(w.t.Context(), p, d); !errors.Is(err, want) {
		w.t.Errorf("%s: %v, want %v", what, err, want)
	}
}

func TestPowerComesFromTheIssuingEntry(t *testing.T) {
	w := newWorld(t, store.Level)
	early, ordinary := w.svid(adminID, origin.Origin{}), w.issue(adminID, w.put("a", ""), agentID)
	byA := w.issue(adminID, w.put("a", identity.AdminReader), agentID)
	byB := w.issue(adminID, w.put("b", identity.AdminSecurity), agentID)
	minted := w.mintAsSecurity()
	w.wantRole("an SVID that was minted in the same second as the entry", early, "")
	w.wantRole("an SVID from before the entry had a role", ordinary, "")
	w.wantRole("the reader's SVID, beside an entry of security", byA, identity.AdminReader)
	w.wantRole("the SVID of that entry", byB, identity.AdminSecurity)
	w.wantRole("an SVID that security minted", minted, identity.AdminSecurity)
	w.now = w.now.Add(time.Hour)
	w.wantRole("an SVID that an operator minted later", w.svid(adminID, origin.Origin{}), "")

	w.put("b", identity.AdminOperator)
	w.wantRole("an SVID whose role was lowered", byB, identity.AdminOperator)
	w.put("b", identity.AdminOperator, func(e *identity.Entry) { e.Selectors[1] = "k8s:ns:other" })
	w.wantRole("an SVID whose entry has other selectors", byB, "")
	w.wantRole("a minted SVID, which has no selectors", minted, identity.AdminOperator)
	w.put("b", identity.AdminSecurity)
	w.wantRole("an SVID whose entry is as it was", byB, "")
	w.wantRole("a minted SVID from before the role was raised", minted, identity.AdminReader)
	w.want("an admin's SVID, for an authority", byA, DownstreamSign, identity.ErrDenied)
}

func TestPowerThroughAnUpgrade(t *testing.T) {
	w := newWorld(t, 4)
	issued := w.issue(adminID, w.put("a", identity.AdminOperator), agentID)
	issued.Origin.Digests = nil // the SVIDs of level 4 have none
	minted := w.svid(adminID, origin.Origin{})
	for _, level := range []uint32{4, store.Level} {
		w.state.ForceLevel(level)
		w.attest(agentID, "kube")
		w.putCluster(func(k *identity.KubeCluster) { k.AgentAccounts = []string{fmt.Sprint("ns/level-", level)} })
		e := w.put("a", identity.AdminOperator, func(e *identity.Entry) { e.Hint = fmt.Sprint(level) })
		w.wantRole("an issued SVID of level 4", issued, identity.AdminOperator)
		w.wantRole("a minted SVID of level 4", minted, identity.AdminOperator)
		w.wantRole("a new SVID", w.issue(adminID, e, agentID), identity.AdminOperator)
	}
	w.put("b", identity.AdminSecurity)
	w.wantRole("an SVID of level 4, beside a later power", minted, identity.AdminOperator)
	w.state.Must(w.state.DeleteEntry(t.Context(), "a"))
	w.wantRole("an SVID of level 4 whose entry is gone", issued, "")
}

func TestProlongedEntryRevivesNothing(t *testing.T) {
	w := newWorld(t, store.Level)
	until := func(d time.Duration) func(*identity.Entry) {
		return func(e *identity.Entry) { e.ExpiresAt = w.now.Add(d) }
	}
	p := w.issue(adminID, w.put("a", "", until(time.Minute)), agentID)
	w.put("a", "", until(time.Hour))
	w.want("prolonged in time", p, Vault, nil)
	w.now = w.now.Add(2 * time.Hour)
	e := w.put("a", "", until(time.Hour))
	w.want("prolonged after its end", p, Vault, identity.ErrDenied)
	w.want("issued since", w.issue(adminID, e, agentID), Vault, nil)
}

func TestDefaultIDHasAGeneration(t *testing.T) {
	const id = "spiffe://example.org/ns/shop/sa/web"
	w := newWorld(t, store.Level)
	k, _ := w.state.KubeCluster("k")
	byDefault := w.issue(id, origin.DefaultEntry("spiffe://example.org", k), agentID)
	byEntry := w.issue(adminID, w.put("a", ""), agentID)
	w.putCluster(func(k *identity.KubeCluster) { k.TokenReview = true })
	w.want("after another change", byDefault, Vault, nil)
	w.putCluster(func(k *identity.KubeCluster) { k.DefaultID = "" })
	w.putCluster(func(*identity.KubeCluster) {})
	w.want("the default ID is back", byDefault, Vault, identity.ErrDenied)
	w.want("an entry's SVID meanwhile", byEntry, Vault, nil)
}

func TestLiftedBanRevivesNothingOfTheMachine(t *testing.T) {
	const other, joined = agentID + "2", "spiffe://example.org/countersign/agent/join/j"
	w, ctx := newWorld(t, store.Level), t.Context()
	w.attest(other, "kube")
	e := w.put("a", "")
	covered, agentless := w.issue(adminID, e, other), w.issue(adminID, e, "")
	w.state.Must(w.state.BanAgent(ctx, agentID))
	w.attest(joined, "join_token")
	exempt := w.issue(adminID, e, joined)
	lease := FromLease(&secret.Lease{
		Identity: adminID, Selectors: append(slices.Clone(podSelectors), "agent:id:"+joined), Revision: 1000,
	})
	w.want("a lease of a node that was admitted again by a token", lease, Lease, nil)
	for range 2 {
		w.want("through another agent of the node", covered, Vault, identity.ErrDenied)
		w.want("without an agent", agentless, Vault, identity.ErrDenied)
		w.want("through an agent that joined after the ban", exempt, Vault, nil)
		if _, banned := w.state.Agent(agentID); banned {
			w.state.Must(w.state.EndBan(ctx, agentID))
		}
	}
	w.want("through the other agent since", w.issue(adminID, e, other), Vault, nil)
	w.want("without an agent since", w.issue(adminID, e, ""), Vault, nil)
}

func TestLeaseEndsWithItsAgentsGeneration(t *testing.T) {
	w := newWorld(t, store.Level)
	lease := FromLease(&secret.Lease{
		Identity: adminID, Selectors: []identity.Selector{"agent:id:" + agentID}, Revision: w.state.Revision(),
	})
	w.attest(agentID, "kube")
	w.want("the agent has restarted", lease, Lease, nil)
	w.state.Must(w.state.EvictAgent(t.Context(), agentID))
	w.attest(agentID, "kube")
	w.want("the agent was evicted, and is back", lease, Lease, identity.ErrDenied)
}

func TestForgottenAgentHidesNoWithdrawal(t *testing.T) {
	w := newWorld(t, store.Level)
	ofSVID := w.issue(adminID, w.put("a", ""), agentID)
	ofEvidence := FromLease(&secret.Lease{
		Identity: adminID, Selectors: []identity.Selector{"agent:id:" + agentID}, Revision: w.state.Revision(),
	})
	ofSVID.AgentForgotten, ofEvidence.AgentForgotten = true, true
	w.state.Must(w.state.EvictAgent(t.Context(), agentID))
	for range 2 {
		w.want("the lease of an SVID", ofSVID, Lease, nil)
		w.want("a lease on evidence", ofEvidence, Lease, nil)
		w.attest(agentID, "kube")
	}
	w.put("a", "", func(e *identity.Entry) { e.SPIFFEID += "2" })
	w.want("the entry has changed", ofSVID, Lease, identity.ErrDenied)
	w.state.Must(w.state.BanAgent(t.Context(), agentID))
	w.want("the agent is back, and banned", ofEvidence, Lease, identity.ErrDenied)
}

func TestMemberThatIsBehind(t *testing.T) {
	denied, later := identity.ErrDenied, identity.ErrUnavailable
	away := func(*world) error { return context.DeadlineExceeded }
	for name, row := range map[string]struct {
		age, stale time.Duration
		barrier    func(*world) error
		want       error
	}{
		"the entry arrives":             {barrier: func(w *world) error { w.put("a", ""); return nil }},
		"it was deleted":                {barrier: func(*world) error { return nil }, want: denied},
		"no leader":                     {barrier: away, want: later},
		"issued since the last contact": {age: 20 * time.Minute, stale: 30 * time.Minute, barrier: away, want: later},
		"issued long before":            {age: 20 * time.Minute, stale: time.Minute, barrier: away, want: denied},
	} {
		ahead, w := newWorld(t, store.Level), newWorld(t, store.Level)
		p := ahead.issue(adminID, ahead.put("a", ""), agentID)
		w.now, w.stale, w.barrier = w.now.Add(row.age), row.stale, func() error { return row.barrier(w) }
		w.want(name, p, Vault, row.want)
	}
}

func TestPods(t *testing.T) {
	for name, row := range map[string]struct {
		change func(*world)
		want   error
	}{
		"it runs":            {func(*world) {}, nil},
		"it has ended":       {func(w *world) { w.pods["u"] = false }, identity.ErrDenied},
		"ended, watch down":  {func(w *world) { w.pods["u"], w.blind = false, true }, identity.ErrDenied},
		"unseen, watch down": {func(w *world) { w.pods, w.blind = nil, true }, nil},
		"unseen and new":     {func(w *world) { w.pods = nil }, identity.ErrUnavailable},
		"unseen and old":     {func(w *world) { w.pods, w.now = nil, w.now.Add(MaxLag) }, identity.ErrDenied},
		"no longer watched": {func(w *world) {
			w.putCluster(func(k *identity.KubeCluster) { k.Kubeconfig = "" })
		}, nil},
	} {
		w := newWorld(t, store.Level)
		p := w.issue(adminID, w.put("a", identity.AdminReader), agentID)
		row.change(w)
		w.want(name, p, AdminRead, row.want)
	}
}

func TestMissingDependencyDenies(t *testing.T) {
	w := newWorld(t, store.Level)
	p := w.issue(adminID, w.put("a", identity.AdminReader), agentID)
	p.Issued = w.now.Add(-time.Hour)
	whole := w.cfg
	for name, row := range map[string]struct {
		take func(*Config)
		want error
	}{
		"nothing":  {func(*Config) {}, nil},
		"the pods": {func(c *Config) { c.Pods = nil }, identity.ErrDenied},
		"raft":     {func(c *Config) { c.Cluster = nil }, identity.ErrUnavailable},
	} {
		cfg := whole
		row.take(&cfg)
		w.Checker = New(cfg)
		w.want("without "+name, p, AdminRead, row.want)
	}
}
