package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/capability"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/push"
	"countersign.io/countersign/server/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// syncer is an agent's end of a Sync stream.
type syncer struct {
	t      *testing.T
	w      *world
	stream grpc.BidiStreamingClient[nodev1.SyncRequest, nodev1.SyncResponse]
	got    chan *nodev1.SyncResponse
	end    chan error
}

// helloOf returns the first message of an agent of this release.
func helloOf(hello *nodev1.Hello) *nodev1.SyncRequest {
	return &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Hello{Hello: capability.OfAgent(hello)}}
}

// nextUpdate skips the revocations and the member's status, which have tests of their own.
func nextUpdate(stream followClient) (*nodev1.SyncResponse, error) {
	for {
		m, err := stream.Recv()
		if err != nil || (m.Message != nil && m.GetRevocations() == nil) {
			return m, err
		}
	}
}

func (w *world) sync(t *testing.T, conn *grpc.ClientConn) *syncer {
	t.Helper()
	w.catchUp(t) // an earlier change would otherwise reach the new stream as a second message
	s := w.openSync(t, conn)
	go func() {
		for {
			m, err := nextUpdate(s.stream)
			if err != nil {
				s.end <- err
				return
			}
			s.got <- m
		}
	}()
	m := s.next()
	if st := m.GetState(); st.GetBundles() == nil || st.GetMembers().GetAgents() == 0 || m.Revision == 0 {
		t.Fatalf("first message %v: want the full state", m)
	}
	return s
}

func (w *world) openSync(t *testing.T, conn *grpc.ClientConn) *syncer {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	stream, err := nodev1.NewNodeClient(conn).Sync(ctx)
	if err != nil {
		t.Fatal(err)
	}
	s := &syncer{t: t, w: w, stream: stream, got: make(chan *nodev1.SyncResponse, 64), end: make(chan error, 1)}
	s.send(helloOf(&nodev1.Hello{Instance: "1", Version: "v1"}))
	return s
}

func (s *syncer) send(m *nodev1.SyncRequest) {
	s.t.Helper()
	// EOF: the member has ended the stream; Recv says why.
	if err := s.stream.Send(m); err != nil && !errors.Is(err, io.EOF) {
		s.t.Fatal(err)
	}
}

func (s *syncer) watch(set ...*nodev1.Watch_Workload) {
	s.t.Helper()
	s.send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Set: set}}})
	s.settle()
}

func (s *syncer) next() *nodev1.SyncResponse {
	s.t.Helper()
	select {
	case m := <-s.got:
		return m
	case err := <-s.end:
		s.t.Fatalf("the stream ended: %v", err)
	case <-time.After(servertest.Deadline):
		s.t.Fatal("no message")
	}
	return nil
}

// wantChanged waits for notifications of exactly these handles, in any number of messages.
func (s *syncer) wantChanged(want ...uint64) {
	s.t.Helper()
	var got []uint64
	for len(got) < len(want) {
		got = append(got, s.next().GetChanged().GetHandles()...)
	}
	slices.Sort(got)
	if !slices.Equal(slices.Compact(got), want) {
		s.t.Fatalf("changed %v: want %v", got, want)
	}
}

// settle waits until the member has handled all messages sent so far.
func (s *syncer) settle() {
	s.t.Helper()
	want := uint64(1)<<40 + s.w.acks.Add(1) // no other stream's
	s.send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Ack{Ack: &nodev1.Ack{Revision: want}}})
	servertest.Eventually(s.t, "the member has listened", func() bool {
		return slices.ContainsFunc(s.w.srv.access.ActiveAgents(), func(a identity.Agent) bool {
			return s.w.srv.push.AgentStatus(a.ID).Revision == want
		})
	})
}

// wantNothing makes sure that nothing is on its way: a message that is caused after it arrives first.
func (w *world) wantNothing(s *syncer) {
	s.t.Helper()
	s.settle()
	if err := w.state.PutMember(servertest.Context(s.t),
		identity.Member{ID: "probe", Address: fmt.Sprintf("probe-%d:1", time.Now().UnixNano())}); err != nil {
		s.t.Fatal(err)
	}
	if m := s.next(); m.GetState().GetMembers() == nil || m.GetState().GetBundles() != nil {
		s.t.Fatalf("message %v: want none", m)
	}
}

func (s *syncer) wantEnd(code codes.Code, words ...string) {
	s.t.Helper()
	select {
	case err := <-s.end:
		servertest.WantCode(s.t, err, code, words...)
	case <-time.After(servertest.Deadline):
		s.t.Fatal("the stream goes on")
	}
}

