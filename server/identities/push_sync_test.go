package identities_test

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

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/push"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store/storetest"
)

// TestSyncFollowsAWorkload goes through everything that can happen to a pod's identities.
func TestSyncFollowsAWorkload(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	_, cert := w.Agent(t, "a1", "node-1")
	conn := w.Dial(t, cert)
	s := w.Sync(t, conn)
	evidence := map[uint64]*workloadv1.Evidence{
		1: {Token: w.PodToken(t, world.Pod{})}, 2: {Token: w.PodToken(t, world.Pod{Namespace: "dev"})},
	}
	ask := func(handle uint64) *workloadv1.X509Result {
		t.Helper()
		r := w.IssueOne(t, conn, evidence[handle])
		s.Watch(world.Watched(handle, r))
		return r
	}
	ask(1)
	ask(2)
	w.WantNothing(s) // both hold what matches: the default

	e := w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:prod"}, SpiffeId: "spiffe://example.org/prod"})
	s.WantChanged(1)
	if r := ask(1); r.Svids[0].EntryId != e.Id {
		t.Fatalf("result %v", r)
	}
	w.WantNothing(s)

	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:ns:prod", "k8s:sa:other"}, SpiffeId: "spiffe://example.org/other",
	})
	w.WantNothing(s) // concerns nobody here

	e.Hint = "new"
	e, err := w.Admin(t).UpdateEntry(servertest.Context(t), e)
	if err != nil {
		t.Fatal(err)
	}
	s.WantChanged(1)
	ask(1)

	if _, err := w.Admin(t).DeleteEntry(servertest.Context(t), &adminv1.NameRequest{Name: e.Id}); err != nil {
		t.Fatal(err)
	}
	s.WantChanged(1)
	if r := ask(1); r.Svids[0].EntryId != "default:c1" {
		t.Fatalf("result %v: want the default again", r)
	}

	k, _ := w.State.KubeCluster(world.Cluster)
	off := *k
	off.DefaultID = ""
	if _, err := w.State.PutKubeCluster(servertest.Context(t), off, true); err != nil {
		t.Fatal(err)
	}
	s.WantChanged(1, 2)
	for h := range evidence {
		if r := ask(h); r.Error == nil {
			t.Fatalf("result %v: want none", r)
		}
	}
	w.WantNothing(s) // they hold no entry
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:cluster:c1"}, SpiffeId: "spiffe://example.org/all/{k8s:ns}",
	})
	s.WantChanged(1, 2)
	ask(1)
	ask(2)

	s.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Unset: []uint64{2}}}})
	w.WantNothing(s)
	w.Pods.End(t, world.Cluster, "uid-dev-web-0") // not watched any more
	w.Pods.End(t, "c2", "uid-prod-web-0")         // another cluster's
	w.WantNothing(s)
	w.Pods.End(t, world.Cluster, "uid-prod-web-0")
	if m := s.Next().GetChanged(); !slices.Equal(m.GetEnded(), []uint64{1}) || len(m.GetHandles()) != 0 {
		t.Fatalf("message %v: want the pod's end", m)
	}
	if _, err := w.Admin(t).DeleteKubeCluster(servertest.Context(t),
		&adminv1.NameRequest{Name: world.Cluster}); err != nil {
		t.Fatal(err)
	}
	s.WantChanged(1) // its evidence is worth nothing any more
}

func TestSyncTellsWhatWasMissed(t *testing.T) {
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	e := w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"agent:kind:join_token", "unix:uid:1"}, SpiffeId: "spiffe://example.org/x",
	})
	s := w.Sync(t, w.Dial(t, cert))
	sel := []string{"agent:kind:join_token", "unix:uid:1"}
	for _, held := range [][]*nodev1.Watch_EntryRef{
		nil,
		{{Id: e.Id, Revision: e.Revision - 1}},
		{{Id: e.Id, Revision: e.Revision}, {Id: "gone", Revision: 1}},
	} {
		s.Watch(&nodev1.Watch_Workload{Handle: 7, Selectors: sel, Entries: held})
		s.WantChanged(7)
		s.Watch(&nodev1.Watch_Workload{
			Handle: 7, Selectors: sel, Entries: []*nodev1.Watch_EntryRef{{Id: e.Id, Revision: e.Revision}},
		})
		w.WantNothing(s)
	}
}

