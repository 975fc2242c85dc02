package search

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/mesh/directory"
	"countersign.io/countersign/server/servertest"
)

const td = "spiffe://example.org"

// world is member m1 with the real store and audit log. Member m2 is down.
type world struct {
	*Service
	m      *servertest.Member
	log    *audit.Log
	agents []identity.Agent
	census presence.Result
	stop   func()
}

func newWorld(t *testing.T) *world {
	w := &world{m: servertest.NewMember(t).WithAuthorities()}
	var err error
	if w.log, err = audit.New(audit.Config{Member: "m1", Dir: t.TempDir() + "/audit"}); err != nil {
		t.Fatal(err)
	}
	w.Service = New(Config{
		Self: w.m.Self, State: w.m.State, Cluster: w, Audit: w.log, Access: w, Issuer: served{}, Agents: served{},
		ACME:        func(context.Context) (map[string][]livesvids.Holding, []string) { return nil, nil },
		Credentials: authn.New(authn.Config{TrustDomain: w.m.TD, Now: w.m.Self.Now, State: w.m.State}),
		CheckSecret: func(context.Context,
			*adminv1.CheckSecretAccessRequest) (*adminv1.CheckSecretAccessResponse, error) {
			return &adminv1.CheckSecretAccessResponse{Allowed: true}, nil
		},
		Census: func(context.Context, identity.AuthorityKind, string) presence.Result { return w.census },
		Inventories: func(context.Context) ([]*directory.Inventory, []string) {
			return []*directory.Inventory{{Cluster: "main", Services: []string{"main/shop/web"}, Pods: []directory.Pod{
				{Namespace: "shop", Name: "cart-7f", Account: "web", IDs: []string{td + "/ns/shop/sa/web"}},
			}}}, nil
		},
	})
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- w.log.Run(ctx) }()
	go func() { done <- w.Run(ctx) }()
	w.stop = cancel
	t.Cleanup(func() { cancel(); <-done; <-done })
	servertest.Eventually(t, "the log is ready", func() bool { return w.log.Ready() == nil })
	return w
}

func (w *world) Members() []peers.MemberStatus  { return []peers.MemberStatus{{ID: "m1"}, {ID: "m2"}} }
func (w *world) ActiveAgents() []identity.Agent { return w.agents }

func (w *world) Dial(context.Context, identity.Member) (*grpc.ClientConn, error) {
	return nil, identity.ErrUnavailable
}

func (w *world) entry(id, spiffeID string, sel ...identity.Selector) {
	_, err := w.m.State.CreateEntry(context.Background(), w.m.Now,
		identity.Entry{ID: id, SPIFFEID: td + spiffeID, Selectors: identity.SortSelectors(sel)})
	w.m.State.Must(err)
}

func (w *world) record(action audit.Action, outcome audit.Outcome, subject string) {
	w.m.State.Must(w.log.Record(context.Background(),
		audit.Event{Action: action, Outcome: outcome, Subjects: []string{subject}}))
}

func TestSearch(t *testing.T) {
	w := newWorld(t)
	w.entry("a", "/Shop/db-replica", "k8s:cluster:main", "k8s:sa:pg")
	w.entry("b", "/Shop/db", "k8s:cluster:main", "k8s:sa:one")
	w.entry("c", "/Shop/db", "k8s:cluster:main", "k8s:sa:two")
	w.entry("d", "/jobs/{k8s:sa}", "k8s:cluster:main", "k8s:ns:jobs")
	agent := strings.TrimPrefix(w.m.Node("n1").ID, td)
	for text, want := range map[string]string{
		"shop":         "identity /Shop/db /ns/shop/sa/web +; service main/shop/web; entry a b +",
		"DB shop":      "identity /Shop/db /Shop/db-replica; entry a b +",
		"db sa:pg":     "entry a",
		"cart-7":       "identity /ns/shop/sa/web",
		"jobs":         "entry d",
		"/jobs/report": "identity /jobs/report",
		"agent n1":     "agent " + agent,
		"<b>\u202e":    "",
	} {
		resp, err := w.Search(t.Context(), &adminv1.SearchRequest{Text: text, Limit: 2})
		if err != nil {
			t.Fatalf("searching for %q: %v", text, err)
		}
		var groups []string
		for _, g := range resp.Groups {
			line := g.Kind
			for _, hit := range g.Hits {
				line += " " + strings.TrimPrefix(hit.Name, td)
			}
			if g.More {
				line += " +"
			}
			groups = append(groups, line)
		}
		if got := strings.Join(groups, "; "); got != want {
			t.Errorf("searching for %q finds %q, want %q", text, got, want)
		}
	}
	for _, req := range []*adminv1.SearchRequest{
		{Text: " "}, {Text: strings.Repeat("x", 257)}, {Text: strings.Repeat("x ", 9)}, {Text: "x", Limit: 101},
	} {
		if _, err := w.Search(t.Context(), req); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("Search(%v) = %v, want ErrInvalid", req, err)
		}
	}
}