// watched turns an issuance into what the agent says about it.
func watched(handle uint64, r *workloadv1.X509Result) *nodev1.Watch_Workload {
	w := &nodev1.Watch_Workload{Handle: handle, Selectors: r.Selectors}
	for _, s := range r.Svids {
		w.Entries = append(w.Entries, &nodev1.Watch_EntryRef{Id: s.EntryId, Revision: s.EntryRevision})
	}
	return w
}

// TestSyncFollowsAWorkload goes through everything that can happen to a pod's identities.
func TestSyncFollowsAWorkload(t *testing.T) {
	w := newWorld(t).start(t)
	w.registerCluster(t)
	_, cert := w.agent(t, "a1", "node-1")
	conn := w.dial(t, cert)
	s := w.sync(t, conn)
	evidence := map[uint64]*workloadv1.Evidence{
		1: {Token: w.podToken(t, pod{})}, 2: {Token: w.podToken(t, pod{ns: "dev"})},
	}
	ask := func(handle uint64) *workloadv1.X509Result {
		t.Helper()
		r := w.issueOne(t, conn, evidence[handle])
		s.watch(watched(handle, r))
		return r
	}
	ask(1)
	ask(2)
	w.wantNothing(s) // both hold what matches: the default

	e := w.createEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:prod"}, SpiffeId: "spiffe://example.org/prod"})
	s.wantChanged(1)
	if r := ask(1); r.Svids[0].EntryId != e.Id {
		t.Fatalf("result %v", r)
	}
	w.wantNothing(s)

	w.createEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:ns:prod", "k8s:sa:other"}, SpiffeId: "spiffe://example.org/other",
	})
	w.wantNothing(s) // concerns nobody here

	e.Hint = "new"
	e, err := w.admin(t).UpdateEntry(servertest.Context(t), e)
	if err != nil {
		t.Fatal(err)
	}
	s.wantChanged(1)
	ask(1)

	if _, err := w.admin(t).DeleteEntry(servertest.Context(t), &adminv1.NameRequest{Name: e.Id}); err != nil {
		t.Fatal(err)
	}
	s.wantChanged(1)
	if r := ask(1); r.Svids[0].EntryId != "default:c1" {
		t.Fatalf("result %v: want the default again", r)
	}

	k, _ := w.state.KubeCluster(cluster)
	off := *k
	off.DefaultID = ""
	if _, err := w.state.PutKubeCluster(servertest.Context(t), off, true); err != nil {
		t.Fatal(err)
	}
	s.wantChanged(1, 2)
	for h := range evidence {
		if r := ask(h); r.Error == nil {
			t.Fatalf("result %v: want none", r)
		}
	}
	w.wantNothing(s) // they hold no entry
	w.createEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:cluster:c1"}, SpiffeId: "spiffe://example.org/all/{k8s:ns}",
	})
	s.wantChanged(1, 2)
	ask(1)
	ask(2)

	s.send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Unset: []uint64{2}}}})
	w.wantNothing(s)
	w.pods.end(t, cluster, "uid-dev-web-0") // not watched any more
	w.pods.end(t, "c2", "uid-prod-web-0")   // another cluster's
	w.wantNothing(s)
	w.pods.end(t, cluster, "uid-prod-web-0")
	if m := s.next().GetChanged(); !slices.Equal(m.GetEnded(), []uint64{1}) || len(m.GetHandles()) != 0 {
		t.Fatalf("message %v: want the pod's end", m)
	}
	if _, err := w.admin(t).DeleteKubeCluster(servertest.Context(t), &adminv1.NameRequest{Name: cluster}); err != nil {
		t.Fatal(err)
	}
	s.wantChanged(1) // its evidence is worth nothing any more
}

func TestSyncTellsWhatWasMissed(t *testing.T) {
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a1", "")
	e := w.createEntry(t, &adminv1.Entry{
		Selectors: []string{"agent:kind:join_token", "unix:uid:1"}, SpiffeId: "spiffe://example.org/x",
	})
	s := w.sync(t, w.dial(t, cert))
	sel := []string{"agent:kind:join_token", "unix:uid:1"}
	for _, held := range [][]*nodev1.Watch_EntryRef{
		nil,
		{{Id: e.Id, Revision: e.Revision - 1}},
		{{Id: e.Id, Revision: e.Revision}, {Id: "gone", Revision: 1}},
	} {
		s.watch(&nodev1.Watch_Workload{Handle: 7, Selectors: sel, Entries: held})
		s.wantChanged(7)
		s.watch(&nodev1.Watch_Workload{
			Handle: 7, Selectors: sel, Entries: []*nodev1.Watch_EntryRef{{Id: e.Id, Revision: e.Revision}},
		})
		w.wantNothing(s)
	}
}

