package cluster_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/authority/presence"
	"countersign.io/countersign/server/calls/mtls"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

// care is a consensus layer that the test controls.
type care struct {
	mu       sync.Mutex
	all      []peers.MemberHealth
	barrier  error
	did      []string
	barriers int
}

func (c *care) set(f func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f()
}

func (c *care) asked() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.barriers
}

func (c *care) calls() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.did)
}

func (c *care) config(cfg *server.Config) {
	cfg.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		return slices.Clone(c.all), nil
	}
	cfg.Cluster.Members = func() []peers.MemberStatus {
		c.mu.Lock()
		defer c.mu.Unlock()
		var out []peers.MemberStatus
		for _, h := range c.all {
			out = append(out, h.MemberStatus)
		}
		return out
	}
	cfg.Cluster.ReadBarrier = func(context.Context) error {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.barriers++
		return c.barrier
	}
	cfg.Cluster.RemoveMember = func(_ context.Context, id string) error {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.did = append(c.did, "remove "+id)
		c.all = slices.DeleteFunc(c.all, func(h peers.MemberHealth) bool { return h.ID == id })
		return nil
	}
	cfg.Cluster.TransferLeader = func(_ context.Context, id string) error {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.did = append(c.did, "transfer "+id)
		return nil
	}
}

func memberAddresses(w *world.World) string {
	var out []string
	for _, m := range w.State.Members() {
		out = append(out, m.ID+"="+m.Address)
	}
	slices.Sort(out)
	return strings.Join(out, " ")
}

func TestClusterStatus(t *testing.T) {
	c := &care{all: servertest.ThreeMembers(nil)}
	w := world.New(t, c.config).Start(t)
	a := w.Admin(t)
	ctx := servertest.Context(t)
	s, err := a.ClusterStatus(ctx, &adminv1.Empty{})
	if err != nil {
		t.Fatal(err)
	}
	if !s.Healthy || s.LeaderId != "m1" || s.Level != store.Level || s.FailureTolerance != 1 || len(s.Members) != 3 ||
		s.TrustDomain != "example.org" {
		t.Errorf("%v", s)
	}
	if m := s.Members[1]; !m.Healthy || m.Version != "v2" || m.Level != store.Level || m.DiskFree != 1<<40 ||
		!m.Issuing || m.StartedAt.AsTime().Unix() != 1e9 || m.AppliedIndex != 100 {
		t.Errorf("%v", m)
	}
	// A member whose disk hangs answers, but is no reserve. One whose HSM hangs still helps to commit.
	for tolerance, sick := range []func(*peers.MemberHealth){
		func(h *peers.MemberHealth) { h.Problem = "its disk hangs" },
		func(h *peers.MemberHealth) { h.Impaired = "its HSM hangs" },
	} {
		c.set(func() { c.all = servertest.ThreeMembers(map[string]func(*peers.MemberHealth){"m3": sick}) })
		if s, err = a.ClusterStatus(ctx, &adminv1.Empty{}); err != nil || s.Healthy ||
			int(s.FailureTolerance) != tolerance || !strings.Contains(s.Members[2].UnhealthyBecause, "hangs") {
			t.Errorf("%v, %v", s, err)
		}
	}
	// Without a leader it answers too.
	c.set(func() {
		c.all = servertest.ThreeMembers(map[string]func(*peers.MemberHealth){
			"m1": func(h *peers.MemberHealth) { servertest.Down(h); h.Leader = false },
			"m3": func(h *peers.MemberHealth) { h.Applied = 40; h.Info = []byte("nonsense") },
		})
		c.barrier = fmt.Errorf("%w: no leader", identity.ErrUnavailable)
	})
	if s, err = a.ClusterStatus(ctx, &adminv1.Empty{}); err != nil {
		t.Fatal(err)
	}
	if s.Healthy || s.LeaderId != "" || s.FailureTolerance != 0 || s.Members[0].Healthy ||
		!strings.Contains(s.Members[0].UnhealthyBecause, "connection refused") || s.Members[2].Lag != 60 ||
		s.Members[0].Lag != 0 {
		t.Errorf("%v", s)
	}
}