// A role that may search or describe must not learn what it could not list.
func TestRolesCoverWhatIsRevealed(t *testing.T) {
	for _, own := range []string{
		adminv1.Insight_Search_FullMethodName, adminv1.Insight_DescribeIdentity_FullMethodName,
		adminv1.Insight_ListEvents_FullMethodName,
	} {
		for _, other := range []string{
			adminv1.Secrets_ListSecrets_FullMethodName, adminv1.Secrets_ListSecretPolicies_FullMethodName,
			adminv1.Admin_ListEntries_FullMethodName, adminv1.Admin_ListAgents_FullMethodName,
			adminv1.Admin_QueryAudit_FullMethodName, adminv1.Mesh_ListMesh_FullMethodName,
			adminv1.Intentions_ListIntentions_FullMethodName,
		} {
			if !rpc.RowOf(own).Role.Includes(rpc.RowOf(other).Role) {
				t.Errorf("%s reveals what %s does, and needs a lower role", own, other)
			}
		}
	}
}

func TestDescribeIdentity(t *testing.T) {
	w, id := newWorld(t), td+"/ns/shop/sa/web"
	agent := w.m.Node("n1")
	w.entry("plain", "/ns/shop/sa/web", identity.Selector("agent:id:"+agent.ID), "unix:uid:7")
	w.entry("fits", "/ns/{k8s:ns}/sa/{k8s:sa}", "k8s:cluster:main", "k8s:ns:shop")
	w.entry("elsewhere", "/ns/{k8s:ns}/sa/{k8s:sa}", "k8s:cluster:main", "k8s:ns:bank")
	w.record(audit.IssueX509, audit.OK, id)
	w.record(audit.IssueX509, audit.OK, id+"2")
	w.record(audit.ReadSecret, audit.Refused, id)
	d, err := w.DescribeIdentity(t.Context(), &adminv1.DescribeIdentityRequest{Id: "/ns/shop/sa/web"})
	if err != nil {
		t.Fatalf("describing the identity: %v", err)
	}

	var sources []string
	for _, s := range d.Sources {
		sources = append(sources, s.Name)
	}
	if want := []string{"plain", "fits"}; !slices.Equal(sources, want) {
		t.Errorf("sources = %q, want %q", sources, want)
	}
	if len(d.Pods) != 1 {
		t.Errorf("pods = %v, want the one of the inventory", d.Pods)
	}
	if len(d.Agents) != 0 {
		t.Errorf("agents = %v, want none, because no agent serves the identity", d.Agents)
	}
	if len(d.Svids) != 1 {
		t.Errorf("SVIDs = %v, want only the one for this ID", d.Svids)
	}
	if len(d.Refusals) != 1 {
		t.Errorf("refusals = %v, want the refused read of a secret", d.Refusals)
	}
	wantGaps := []string{
		"member m2 (no answer): its agents and workloads are not shown",
		"member m2 (no answer): its records are missing",
	}
	if !slices.Equal(d.Gaps, wantGaps) {
		t.Errorf("gaps = %q, want %q", d.Gaps, wantGaps)
	}

	for i := range maxItems {
		w.entry(fmt.Sprint("e", i), "/ns/shop/sa/web", "k8s:cluster:main", identity.Selector(fmt.Sprint("k8s:sa:s", i)))
	}
	d, err = w.DescribeIdentity(t.Context(), &adminv1.DescribeIdentityRequest{Id: id})
	if err != nil {
		t.Fatalf("describing an identity with many sources: %v", err)
	}
	if len(d.Sources) != maxItems {
		t.Errorf("%d sources are listed, want %d", len(d.Sources), maxItems)
	}
	if want := "only 50 of 52 sources are listed"; !slices.Contains(d.Gaps, want) {
		t.Errorf("gaps = %q, want %q among them", d.Gaps, want)
	}

	for _, bad := range []string{"", "web", td, "/a/../b", "/\x1b[2J", "/" + strings.Repeat("a", maxID)} {
		_, err := w.DescribeIdentity(t.Context(), &adminv1.DescribeIdentityRequest{Id: bad})
		if !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("DescribeIdentity(%.20q) = %v, want ErrInvalid", bad, err)
		} else if strings.Contains(err.Error(), "\x1b") {
			t.Errorf("DescribeIdentity(%.20q) = %q, want no escape character in the error", bad, err)
		}
	}
}

