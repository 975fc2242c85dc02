package failures

import (
	"context"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/recentuse"
)

const (
	webID   = "spiffe://example.org/shop/web"
	apiID   = "spiffe://example.org/bank/api"
	otherID = "spiffe://example.org/other/job"
	nodeID  = "spiffe://example.org/countersign/agent/join/node"
)

// twoMembers is a cluster of the members a and b, and their replicated state. The test asks a.
type twoMembers struct {
	Grants
	t       *testing.T
	elapsed atomic.Int64
	a, b    *testMember

	revision    uint64
	intentions  map[string]*identity.Intention
	entries     map[string]*identity.Entry
	policies    []secret.Policy
	secrets     map[string]*secret.Secret
	revocations *revocation.Set
	waiting     bool // for a secret
}

type testMember struct {
	*Failing
	world    *twoMembers
	name     string
	log      []audit.Event
	proxies  map[string]bool
	listener *bufconn.Listener
	stop     func()
}

func newTwoMembers(t *testing.T) *twoMembers {
	w := &twoMembers{
		t: t, intentions: map[string]*identity.Intention{}, entries: map[string]*identity.Entry{},
		secrets: map[string]*secret.Secret{},
	}
	w.a, w.b = &testMember{world: w, name: "a"}, &testMember{world: w, name: "b"}
	w.a.start()
	w.b.start()
	return w
}

func (w *twoMembers) now() time.Time {
	return time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC).Add(time.Duration(w.elapsed.Load()))
}

func (w *twoMembers) pass(d time.Duration) { w.elapsed.Add(int64(d)) }

// keep does something every five seconds for so long, and once more at the end.
func (w *twoMembers) keep(d time.Duration, do func()) {
	for range d/(5*time.Second) + 1 {
		w.pass(5 * time.Second)
		do()
	}
}

// keepCounting is keep, while member b counts as often as its Run does.
func (w *twoMembers) keepCounting(d time.Duration, do func()) {
	w.keep(d, func() {
		do()
		if time.Duration(w.elapsed.Load())%countEvery == 0 {
			w.b.count(w.t.Context())
		}
	})
}

// start begins a run of the member, which has only its audit log from the previous one.
func (m *testMember) start() {
	w, earlier := m.world, slices.Clone(m.log)
	memory := recentuse.New(recentuse.Config{
		Now: w.now,
		ReadLog: func(_ context.Context, _ audit.Filter, each func(*audit.Record)) []string {
			for _, e := range earlier {
				each(&audit.Record{Event: e})
			}
			return nil
		},
	})
	m.Failing = NewFailing(FailingConfig{
		Self:  peers.Self{MemberID: m.name, Now: w.now, Log: slog.New(slog.DiscardHandler)},
		State: w, Cluster: network{w}, Worked: memory,
		HasProxy: func(id string) bool { return m.proxies[id] }, HasIdentity: w.hasIdentity,
		HasSecret: w.hasSecret, IsWaiting: func([]string, string) bool { return w.waiting },
	})

	server, listener := grpc.NewServer(), bufconn.Listen(1<<16)
	memberv1.RegisterOutcomesServer(server, m.Failing)
	ctx, cancel := context.WithCancel(w.t.Context())
	var running sync.WaitGroup
	running.Go(func() { memory.Run(ctx) })
	running.Go(func() { _ = server.Serve(listener) })
	m.listener, m.stop = listener, func() { cancel(); server.Stop(); running.Wait() }
	w.t.Cleanup(m.stop)
}

// network connects the two members.
type network struct{ *twoMembers }

func (network) Members() []peers.MemberStatus {
	return []peers.MemberStatus{{ID: "a"}, {ID: "b"}}
}

func (w network) Dial(_ context.Context, to identity.Member) (*grpc.ClientConn, error) {
	listener := map[string]*testMember{"a": w.a, "b": w.b}[to.ID].listener
	return grpc.NewClient("passthrough:"+to.ID, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return listener.DialContext(ctx)
		}))
}

func (w *twoMembers) Intention(id string) (*identity.Intention, bool) {
	return w.intentions[id], w.intentions[id] != nil
}

func (w *twoMembers) IntentionsTo(string) (all []*identity.Intention) {
	for _, r := range w.intentions {
		all = append(all, r)
	}
	return all
}

func (w *twoMembers) Revocations() *revocation.Set { return w.revocations }

func (w *twoMembers) Entry(id string) (*identity.Entry, bool) {
	return w.entries[id], w.entries[id] != nil
}

func (w *twoMembers) DecideSecret(ids []string, name string, c secret.Capability) secret.Decision {
	return secret.NewPolicies(w.policies...).Decide(ids, name, c)
}

func (w *twoMembers) Secret(name string) (*secret.Secret, error) {
	if w.secrets[name] == nil {
		return nil, identity.ErrNotFound
	}
	return w.secrets[name], nil
}

func (w *twoMembers) SecretNames(name, _ string, _ int) ([]string, string, error) {
	if w.secrets[name] == nil {
		return nil, "", nil
	}
	return []string{name}, "", nil
}