// TestReadsAreLinearizable: reads ask the leader unless the client accepts stale data. Status calls answer without a
// leader.
func TestReadsAreLinearizable(t *testing.T) {
	c := &care{all: servertest.ThreeMembers(nil)}
	w := world.New(t, c.config).Start(t)
	a := w.Admin(t)
	ctx := servertest.Context(t)
	stale := metadata.AppendToOutgoingContext(ctx, rpc.MetadataStale, "true")
	read := map[string]func(context.Context) error{
		"entries": func(ctx context.Context) error { _, err := a.ListEntries(ctx, &adminv1.ListRequest{}); return err },
		"kube clusters": func(ctx context.Context) error {
			_, err := a.ListKubeClusters(ctx, &adminv1.ListRequest{})
			return err
		},
		"agents": func(ctx context.Context) error { _, err := a.ListAgents(ctx, &adminv1.ListRequest{}); return err },
		"bundle": func(ctx context.Context) error { _, err := a.GetBundle(ctx, &adminv1.Empty{}); return err },
	}
	for name, f := range read {
		before := c.asked()
		if err := f(ctx); err != nil || c.asked() != before+1 {
			t.Errorf("%s: %v, %d barriers", name, err, c.asked()-before)
		}
	}
	c.set(func() { c.barrier = fmt.Errorf("%w: no leader", identity.ErrUnavailable) })
	for name, f := range read {
		servertest.WantCode(t, f(ctx), codes.Unavailable, "no leader", "--stale")
		if err := f(stale); err != nil {
			t.Errorf("%s, stale: %v", name, err)
		}
	}
	if _, err := a.Status(ctx, &adminv1.Empty{}); err != nil {
		t.Error(err)
	}
	_, err := a.CreateToken(stale, &adminv1.CreateTokenRequest{Purpose: "agent"})
	servertest.WantCode(t, err, codes.Unavailable, "no leader")
	_, err = a.GetEntry(ctx, &adminv1.NameRequest{Name: "none"})
	servertest.WantCode(t, err, codes.Unavailable)
	_, err = a.GetEntry(stale, &adminv1.NameRequest{Name: "none"})
	servertest.WantCode(t, err, codes.NotFound)
}

func TestRemoveMember(t *testing.T) {
	c := &care{
		all: servertest.ThreeMembers(map[string]func(*peers.MemberHealth){
			"m1": func(h *peers.MemberHealth) { h.Leader = false },
			"m2": func(h *peers.MemberHealth) { h.Leader = true },
		}),
	}
	w := world.New(t, c.config).Start(t)
	a := w.Admin(t)
	ctx := servertest.Context(t)
	servertest.Eventually(t, "the members are registered", func() bool { return len(w.State.Members()) == 3 })
	_, err := a.RemoveMember(ctx, &adminv1.NameRequest{Name: "m9"})
	servertest.WantCode(t, err, codes.NotFound, "m1, m2, m3")
	c.set(func() { c.barrier = fmt.Errorf("%w: no leader", identity.ErrUnavailable) })
	_, err = a.RemoveMember(ctx, &adminv1.NameRequest{Name: "m3"})
	servertest.WantCode(t, err, codes.Unavailable, "no leader")
	c.set(func() { c.barrier = nil; servertest.Down(&c.all[2]) })
	_, err = a.RemoveMember(ctx, &adminv1.NameRequest{Name: "m2"})
	servertest.WantCode(t, err, codes.FailedPrecondition, "m3 cannot be reached")
	if did := c.calls(); len(did) > 0 {
		t.Fatalf("refused, it did %v", did)
	}
	if _, err := a.RemoveMember(ctx, &adminv1.NameRequest{Name: "m3"}); err != nil {
		t.Fatal(err)
	}
	if got := memberAddresses(w); got != "m1=m1:8443 m2=m2:8443" {
		t.Errorf("the list is %s", got)
	}
	// The leader hands over first, and this member may remove itself.
	if _, err := a.RemoveMember(ctx, &adminv1.NameRequest{Name: "m2"}); err != nil {
		t.Fatal(err)
	}
	if did := c.calls(); !slices.Equal(did, []string{"remove m3", "transfer ", "remove m2"}) {
		t.Errorf("it did %v", did)
	}
	_, err = a.RemoveMember(ctx, &adminv1.NameRequest{Name: "m1"})
	servertest.WantCode(t, err, codes.FailedPrecondition, "last voting member")
}