func FuzzPageToken(f *testing.F) {
	for _, seed := range []string{"m1=3&m2=9", "m1=0", "m1=1&m1=2", "%zz", "m1=-1", "&"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, token string) {
		p, err := parsePageToken(token)
		if err != nil {
			return
		}
		if got := p.token(); got != token {
			t.Errorf("the token %q is written back as %q", token, got)
		}
		if firstPage := token == ""; (p == nil) != firstPage {
			t.Errorf("the token %q is read as %v, want nil only for the empty token", token, p)
		}
	})
}

func TestMergeLosesNothing(t *testing.T) {
	events := func(seconds ...int64) (out []*adminv1.Event) {
		for _, s := range seconds {
			out = append(out, &adminv1.Event{Seq: uint64(s), Time: api.TimeToWire(time.Unix(s, 0))})
		}
		return out
	}
	resp := merge(map[string]*seenEvents{
		"a": {Events: events(9, 4)}, "b": {Events: events(8, 7)}, "c": {Events: events(3)},
		"d": {Next: 2, Reached: api.TimeToWire(time.Unix(6, 0))},
	}, 3)

	var merged []uint64
	for _, e := range resp.Events {
		merged = append(merged, e.Seq)
	}
	if want := []uint64{9, 8, 7}; !slices.Equal(merged, want) {
		t.Errorf("merged events = %v, want the newest three, %v", merged, want)
	}
	if want := "a=5&c=4&d=2"; resp.NextPageToken != want {
		t.Errorf("next page token = %q, want %q", resp.NextPageToken, want)
	}
	if got := resp.SearchedTo.GetSeconds(); got != 6 {
		t.Errorf("searched back to second %d, want 6, where member d stopped", got)
	}
}

func TestListEventsPages(t *testing.T) {
	w := newWorld(t)
	for _, name := range []string{"a", "b", "c"} {
		w.record(audit.IssueJWT, audit.Refused, name)
		w.record(audit.IssueJWT, audit.OK, name)
	}
	req, got := &adminv1.ListEventsRequest{Outcome: "refused", Limit: 2}, ""
	for more := true; more; more = req.PageToken != "" {
		resp, err := w.ListEvents(t.Context(), req)
		w.m.State.Must(err)
		for _, e := range resp.Events {
			got += e.Subjects[0]
		}
		got, req.PageToken = got+"|", resp.NextPageToken
	}
	if want := "cb|a|"; got != want {
		t.Errorf("the pages have the subjects %q, want %q", got, want)
	}
	for _, req := range []*adminv1.ListEventsRequest{
		{Limit: 501}, {PageToken: "x"}, {Actions: make([]string, 65)}, {Who: strings.Repeat("x", maxQuery)},
	} {
		if _, err := w.ListEvents(t.Context(), req); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("ListEvents(%.60v) = %v, want ErrInvalid", req, err)
		}
	}
}