func (w *twoMembers) hasSecret(ids []string, name string) bool {
	s := w.secrets[name]
	return s != nil && !s.Newest().Expired(w.now()) && w.DecideSecret(ids, name, secret.Read).Allowed
}

func (w *twoMembers) hasIdentity(sel []identity.Selector) bool {
	for _, e := range w.entries {
		if !e.Expired(w.now()) && identity.Subset(e.Selectors, sel) {
			return true
		}
	}
	return false
}

// putIntention creates or edits an allow from web to api on port 80, with the given differences.
func (w *twoMembers) putIntention(id string, edit func(*identity.Intention)) {
	w.revision++
	r := &identity.Intention{
		ID: id, From: webID, To: apiID, Action: identity.Allow, Ports: []uint16{80}, Revision: w.revision,
	}
	if edit != nil {
		edit(r)
	}
	w.intentions[id] = r
}

func (w *twoMembers) deleteIntention(id string) {
	delete(w.intentions, id)
}

// putEntry creates or edits an entry that gives web's ID to uid 1, with the given differences.
func (w *twoMembers) putEntry(id string, edit func(*identity.Entry)) {
	w.revision++
	e := &identity.Entry{ID: id, SPIFFEID: webID, Selectors: []identity.Selector{"unix:uid:1"}, Revision: w.revision}
	if edit != nil {
		edit(e)
	}
	w.entries[id] = e
}

func (w *twoMembers) deleteEntry(id string) {
	delete(w.entries, id)
}

// record is what the server does with each of its audit events.
func (m *testMember) record(code codes.Code, e audit.Event) {
	e.Who, e.Time = audit.Who{Kind: "agent", ID: nodeID}, m.world.now()
	m.log = append(m.log, e)
	m.cfg.Worked.Note(&e)
	m.NoteEvent(code.String(), &e)
}

// report takes a connection of web to api on port 80, with the given differences.
func (m *testMember) report(edit func(*identity.Traffic)) {
	now := m.world.now()
	t := identity.Traffic{
		Flow:  identity.Flow{Kind: identity.TrafficConnection, From: webID, To: apiID, Port: 80},
		Count: 1, First: now, Last: now,
	}
	edit(&t)
	if t.Kind == identity.TrafficFailed {
		m.NoteTraffic(nodeID, &t)
		return
	}
	m.record(codes.OK, audit.ConnectEvent(t))
}

// asks is a request for an SVID by the process with this uid and these other selectors.
func (m *testMember) asks(uid string, others ...identity.Selector) {
	selectors := identity.SortSelectors(append(others, identity.Selector("unix:uid:"+uid)))
	e := audit.Event{Action: audit.IssueX509, Outcome: audit.OK, Workload: api.SelectorsToWire(selectors)}
	for _, entry := range m.world.entries {
		if !entry.Expired(m.world.now()) && identity.Subset(entry.Selectors, selectors) {
			e.Subjects, e.Entry, e.EntryRevision = []string{entry.SPIFFEID}, entry.ID, entry.Revision
			m.record(codes.OK, e)
			return
		}
	}
	e.Outcome, e.Reason = audit.Refused, noEntry(selectors...).Reason
	m.record(codes.PermissionDenied, e)
}

// reads is a request for the secret shop/key, by a workload with these SPIFFE IDs.
func (m *testMember) reads(ids ...string) {
	const name = "shop/key"
	e := audit.Event{Action: audit.ReadSecret, Outcome: audit.Refused, Subjects: append([]string{name}, ids...)}
	switch d := m.world.DecideSecret(ids, name, secret.Read); {
	case !d.Allowed:
		e.Reason = identity.RefusedNoPolicy.Error()
		m.record(codes.PermissionDenied, e)
	case !m.world.hasSecret(ids, name):
		e.Reason = identity.ErrNotFound.Error()
		m.record(codes.NotFound, e)
	default:
		e.Outcome, e.Subjects = audit.OK, []string{name, d.ID}
		m.record(codes.OK, e)
	}
}

func (w *twoMembers) findings(ctx context.Context) []*adminv1.Finding {
	x := &checks.Report{}
	w.a.Examine(ctx, x)
	if x.Omitted > 0 {
		w.t.Errorf("%d findings were omitted, which would cause a warning", x.Omitted)
	}
	return x.Findings
}

// want requires one finding with the severity and all the words, or no finding if the severity is empty.
func (w *twoMembers) want(severity string, words ...string) {
	w.t.Helper()
	got := w.findings(w.t.Context())
	if severity == "" {
		if len(got) > 0 {
			w.t.Errorf("the findings are %v, want none", got)
		}
		return
	}

	if len(got) != 1 || got[0].Severity != severity {
		w.t.Fatalf("the findings are %v, want one %s", got, severity)
	}
	for _, word := range words {
		if !strings.Contains(got[0].What, word) {
			w.t.Errorf("the finding says %q, want it to contain %q", got[0].What, word)
		}
	}
}