// TestLeave: a leaving member hands over and is removed. The leader updates the member list and records that its ledger
// is lost.
func TestLeave(t *testing.T) {
	c := &care{all: servertest.ThreeMembers(nil)}
	w := world.New(t, c.config).Start(t)
	servertest.Eventually(t, "the members are registered", func() bool { return len(w.State.Members()) == 3 })
	c.set(func() { servertest.Down(&c.all[2]) })
	if err := w.Server.Leave(servertest.Context(t)); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("two of three would be left, and one of them is down: %v", err)
	}
	c.set(func() { c.all = servertest.ThreeMembers(nil) })
	since := w.Services.Ledger.KnownSince()
	if err := w.Server.Leave(servertest.Context(t)); err != nil {
		t.Fatal(err)
	}
	if did := c.calls(); !slices.Equal(did, []string{"transfer ", "remove m1"}) ||
		!w.Services.Ledger.KnownSince().Equal(since) {
		t.Errorf("it did %v, and knows what it signed since %v", did, w.Services.Ledger.KnownSince())
	}
	if e := w.Audit.Find("admin.remove_member", audit.OK); len(e) != 1 || e[0].Who.Kind != "self" {
		t.Errorf("recorded is %+v", e)
	}
}

func TestTransferLeader(t *testing.T) {
	c := &care{
		all: servertest.ThreeMembers(map[string]func(*peers.MemberHealth){
			"m3": func(h *peers.MemberHealth) { h.Voter = false },
		}),
	}
	w := world.New(t, c.config).Start(t)
	a := w.Admin(t)
	ctx := servertest.Context(t)
	for name, want := range map[string]codes.Code{
		"m9": codes.NotFound, "m3": codes.FailedPrecondition, "m1": codes.OK, "m2": codes.OK, "": codes.OK,
	} {
		if _, err := a.TransferLeader(ctx, &adminv1.NameRequest{Name: name}); want != codes.OK {
			servertest.WantCode(t, err, want, "m")
		} else if err != nil {
			t.Errorf("%q: %v", name, err)
		}
	}
	did := c.calls()
	slices.Sort(did)
	if !slices.Equal(did, []string{"transfer ", "transfer m2"}) {
		t.Errorf("it did %v", did)
	}
	c.set(func() { c.all = c.all[:1] })
	_, err := a.TransferLeader(ctx, &adminv1.NameRequest{})
	servertest.WantCode(t, err, codes.FailedPrecondition, "no other voting member")
}

// TestCareOfMembers: the member list follows members that move, join and leave.
func TestCareOfMembers(t *testing.T) {
	t.Parallel()
	c := &care{all: servertest.ThreeMembers(nil)}
	w := world.New(t, c.config).Start(t)
	servertest.Eventually(t, "all are registered", func() bool {
		return memberAddresses(w) == "m1=m1:8443 m2=m2:8443 m3=m3:8443"
	})
	c.set(func() { c.all = c.all[:2]; c.all[1].Address = "moved:1" })
	servertest.Eventually(t, "who moved and who is gone is known", func() bool {
		return memberAddresses(w) == "m1=m1:8443 m2=moved:1"
	})
	c.set(func() { c.all = nil }) // an empty group means that the member has no information
	if err := w.Services.Membership.UpdateMemberList(servertest.Context(t)); err != nil {
		t.Fatal(err)
	}
	if got := memberAddresses(w); got != "m1=m1:8443 m2=moved:1" {
		t.Errorf("the list is %s", got)
	}
}