func TestEachPageNamesTheGapsOfItsPeriod(t *testing.T) {
	w := newWorld(t)
	w.record(audit.IssueJWT, audit.Refused, "a")
	w.record(audit.IssueJWT, audit.Refused, "b")
	w.cfg.Logs = &logsearch.Logs{KnownGaps: func(since time.Time) []string {
		if since.IsZero() {
			return []string{"long ago"}
		}
		return nil
	}}
	for limit, want := range map[uint32]bool{1: false, 3: true} {
		resp, err := w.ListEvents(t.Context(), &adminv1.ListEventsRequest{Outcome: "refused", Limit: limit})
		if err != nil || slices.Contains(resp.Gaps, "long ago") != want {
			t.Errorf("a page of %d has the gaps %q (%v), want the old gap: %t", limit, resp.GetGaps(), err, want)
		}
	}
}

func TestListEventsWithoutReads(t *testing.T) {
	w := newWorld(t)
	w.record("admin.create_entry", audit.OK, "a")
	w.record("admin.search", audit.Refused, "b")
	w.record("secret.read", audit.OK, "c")
	for range 3 {
		w.record("admin.list_events", audit.OK, "-")
	}
	for without, want := range map[bool]string{false: "---", true: "cba"} {
		resp, err := w.ListEvents(t.Context(), &adminv1.ListEventsRequest{WithoutReads: without, Limit: 3})
		w.m.State.Must(err)
		got := ""
		for _, e := range resp.Events {
			got += e.Subjects[0]
		}
		if got != want {
			t.Errorf("with WithoutReads=%t, the subjects are %q, want %q", without, got, want)
		}
	}
}

func TestLaggingAgents(t *testing.T) {
	w := newWorld(t)
	w.agents = []identity.Agent{{ID: "away"}, {ID: "behind"}, {ID: "fine"}}
	w.census = presence.Result{
		Failed: map[string]error{"m2": identity.ErrUnavailable}, Parties: map[string]livesvids.Party{
			"behind": {Connected: true}, "fine": {Connected: true, Sequence: w.m.State.Bundle().Sequence},
		},
	}
	r, err := w.ListLaggingAgents(t.Context(), &adminv1.ListLaggingAgentsRequest{Limit: 1})
	if err != nil {
		t.Fatalf("listing the lagging agents: %v", err)
	}

	if len(r.Agents) != 1 || r.Agents[0].Id != "behind" {
		t.Errorf("agents = %v, want only the connected one that is behind", r.Agents)
	}
	const want = "2 lagging, 2 connected, 3 in all"
	if got := fmt.Sprintf("%d lagging, %d connected, %d in all", r.Lagging, r.Connected, r.Total); got != want {
		t.Errorf("counts = %s, want %s", got, want)
	}
	if len(r.Gaps) != 1 {
		t.Errorf("gaps = %q, want one for member m2", r.Gaps)
	}
}

type stream[T any] struct {
	grpc.ServerStream
	ctx  context.Context
	sent chan *T
}

func (s stream[T]) Context() context.Context { return s.ctx }