// TestSyncIsPatient: an agent that keeps reporting the same outdated entries is notified with growing delays.
func TestSyncIsPatient(t *testing.T) {
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"agent:kind:join_token", "unix:uid:1"}, SpiffeId: "spiffe://example.org/x",
	})
	s := w.Sync(t, w.Dial(t, cert))
	stuck := &nodev1.Watch_Workload{Handle: 7, Selectors: []string{"agent:kind:join_token", "unix:uid:1"}}
	s.Watch(stuck)
	s.WantChanged(7)
	const times = 500
	start, told := time.Now(), 0
	for range times { // the second notification comes after a second, and later ones more slowly
		s.Send(&nodev1.SyncRequest{
			Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Set: []*nodev1.Watch_Workload{stuck}}},
		})
	}
	s.Settle()
	if err := w.State.PutMember(servertest.Context(t), identity.Member{ID: "probe", Address: "probe:1"}); err != nil {
		t.Fatal(err)
	}
	for s.Next().GetState().GetMembers() == nil {
		told++
	}
	if most := 1 + int(time.Since(start)/time.Second); told > most {
		t.Fatalf("told %d times more in %v", told, time.Since(start))
	}
	s.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Unset: []uint64{7}}}})
	s.Watch(stuck) // another workload under the same handle
	s.WantChanged(7)
}

func TestSyncNoticesExpiry(t *testing.T) {
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	conn := w.Dial(t, cert)
	s := w.Sync(t, conn)
	e, err := w.State.CreateEntry(servertest.Context(t), time.Now(), identity.Entry{
		ID: "e", Selectors: []identity.Selector{"agent:kind:join_token"}, SPIFFEID: "spiffe://example.org/x",
		ExpiresAt: time.Now().Add(300 * time.Millisecond),
	})
	if err != nil {
		t.Fatal(err)
	}
	s.Watch(&nodev1.Watch_Workload{
		Handle: 1, Selectors: []string{"agent:kind:join_token"},
		Entries: []*nodev1.Watch_EntryRef{{Id: e.ID, Revision: e.Revision}},
	})
	s.WantChanged(1) // nobody but the clock did anything
	if time.Now().Before(e.ExpiresAt) {
		t.Fatal("told before it expired")
	}
	r := w.IssueOne(t, conn, &workloadv1.Evidence{Selectors: []string{"unix:uid:1"}})
	world.WantError(t, r, codes.PermissionDenied)
}

func TestSyncEnds(t *testing.T) {
	t.Parallel()
	w := world.New(t).Start(t)
	banned, cert1 := w.Agent(t, "banned", "")
	evicted, cert2 := w.Agent(t, "evicted", "")
	_, cert3 := w.Agent(t, "good", "")
	s1, s2, s3 := w.Sync(t, w.Dial(t, cert1)), w.Sync(t, w.Dial(t, cert2)), w.Sync(t, w.Dial(t, cert3))
	if _, err := w.Admin(t).BanAgent(servertest.Context(t), &adminv1.NameRequest{Name: banned.ID}); err != nil {
		t.Fatal(err)
	}
	s1.WantEnd(codes.PermissionDenied, "banned")
	if _, err := w.Admin(t).EvictAgent(servertest.Context(t), &adminv1.NameRequest{Name: evicted.ID}); err != nil {
		t.Fatal(err)
	}
	s2.WantEnd(codes.PermissionDenied, "evicted")
	// At once, and not "not yet", though its SVID is new.
	back := w.OpenSync(t, w.Dial(t, cert2))
	_, err := back.Stream.Recv()
	servertest.WantCode(t, err, codes.PermissionDenied, "evicted")
	w.WantNothing(s3)
	w.Stale.Store(int64(2 * time.Hour))
	s3.WantEnd(codes.Unavailable, "max_staleness")
	again := w.OpenSync(t, w.Dial(t, cert3))
	_, err = again.Stream.Recv()
	servertest.WantCode(t, err, codes.Unavailable, "max_staleness")
}

func TestSyncEndsWithTheServer(t *testing.T) {
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	s := w.Sync(t, w.Dial(t, cert))
	w.Stop()
	s.WantEnd(codes.Unavailable, "stopping")
	select {
	case err := <-w.Finished:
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
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	w.Ahead.Store(int64(time.Hour - 4*time.Second)) // time enough to open the stream on a busy machine
	s := w.OpenSync(t, w.Dial(t, cert))
	for {
		if _, err := s.Stream.Recv(); err != nil {
			servertest.WantCode(t, err, codes.Unauthenticated, "expired")
			return
		}
	}
}

func TestOldAgentsAndSidecarsAreRejected(t *testing.T) {
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	agent, err := nodev1.NewNodeClient(w.Dial(t, cert)).Sync(servertest.Context(t))
	w.State.Must(err)
	sidecar, err := nodev1.NewNodeClient(w.Dial(t, nil)).Follow(servertest.Context(t))
	w.State.Must(err)

	for _, stream := range []world.FollowClient{agent, sidecar} {
		old := &nodev1.Hello{Version: "0.7.0-dev", TakesRevocations: true, ReadsStamps: true}
		w.State.Must(stream.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Hello{Hello: old}}))
		servertest.WantCode(t, servertest.ErrOf(stream.Recv()), codes.FailedPrecondition, `"0.7.0-dev") is too old`)
	}
}