func TestRemovedMemberDoesNotIssue(t *testing.T) {
	removed := make(chan struct{})
	w := world.New(t, func(c *server.Config) { c.Cluster.Removed = removed }).Start(t)
	close(removed)
	if err := w.Server.Ready(); !errors.Is(err, identity.ErrUnavailable) ||
		!strings.Contains(err.Error(), "removed from the cluster") ||
		!strings.Contains(err.Error(), "empty its data_dir and use a new join token") {
		t.Error(err)
	}
	s, err := w.Admin(t).Status(servertest.Context(t), &adminv1.Empty{})
	if err != nil || s.Issuing || !strings.Contains(s.NotIssuingBecause, "removed from the cluster") {
		t.Errorf("%v, %v", s, err)
	}
}

// TestJoinOrder: a token is spent last, so that a change of leader in the middle does not cost it.
func TestJoinOrder(t *testing.T) {
	var fail error
	var mu sync.Mutex
	var did []string
	meanwhile := func() {}
	w := world.New(t, func(c *server.Config) {
		c.Cluster.AddMember = func(_ context.Context, id, _ string) error {
			mu.Lock()
			defer mu.Unlock()
			meanwhile()
			did = append(did, "add "+id)
			return fail
		}
		c.Cluster.RemoveMember = func(_ context.Context, id string) error {
			mu.Lock()
			defer mu.Unlock()
			did = append(did, "remove "+id)
			return nil
		}
	}).Start(t)
	ctx := servertest.Context(t)
	c := memberv1.NewMemberClient(w.Dial(t, nil))
	tok := w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "server"})
	req := func(id string, level uint32) *memberv1.JoinRequest {
		return &memberv1.JoinRequest{
			Secret: tok.Secret, Id: id, Address: "10.0.0.2:8443", Version: "v0.1", Level: level,
		}
	}
	mu.Lock()
	fail = fmt.Errorf("%w: leadership lost", identity.ErrUnavailable)
	mu.Unlock()
	_, err := c.Join(ctx, req("m2", store.Level))
	servertest.WantCode(t, err, codes.Unavailable, "leadership lost", "try again with the same token")
	for _, level := range []uint32{0, 1} { // a missing level is 0
		_, err = c.Join(ctx, req("m2", level))
		servertest.WantCode(t, err, codes.FailedPrecondition, fmt.Sprint("level ", store.Level), `version "v0.1"`,
			"only supports level 1", "the other members run (test)")
	}
	_, err = c.Join(ctx, req("m1", store.Level))
	servertest.WantCode(t, err, codes.AlreadyExists, "Choose another name")
	mu.Lock()
	fail, did = nil, nil
	mu.Unlock()
	if _, err := c.Join(ctx, req("m2", store.Level)); err != nil {
		t.Fatal(err)
	}
	_, err = c.Join(ctx, req("m3", store.Level))
	servertest.WantCode(t, err, codes.FailedPrecondition, "used")
	if !slices.Equal(did, []string{"add m2"}) {
		t.Errorf("it did %v", did)
	}
	// Two members race for one token, and the loser's admission is undone.
	tok = w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "server"})
	mu.Lock()
	did = nil
	meanwhile = func() {
		w.State.Install(func(s *storetest.Snapshot) {
			for _, k := range s.JoinTokens {
				k.UsedAt = time.Now()
			}
		})
	}
	mu.Unlock()
	_, err = c.Join(ctx, req("m4", store.Level))
	servertest.WantCode(t, err, codes.FailedPrecondition, "used")
	if !slices.Equal(did, []string{"add m4", "remove m4"}) {
		t.Errorf("it did %v", did)
	}
}

// accepted stands for a connection that came through a Listener.
type accepted struct {
	net.Conn
	id spiffeid.ID
}

func (a accepted) PeerID() spiffeid.ID { return a.id }