// TestSyncIsPatient: an agent that keeps reporting the same outdated entries is notified with growing delays.
func TestSyncIsPatient(t *testing.T) {
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a1", "")
	w.createEntry(t, &adminv1.Entry{
		Selectors: []string{"agent:kind:join_token", "unix:uid:1"}, SpiffeId: "spiffe://example.org/x",
	})
	s := w.sync(t, w.dial(t, cert))
	stuck := &nodev1.Watch_Workload{Handle: 7, Selectors: []string{"agent:kind:join_token", "unix:uid:1"}}
	s.watch(stuck)
	s.wantChanged(7)
	const times = 500
	start, told := time.Now(), 0
	for range times { // the second notification comes after a second, and later ones more slowly
		s.send(&nodev1.SyncRequest{
			Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Set: []*nodev1.Watch_Workload{stuck}}},
		})
	}
	s.settle()
	if err := w.state.PutMember(servertest.Context(t), identity.Member{ID: "probe", Address: "probe:1"}); err != nil {
		t.Fatal(err)
	}
	for s.next().GetState().GetMembers() == nil {
		told++
	}
	if most := 1 + int(time.Since(start)/time.Second); told > most {
		t.Fatalf("told %d times more in %v", told, time.Since(start))
	}
	s.send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Unset: []uint64{7}}}})
	s.watch(stuck) // another workload under the same handle
	s.wantChanged(7)
}

func TestSyncNoticesExpiry(t *testing.T) {
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a1", "")
	conn := w.dial(t, cert)
	s := w.sync(t, conn)
	e, err := w.state.CreateEntry(servertest.Context(t), time.Now(), identity.Entry{
		ID: "e", Selectors: []identity.Selector{"agent:kind:join_token"}, SPIFFEID: "spiffe://example.org/x",
		ExpiresAt: time.Now().Add(300 * time.Millisecond),
	})
	if err != nil {
		t.Fatal(err)
	}
	s.watch(&nodev1.Watch_Workload{
		Handle: 1, Selectors: []string{"agent:kind:join_token"},
		Entries: []*nodev1.Watch_EntryRef{{Id: e.ID, Revision: e.Revision}},
	})
	s.wantChanged(1) // nobody but the clock did anything
	if time.Now().Before(e.ExpiresAt) {
		t.Fatal("told before it expired")
	}
	r := w.issueOne(t, conn, &workloadv1.Evidence{Selectors: []string{"unix:uid:1"}})
	wantError(t, r, codes.PermissionDenied)
}

func TestSyncEnds(t *testing.T) {
	t.Parallel()
	w := newWorld(t).start(t)
	banned, cert1 := w.agent(t, "banned", "")
	evicted, cert2 := w.agent(t, "evicted", "")
	_, cert3 := w.agent(t, "good", "")
	s1, s2, s3 := w.sync(t, w.dial(t, cert1)), w.sync(t, w.dial(t, cert2)), w.sync(t, w.dial(t, cert3))
	if _, err := w.admin(t).BanAgent(servertest.Context(t), &adminv1.NameRequest{Name: banned.ID}); err != nil {
		t.Fatal(err)
	}
	s1.wantEnd(codes.PermissionDenied, "banned")
	if _, err := w.admin(t).EvictAgent(servertest.Context(t), &adminv1.NameRequest{Name: evicted.ID}); err != nil {
		t.Fatal(err)
	}
	s2.wantEnd(codes.PermissionDenied, "evicted")
	// At once, and not "not yet", though its SVID is new.
	back := w.openSync(t, w.dial(t, cert2))
	_, err := back.stream.Recv()
	servertest.WantCode(t, err, codes.PermissionDenied, "evicted")
	w.wantNothing(s3)
	w.stale.Store(int64(2 * time.Hour))
	s3.wantEnd(codes.Unavailable, "max_staleness")
	again := w.openSync(t, w.dial(t, cert3))
	_, err = again.stream.Recv()
	servertest.WantCode(t, err, codes.Unavailable, "max_staleness")
}