func TestMemberSendsEveryCapability(t *testing.T) {
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	stream := w.OpenSync(t, w.Dial(t, cert)).Stream

	first, err := stream.Recv()
	w.State.Must(err)
	s := first.GetState()
	if !s.GetSendsRevocations() || !s.GivesTurns || !s.TakesRereads || !s.TakesPods || first.Current == nil ||
		!s.TakesUnknownNames {
		t.Errorf("the first message is %v, want every flag that an agent demands", first)
	}
	for m := first; m.GetRevocations() == nil; { // an agent's proxies wait for these
		m, err = stream.Recv()
		w.State.Must(err)
	}
}

func TestSyncRefusesNonsense(t *testing.T) {
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	conn := w.Dial(t, cert)
	hello := world.HelloOf(&nodev1.Hello{})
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
			hello, set(&nodev1.Watch_Workload{Selectors: world.ManySelectors(push.MaxWatchSelectors + 1)}),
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
				if err := stream.Send(m); err != nil && !errors.Is(err, io.EOF) {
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
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	conn := w.Dial(t, cert)
	first := w.Sync(t, conn)
	for range push.MaxSessions {
		w.Sync(t, conn)
	}
	first.WantEnd(codes.ResourceExhausted, "newer")
}

// TestStuckAgentBlocksNobody: while one agent never reads, others are notified at once, and a ban still ends its
// session.
func TestStuckAgentBlocksNobody(t *testing.T) {
	w := world.New(t).Start(t)
	stuck, cert1 := w.Agent(t, "stuck", "")
	_, cert2 := w.Agent(t, "quick", "")
	sel := []string{"agent:kind:join_token"}
	slow := w.OpenSync(t, w.Dial(t, cert1)) // nobody receives
	set := make([]*nodev1.Watch_Workload, 5000)
	for i := range set {
		set[i] = &nodev1.Watch_Workload{
			Handle: uint64(i + 1<<40), Selectors: sel, Entries: []*nodev1.Watch_EntryRef{{Id: "gone"}},
		}
	}
	slow.Watch(set...)
	servertest.Eventually(t, "the member knows the workloads", func() bool {
		return w.Services.Push.AgentStatus(stuck.ID).Workloads == len(set)
	})
	quick := w.Sync(t, w.Dial(t, cert2))
	quick.Watch(&nodev1.Watch_Workload{Handle: 1, Selectors: sel})
	e := w.CreateEntry(t, &adminv1.Entry{Selectors: sel, SpiffeId: "spiffe://example.org/x"})
	for i := range 100 { // some megabytes, if they were all sent
		quick.WantChanged(1)
		e.Hint = fmt.Sprint(i)
		var err error
		if e, err = w.Admin(t).UpdateEntry(servertest.Context(t), e); err != nil {
			t.Fatal(err)
		}
	}
	if err := w.State.BanAgent(servertest.Context(t), stuck.ID); err != nil {
		t.Fatal(err)
	}
	servertest.Eventually(t, "the stuck session is gone", func() bool {
		return !w.Services.Push.AgentStatus(stuck.ID).Connected
	})
	servertest.Eventually(t, "nothing of it is left", func() bool {
		return w.Services.Push.CountWorkloads([]identity.Selector{"agent:kind:join_token"}) == 1 &&
			w.Services.Push.ConnectedAgents() == 1
	})
}

func TestAgentsAreListed(t *testing.T) {
	w := world.New(t).Start(t)
	a, cert := w.Agent(t, "a1", "node-1")
	w.Agent(t, "a2", "")
	s := w.Sync(t, w.Dial(t, cert))
	s.Watch(&nodev1.Watch_Workload{
		Handle: 1, Selectors: []string{"unix:uid:1"}, Entries: []*nodev1.Watch_EntryRef{{Id: "e"}},
	}, &nodev1.Watch_Workload{Handle: 2, Selectors: []string{"unix:uid:2"}})
	s.Send(&nodev1.SyncRequest{
		Message: &nodev1.SyncRequest_Ack{Ack: &nodev1.Ack{Revision: 1 << 50, BundleSequence: 2}},
	})
	var got *adminv1.Agent
	servertest.Eventually(t, "the acknowledgement is seen", func() bool {
		var err error
		if got, err = w.Admin(t).GetAgent(servertest.Context(t), &adminv1.NameRequest{Name: a.ID}); err != nil {
			t.Fatal(err)
		}
		return got.AckedRevision == 1<<50
	})
	if !got.Connected || got.Version != "v1" || got.Workloads != 1 || got.AckedBundleSequence != 2 ||
		got.KubeNode != "node-1" {
		t.Fatalf("agent %v", got)
	}
	all, err := w.Admin(t).ListAgents(servertest.Context(t), &adminv1.ListRequest{PageSize: 1})
	if err != nil || len(all.Agents) != 1 || all.NextPageToken == "" {
		t.Fatalf("page %v, error %v", all, err)
	}
	all, err = w.Admin(t).ListAgents(servertest.Context(t), &adminv1.ListRequest{PageToken: all.NextPageToken})
	if err != nil || len(all.Agents) != 1 || all.NextPageToken != "" || all.Agents[0].Connected {
		t.Fatalf("page %v, error %v", all, err)
	}
}

// TestResetCatchesUp: after the state was replaced whole, sessions and workloads are measured against the new one.
func TestResetCatchesUp(t *testing.T) {
	w := world.New(t).Start(t)
	gone, cert1 := w.Agent(t, "gone", "")
	_, cert2 := w.Agent(t, "here", "")
	s1, s2 := w.Sync(t, w.Dial(t, cert1)), w.Sync(t, w.Dial(t, cert2))
	s2.Watch(&nodev1.Watch_Workload{Handle: 3, Selectors: []string{"agent:kind:join_token"}})
	w.WantNothing(s2)
	w.State.Install(func(s *storetest.Snapshot) {
		delete(s.Agents, gone.ID)
		s.Entries["e"] = &storetest.Entry{
			Entry: identity.Entry{
				ID: "e", Selectors: []identity.Selector{"agent:kind:join_token"},
				SPIFFEID: "spiffe://example.org/e", Revision: 9,
			},
		}
	})
	select { // s1 may have been told of the probe before
	case <-s1.Got:
	case err := <-s1.End:
		s1.End <- err
	}
	s1.WantEnd(codes.PermissionDenied, "evicted")
	for {
		if m := s2.Next(); m.GetChanged() != nil {
			if !slices.Equal(m.GetChanged().Handles, []uint64{3}) {
				t.Fatalf("message %v", m)
			}
			return
		}
	}
}

func TestBundleIsPushed(t *testing.T) {
	w := world.New(t).Start(t)
	servertest.Eventually(t, "the authorities are kept for the next start", func() bool { return w.Kept.Load() > 0 })
	_, cert := w.Agent(t, "a1", "")
	s := w.Sync(t, w.Dial(t, cert))
	w.WantNothing(s)
	next, key, err := ca.NewX509Authority(w.TD, identity.P256, time.Hour, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	next.State = identity.AuthorityPrepared
	if next.SealedKey, err = servertest.FakeSeal(key, identity.AuthorityAD(w.TD, next.Kind, next.ID)); err != nil {
		t.Fatal(err)
	}
	before := w.State.Bundle().Sequence
	if _, err := w.State.PrepareAuthority(servertest.Context(t), time.Now(), next); err != nil {
		t.Fatal(err)
	}
	b := s.Next().GetState().GetBundles().GetOwn()
	if b.GetSequence() != before+1 || len(b.GetX509Authorities()) != 2 {
		t.Fatalf("bundle %v", b)
	}
}

// TestMemberCatchesUp: an agent that saw a newer revision elsewhere is served once this member has it, or gets the
// older revision after a timeout. A recovered cluster's revisions start again.
func TestMemberCatchesUp(t *testing.T) {
	t.Parallel()
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a1", "")
	hello := func(revision, sequence uint64) (*nodev1.SyncResponse, time.Duration) {
		ctx, cancel := context.WithCancel(servertest.Context(t))
		defer cancel()
		stream, err := nodev1.NewNodeClient(w.Dial(t, cert)).Sync(ctx)
		if err != nil {
			t.Fatal(err)
		}
		begun := time.Now()
		if err := stream.Send(world.HelloOf(&nodev1.Hello{Revision: revision, BundleSequence: sequence})); err != nil {
			t.Fatal(err)
		}
		m, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		return m, time.Since(begun)
	}
	is, sequence := w.State.Revision(), w.State.Bundle().Sequence
	go func() {
		for w.Services.Push.ConnectedAgents() == 0 { // it waits
			runtime.Gosched()
		}
		w.State.Install(func(*storetest.Snapshot) {})
	}()
	if m, _ := hello(is+1, sequence); m.Revision < is+1 {
		t.Errorf("it answered at revision %d: want %d", m.Revision, is+1)
	}
	if m, took := hello(is+1000, sequence); m.Revision >= is+1000 || took < push.CatchUpTime {
		t.Errorf("it answered at revision %d after %v", m.Revision, took)
	}
	w.State.Install(func(s *storetest.Snapshot) { s.Sequence += identity.RecoveredBy })
	if m, took := hello(is+1000, sequence); m.Revision >= is+1000 || took >= push.CatchUpTime {
		t.Errorf("of another history: revision %d after %v", m.Revision, took)
	}
}