func TestPeerMember(t *testing.T) {
	w := world.New(t).Start(t)
	dial := func(cert *tls.Certificate, alpn string) *tls.Conn {
		conf := mtls.Member(mtls.Config{
			TrustDomain: w.TD, Certificate: func() (*tls.Certificate, error) { return cert, nil },
			Bundle: w.State.Bundle,
		}, "m1")
		conf.NextProtos = []string{alpn}
		c, err := tls.Dial("tcp", w.Port.Addr().String(), conf)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { c.Close() })
		return c
	}
	out := dial(w.Certificate(t, "/countersign/member/m1"), api.ALPNRaft)
	if got := mtls.PeerMember(w.TD, out); got != "m1" {
		t.Errorf("who was dialled is %q", got)
	}
	select {
	case in := <-w.Raft:
		if got := mtls.PeerMember(w.TD, in); got != "m1" {
			t.Errorf("who dialled is %q", got)
		}
	case <-time.After(servertest.Deadline):
		t.Fatal("the connection did not arrive")
	}
	_, cert := w.Agent(t, "a", "")
	if got := mtls.PeerMember(w.TD, dial(cert, rpc.ALPN)); got != "m1" {
		t.Errorf("the other end of an agent's connection is %q", got)
	}
	a, b := net.Pipe()
	defer a.Close()
	defer b.Close()
	if got := mtls.PeerMember(w.TD, a); got != "" {
		t.Errorf("a pipe leads to %q", got)
	}
	for path, want := range map[string]string{
		"/countersign/member/x": "x", "/countersign/member/x/y": "", "/countersign/agent/x": "", "/x": "",
	} {
		if got := mtls.PeerMember(w.TD, accepted{id: spiffeid.RequireFromPath(w.TD, path)}); got != want {
			t.Errorf("%s: %q, want %q", path, got, want)
		}
	}
}

// TestReport: only listed members get a report, which covers all agents in bounded messages.
func TestReport(t *testing.T) {
	w := world.New(t, func(c *server.Config) { c.IssuedUntil = map[string]time.Time{} }).Start(t)
	old := ""
	for _, a := range w.State.Authorities() {
		if a.Kind == identity.AuthorityX509 {
			old = a.ID
		}
	}
	for i := range presence.PartyChunk + 1 {
		s, err := w.Services.Push.OpenSession(rpc.Caller{},
			fmt.Sprint("spiffe://example.org/countersign/agent/join/", i), "test")
		if err != nil {
			t.Fatal(err)
		}
		if err := w.Services.Push.HandleAck(s,
			&nodev1.Ack{Tells: true, Uses: []*nodev1.Ack_Use{{Authority: old, Svids: uint32(i)}}}); err != nil {
			t.Fatal(err)
		}
	}
	_, cert := w.Agent(t, "a", "")
	ask := func(c *memberv1.ReportRequest, as string) (n, messages int, err error) {
		conn := w.Dial(t, w.Certificate(t, "/countersign/member/m1"))
		if as == "agent" {
			conn = w.Dial(t, cert)
		}
		stream, err := memberv1.NewMemberClient(conn).Report(servertest.Context(t), c)
		for err == nil {
			var m *memberv1.ReportResponse
			if m, err = stream.Recv(); err == nil {
				if (messages == 0) != (m.Self != nil) || len(m.Parties) > presence.PartyChunk {
					t.Errorf("message %d: %v, %d parties", messages, m.Self, len(m.Parties))
				}
				messages++
				n += len(m.Parties)
			}
		}
		return n, messages, err
	}
	n, messages, err := ask(&memberv1.ReportRequest{Kind: "x509", Authority: old}, "member")
	if n != presence.PartyChunk+1 || messages != 2 {
		t.Errorf("%d parties in %d messages: %v", n, messages, err)
	}
	for words, req := range map[string]*memberv1.ReportRequest{
		"kind": {Kind: "wit"}, "bytes": {Kind: "x509", Authority: strings.Repeat("x", rpc.MaxKeyID+1)},
	} {
		_, messages, err := ask(req, "member")
		servertest.WantCode(t, err, codes.InvalidArgument, words)
		if messages != 0 {
			t.Error("an answer all the same")
		}
	}
	_, messages, err = ask(&memberv1.ReportRequest{Kind: "x509"}, "agent")
	if messages != 0 {
		t.Errorf("an agent is told: %v", err)
	}
	servertest.WantCode(t, err, codes.PermissionDenied)
}