func (s stream[T]) Send(m *T) error {
	select {
	case s.sent <- m:
		return nil
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

func TestWatchChanges(t *testing.T) {
	w := newWorld(t)
	s, ended := stream[adminv1.Changes]{ctx: servertest.Context(t), sent: make(chan *adminv1.Changes)}, make(chan error)
	go func() { ended <- w.WatchChanges(nil, s) }()
	if got := (<-s.sent).Kinds; !slices.Equal(got, kindNames) {
		t.Fatalf("the first message has the kinds %q, want all of %q", got, kindNames)
	}
	<-s.sent // following the log has begun

	// The records of reads are no changes, even if they are refusals. Many changes make one message.
	for _, read := range []audit.Action{"admin.get_entry", "admin.list_events", "member.seen_events"} {
		w.record(read, audit.Refused, "x")
	}
	for range 3 {
		w.record(audit.Connect, audit.OK, "x")
		w.Apply([]identity.Change{{Secret: "a"}})
	}
	var got kinds
	for got&ofTraffic == 0 || got&ofSecrets == 0 {
		got |= kindsNamed((<-s.sent).Kinds)
	}
	if want := ofSecrets | ofTraffic | ofAudit; got != want {
		t.Errorf("changed kinds = %q, want %q", got.names(), want.names())
	}
	w.record(audit.IssueX509, audit.Refused, "x")
	for !slices.Contains((<-s.sent).Kinds, "refusals") {
	}
	w.stop()
	if err := <-ended; !errors.Is(err, identity.ErrUnavailable) {
		t.Errorf("after the service has stopped, WatchChanges = %v, want ErrUnavailable", err)
	}
}

func TestWatchersAreLimited(t *testing.T) {
	w := newWorld(t)
	s := stream[adminv1.Changes]{ctx: t.Context(), sent: make(chan *adminv1.Changes)}
	for range maxWatchers {
		go w.WatchChanges(nil, s)
		<-s.sent
	}
	if err := w.WatchChanges(nil, s); !errors.Is(err, identity.ErrExhausted) {
		t.Errorf("for one watcher too many, WatchChanges = %v, want ErrExhausted", err)
	}
}

// A write from inside a scan would block for ever if the scan held the store's lock.
func TestScanLetsWritesPass(t *testing.T) {
	w, seen := newWorld(t), map[string]int{}
	for i := range 300 { // more than one batch
		w.entry(fmt.Sprint("e", i), "/a", "k8s:cluster:main", identity.Selector(fmt.Sprint("k8s:sa:s", i)))
	}
	for e := range w.m.State.AllEntries() {
		seen[e.ID]++
		if len(seen) == 1 {
			w.m.State.Must(w.m.State.DeleteEntry(t.Context(), e.ID))
		}
		if seen[e.ID] > 1 {
			t.Errorf("the scan returned entry %s twice", e.ID)
		}
	}
	if len(seen) != 300 {
		t.Errorf("the scan returned %d entries, want 300", len(seen))
	}

	// A scan that ends early must not keep the lock either.
	for range w.m.State.AllEntries() {
		break
	}
	w.entry("after", "/b", "k8s:cluster:main", "k8s:sa:b")
}

func TestCorpusFollowsChanges(t *testing.T) {
	var c corpus
	entries, scans := make([]*identity.Entry, smallCorpus), 0
	for i := range entries {
		entries[i] = &identity.Entry{ID: fmt.Sprint("e", i), SPIFFEID: fmt.Sprint("/w", i, "/")}
	}
	want := func(word, want string, wantScans int) {
		t.Helper()
		got := ""
		c.search(func(yield func(*identity.Entry) bool) { scans++; slices.Values(entries)(yield) },
			&query{words: []string{word}}, func(id, _ string, _ bool) { got += id })
		if got != want || scans != wantScans {
			t.Errorf("searching for %s finds %q after %d scans, want %q after %d", word, got, scans, want, wantScans)
		}
	}
	want("/w7/", "e7", 1)
	moved := &identity.Entry{ID: "e7", SPIFFEID: "/Moved"}
	c.apply(&identity.Change{OldEntry: entries[7], NewEntry: moved})
	want("/w7/", "", 1)
	want("moved", "e7", 1)
	c.apply(&identity.Change{OldEntry: moved})
	want("moved", "", 1)
	c.apply(&identity.Change{Reset: true})
	want("/w7/", "e7", 2)
}

func TestCorpusTellsWhereTheWordsAre(t *testing.T) {
	entries := []*identity.Entry{ // in lower case the first hint has more bytes, and the second fewer
		{ID: "A", SPIFFEID: "/other", Hint: "\u023a"},
		{ID: "Bb", SPIFFEID: "/Shop/DB", Hint: "\u212a", Selectors: []identity.Selector{"k8s:ns:shop"}},
		{ID: "C", SPIFFEID: "/jobs/{k8s:sa}"},
	}
	for text, want := range map[string]string{
		"shop":     "Bb /Shop/DB true",
		"/shop/db": "Bb /Shop/DB true",
		"db shop":  "Bb /Shop/DB true",
		"ns: db":   "Bb /Shop/DB false",
		"db ns:":   "Bb /Shop/DB false",
		"bb":       "Bb /Shop/DB false",
		"dbbb":     "",
		"db other": "",
		"\u2c65":   "A /other false",
		"jobs":     "C /jobs/{k8s:sa} false",
	} {
		got := ""
		new(corpus).search(slices.Values(entries), &query{words: strings.Fields(text)},
			func(id, spiffeID string, named bool) { got += fmt.Sprint(id, " ", spiffeID, " ", named) })
		if got != want {
			t.Errorf("searching for %q finds %q, want %q", text, got, want)
		}
	}
}