func TestAgentsSitOutAPauseOfTheDisk(t *testing.T) {
	hung := fmt.Errorf("%w: a write hangs", identity.RefusedUnrecorded)
	if agentsMustMove(hung, diskPause-1) || !agentsMustMove(hung, diskPause) {
		t.Error("agents are to stay for a pause, and no longer")
	}
	for _, why := range []error{identity.RefusedStale, identity.RefusedCannotSign, identity.ErrUnavailable} {
		if !agentsMustMove(why, 0) {
			t.Errorf("agents stay in spite of: %v", why)
		}
	}
}

func TestSyncEndsWithTheServer(t *testing.T) {
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a1", "")
	s := w.sync(t, w.dial(t, cert))
	w.stop()
	s.wantEnd(codes.Unavailable, "stopping")
	select {
	case err := <-w.finished:
		if err != nil {
			t.Fatal(err)
		}
	case <-time.After(servertest.Deadline):
		t.Fatal("Run does not end")
	}
}

// TestSyncEndsWithTheSVID: a connection is not worth more than the certificate it was made with.
func TestSyncEndsWithTheSVID(t *testing.T) {
	t.Parallel()
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a1", "")
	w.ahead.Store(int64(time.Hour - 4*time.Second)) // time enough to open the stream on a busy machine
	s := w.openSync(t, w.dial(t, cert))
	for {
		if _, err := s.stream.Recv(); err != nil {
			servertest.WantCode(t, err, codes.Unauthenticated, "expired")
			return
		}
	}
}

func TestOldAgentsAndSidecarsAreRejected(t *testing.T) {
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a1", "")
	agent, err := nodev1.NewNodeClient(w.dial(t, cert)).Sync(servertest.Context(t))
	w.state.Must(err)
	sidecar, err := nodev1.NewNodeClient(w.dial(t, nil)).Follow(servertest.Context(t))
	w.state.Must(err)

	for _, stream := range []followClient{agent, sidecar} {
		old := &nodev1.Hello{Version: "0.7.0-dev", TakesRevocations: true, ReadsStamps: true}
		w.state.Must(stream.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Hello{Hello: old}}))
		servertest.WantCode(t, servertest.ErrOf(stream.Recv()), codes.FailedPrecondition, `"0.7.0-dev") is too old`)
	}
}

func TestMemberSendsEveryCapability(t *testing.T) {
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a1", "")
	stream := w.openSync(t, w.dial(t, cert)).stream

	first, err := stream.Recv()
	w.state.Must(err)
	s := first.GetState()
	if !s.GetSendsRevocations() || !s.GivesTurns || !s.TakesRereads || !s.TakesPods || first.Current == nil {
		t.Errorf("the first message is %v, want every flag that an agent demands", first)
	}
	for m := first; m.GetRevocations() == nil; { // an agent's proxies wait for these
		m, err = stream.Recv()
		w.state.Must(err)
	}
}

func TestSyncRefusesNonsense(t *testing.T) {
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a1", "")
	conn := w.dial(t, cert)
	hello := helloOf(&nodev1.Hello{})
	set := func(wl *nodev1.Watch_Workload) *nodev1.SyncRequest {
		return &nodev1.SyncRequest{
			Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Set: []*nodev1.Watch_Workload{wl}}},
		}
	}
	for name, msgs := range map[string][]*nodev1.SyncRequest{
		"no hello":       {{Message: &nodev1.SyncRequest_Ack{Ack: &nodev1.Ack{}}}},
		"empty":          {{}},
		"hello twice":    {hello, hello},
		"a bad selector": {hello, set(&nodev1.Watch_Workload{Selectors: []string{"nonsense"}})},
		"too many selectors": {
			hello, set(&nodev1.Watch_Workload{Selectors: manySelectors(push.MaxWatchSelectors + 1)}),
		},
		"too many entries": {
			hello,
			set(&nodev1.Watch_Workload{
				Selectors: []string{"unix:uid:1"}, Entries: make([]*nodev1.Watch_EntryRef, rpc.MaxIdentities+1),
			}),
		},
		"a long entry ID": {
			hello,
			set(&nodev1.Watch_Workload{
				Selectors: []string{"unix:uid:1"},
				Entries:   []*nodev1.Watch_EntryRef{{Id: strings.Repeat("x", push.MaxEntryID+1)}},
			}),
		},
	} {
		t.Run(name, func(t *testing.T) {
			stream, err := nodev1.NewNodeClient(conn).Sync(servertest.Context(t))
			if err != nil {
				t.Fatal(err)
			}
			for _, m := range msgs {
				if err := stream.Send(m); err != nil && err != io.EOF {
					t.Fatal(err)
				}
			}
			for err == nil {
				_, err = stream.Recv()
			}
			servertest.WantCode(t, err, codes.InvalidArgument)
		})
	}
}

func TestSyncManyStreamsOfOneAgent(t *testing.T) {
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a1", "")
	conn := w.dial(t, cert)
	first := w.sync(t, conn)
	for range push.MaxSessions {
		w.sync(t, conn)
	}
	first.wantEnd(codes.ResourceExhausted, "newer")
}

// TestStuckAgentBlocksNobody: while one agent never reads, others are notified at once, and a ban still ends its
// session.
func TestStuckAgentBlocksNobody(t *testing.T) {
	w := newWorld(t).start(t)
	stuck, cert1 := w.agent(t, "stuck", "")
	_, cert2 := w.agent(t, "quick", "")
	sel := []string{"agent:kind:join_token"}
	slow := w.openSync(t, w.dial(t, cert1)) // nobody receives
	set := make([]*nodev1.Watch_Workload, 5000)
	for i := range set {
		set[i] = &nodev1.Watch_Workload{
			Handle: uint64(i + 1<<40), Selectors: sel, Entries: []*nodev1.Watch_EntryRef{{Id: "gone"}},
		}
	}
	slow.watch(set...)
	servertest.Eventually(t, "the member knows the workloads", func() bool {
		return w.srv.push.AgentStatus(stuck.ID).Workloads == len(set)
	})
	quick := w.sync(t, w.dial(t, cert2))
	quick.watch(&nodev1.Watch_Workload{Handle: 1, Selectors: sel})
	e := w.createEntry(t, &adminv1.Entry{Selectors: sel, SpiffeId: "spiffe://example.org/x"})
	for i := range 100 { // some megabytes, if they were all sent
		quick.wantChanged(1)
		e.Hint = fmt.Sprint(i)
		var err error
		if e, err = w.admin(t).UpdateEntry(servertest.Context(t), e); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.state.BanAgent(servertest.Context(t), stuck.ID); err != nil {
		t.Fatal(err)
	}
	servertest.Eventually(t, "the stuck session is gone", func() bool {
		return !w.srv.push.AgentStatus(stuck.ID).Connected
	})
	servertest.Eventually(t, "nothing of it is left", func() bool {
		return w.srv.push.CountWorkloads([]identity.Selector{"agent:kind:join_token"}) == 1 &&
			w.srv.push.ConnectedAgents() == 1
	})
}

func TestAgentsAreListed(t *testing.T) {
	w := newWorld(t).start(t)
	a, cert := w.agent(t, "a1", "node-1")
	w.agent(t, "a2", "")
	s := w.sync(t, w.dial(t, cert))
	s.watch(&nodev1.Watch_Workload{
		Handle: 1, Selectors: []string{"unix:uid:1"}, Entries: []*nodev1.Watch_EntryRef{{Id: "e"}},
	}, &nodev1.Watch_Workload{Handle: 2, Selectors: []string{"unix:uid:2"}})
	s.send(&nodev1.SyncRequest{
		Message: &nodev1.SyncRequest_Ack{Ack: &nodev1.Ack{Revision: 1 << 50, BundleSequence: 2}},
	})
	var got *adminv1.Agent
	servertest.Eventually(t, "the acknowledgement is seen", func() bool {
		var err error
		if got, err = w.admin(t).GetAgent(servertest.Context(t), &adminv1.NameRequest{Name: a.ID}); err != nil {
			t.Fatal(err)
		}
		return got.AckedRevision == 1<<50
	})
	if !got.Connected || got.Version != "v1" || got.Workloads != 1 || got.AckedBundleSequence != 2 ||
		got.KubeNode != "node-1" {
		t.Fatalf("agent %v", got)
	}
	all, err := w.admin(t).ListAgents(servertest.Context(t), &adminv1.ListRequest{PageSize: 1})
	if err != nil || len(all.Agents) != 1 || all.NextPageToken == "" {
		t.Fatalf("page %v, error %v", all, err)
	}
	all, err = w.admin(t).ListAgents(servertest.Context(t), &adminv1.ListRequest{PageToken: all.NextPageToken})
	if err != nil || len(all.Agents) != 1 || all.NextPageToken != "" || all.Agents[0].Connected {
		t.Fatalf("page %v, error %v", all, err)
	}
}

// TestResetCatchesUp: after the state was replaced whole, sessions and workloads are measured against the new one.
func TestResetCatchesUp(t *testing.T) {
	w := newWorld(t).start(t)
	gone, cert1 := w.agent(t, "gone", "")
	_, cert2 := w.agent(t, "here", "")
	s1, s2 := w.sync(t, w.dial(t, cert1)), w.sync(t, w.dial(t, cert2))
	s2.watch(&nodev1.Watch_Workload{Handle: 3, Selectors: []string{"agent:kind:join_token"}})
	w.wantNothing(s2)
	w.state.Install(func(s *storetest.Snapshot) {
		delete(s.Agents, gone.ID)
		s.Entries["e"] = &storetest.Entry{
			Entry: identity.Entry{
				ID: "e", Selectors: []identity.Selector{"agent:kind:join_token"},
				SPIFFEID: "spiffe://example.org/e", Revision: 9,
			},
		}
	})
	select { // s1 may have been told of the probe before
	case <-s1.got:
	case err := <-s1.end:
		s1.end <- err
	}
	s1.wantEnd(codes.PermissionDenied, "evicted")
	for {
		if m := s2.next(); m.GetChanged() != nil {
			if !slices.Equal(m.GetChanged().Handles, []uint64{3}) {
				t.Fatalf("message %v", m)
			}
			return
		}
	}
}

func TestBundleIsPushed(t *testing.T) {
	w := newWorld(t).start(t)
	servertest.Eventually(t, "the authorities are kept for the next start", func() bool { return w.kept.Load() > 0 })
	_, cert := w.agent(t, "a1", "")
	s := w.sync(t, w.dial(t, cert))
	w.wantNothing(s)
	next, key, err := ca.NewX509Authority(w.td, time.Hour, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	next.State = identity.AuthorityPrepared
	if next.SealedKey, err = servertest.FakeSeal(key, identity.AuthorityAD(w.td, next.Kind, next.ID)); err != nil {
		t.Fatal(err)
	}
	before := w.state.Bundle().Sequence
	if _, err := w.state.PrepareAuthority(servertest.Context(t), time.Now(), next); err != nil {
		t.Fatal(err)
	}
	b := s.next().GetState().GetBundles().GetOwn()
	if b.GetSequence() != before+1 || len(b.GetX509Authorities()) != 2 {
		t.Fatalf("bundle %v", b)
	}
}

// TestEmptyStateKeepsTheCA: a state that is being rebuilt does not take away what the CA had from before.
func TestEmptyStateKeepsTheCA(t *testing.T) {
	w := newWorld(t).start(t)
	w.state.Install(func(s *storetest.Snapshot) { clear(s.Authorities) })
	w.srv.applyChanges([]identity.Change{{Reset: true}})
	if err := w.srv.Ready(); err != nil {
		t.Fatal(err)
	}
}

// TestMemberCatchesUp: an agent that saw a newer revision elsewhere is served once this member has it, or gets the
// older revision after a timeout. A recovered cluster's revisions start again.
func TestMemberCatchesUp(t *testing.T) {
	t.Parallel()
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a1", "")
	hello := func(revision, sequence uint64) (*nodev1.SyncResponse, time.Duration) {
		ctx, cancel := context.WithCancel(servertest.Context(t))
		defer cancel()
		stream, err := nodev1.NewNodeClient(w.dial(t, cert)).Sync(ctx)
		if err != nil {
			t.Fatal(err)
		}
		begun := time.Now()
		if err := stream.Send(helloOf(&nodev1.Hello{Revision: revision, BundleSequence: sequence})); err != nil {
			t.Fatal(err)
		}
		m, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		return m, time.Since(begun)
	}
	is, sequence := w.state.Revision(), w.state.Bundle().Sequence
	go func() {
		for w.srv.push.ConnectedAgents() == 0 { // it waits
			runtime.Gosched()
		}
		w.state.Install(func(*storetest.Snapshot) {})
	}()
	if m, _ := hello(is+1, sequence); m.Revision < is+1 {
		t.Errorf("it answered at revision %d: want %d", m.Revision, is+1)
	}
	if m, took := hello(is+1000, sequence); m.Revision >= is+1000 || took < push.CatchUpTime {
		t.Errorf("it answered at revision %d after %v", m.Revision, took)
	}
	w.state.Install(func(s *storetest.Snapshot) { s.Sequence += identity.RecoveredBy })
	if m, took := hello(is+1000, sequence); m.Revision >= is+1000 || took >= push.CatchUpTime {
		t.Errorf("of another history: revision %d after %v", m.Revision, took)
	}
}
