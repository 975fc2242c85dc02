package world

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/capability"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// WantServed opens a stream on the connection, and wants the code as the first answer.
func (w *World) WantServed(t *testing.T, conn *grpc.ClientConn, code codes.Code, words ...string) {
	t.Helper()
	_, err := w.OpenSync(t, conn).Stream.Recv()
	if code != codes.OK {
		servertest.WantCode(t, err, code, words...)
	} else if err != nil {
		t.Fatal(err)
	}
}

// FollowClient is the client's end of a Follow or Sync stream.
type FollowClient = grpc.BidiStreamingClient[nodev1.SyncRequest, nodev1.SyncResponse]

// Follow opens the stream of a pod and returns it with the state that came first.
func (w *World) Follow(t *testing.T, token string) (FollowClient, *nodev1.SyncResponse, error) {
	t.Helper()
	stream, err := nodev1.NewNodeClient(w.Dial(t, nil)).Follow(servertest.Context(t))
	if err != nil {
		t.Fatal(err)
	}
	_ = stream.Send(HelloOf(&nodev1.Hello{Version: "test", Token: token}))
	m, err := stream.Recv()
	return stream, m, api.FromStatus(err)
}

// WatchOne returns the message with which an agent registers one workload.
func WatchOne(handle uint64, entry string, revision uint64, selectors ...string) *nodev1.SyncRequest {
	return &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Set: []*nodev1.Watch_Workload{{
		Handle: handle, Selectors: selectors, Entries: []*nodev1.Watch_EntryRef{{Id: entry, Revision: revision}},
	}}}}}
}

func (w *World) TlsClient(t *testing.T, cert *tls.Certificate, alpn ...string) *tls.Config {
	t.Helper()
	conf := &tls.Config{InsecureSkipVerify: true, NextProtos: alpn, MinVersion: tls.VersionTLS12}
	if cert != nil {
		conf.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return cert, nil }
	}
	return conf
}

// JoinToken makes a token as an operator does and takes it apart as a newcomer does.
func (w *World) JoinToken(t *testing.T, req *adminv1.CreateTokenRequest) node.Token {
	t.Helper()
	resp, err := w.Admin(t).CreateToken(servertest.Context(t), req)
	if err != nil {
		t.Fatal(err)
	}
	tok, err := node.ParseToken(resp.Token)
	if err != nil {
		t.Fatal(err)
	}
	return tok
}

// ByJoin begins an attestation by a join token.
func ByJoin(secret string, pub []byte) *nodev1.AttestRequest_Begin {
	return &nodev1.AttestRequest_Begin{
		PublicKey: pub, Evidence: &nodev1.AttestRequest_Begin_JoinToken{JoinToken: secret},
	}
}

// ByKube begins an attestation by the token of an agent's pod.
func ByKube(token, name string, pub []byte) *nodev1.AttestRequest_Begin {
	return &nodev1.AttestRequest_Begin{
		PublicKey: pub, KubeCluster: name, Evidence: &nodev1.AttestRequest_Begin_KubeToken{KubeToken: token},
	}
}

// Syncer is an agent's end of a Sync stream.
type Syncer struct {
	T      *testing.T
	w      *World
	Stream grpc.BidiStreamingClient[nodev1.SyncRequest, nodev1.SyncResponse]
	Got    chan *nodev1.SyncResponse
	End    chan error
}

// HelloOf returns the first message of an agent of this release.
func HelloOf(hello *nodev1.Hello) *nodev1.SyncRequest {
	return &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Hello{Hello: capability.OfAgent(hello)}}
}

// NextUpdate skips the revocations and the member's status, which have tests of their own.
func NextUpdate(stream FollowClient) (*nodev1.SyncResponse, error) {
	for {
		m, err := stream.Recv()
		if err != nil || (m.Message != nil && m.GetRevocations() == nil) {
			return m, err
		}
	}
}

func (w *World) Sync(t *testing.T, conn *grpc.ClientConn) *Syncer {
	t.Helper()
	w.catchUp(t) // an earlier change would otherwise reach the new stream as a second message
	s := w.OpenSync(t, conn)
	go func() {
		for {
			m, err := NextUpdate(s.Stream)
			if err != nil {
				s.End <- err
				return
			}
			s.Got <- m
		}
	}()
	m := s.Next()
	if st := m.GetState(); st.GetBundles() == nil || st.GetMembers().GetAgents() == 0 || m.Revision == 0 {
		t.Fatalf("first message %v: want the full state", m)
	}
	return s
}

func (w *World) OpenSync(t *testing.T, conn *grpc.ClientConn) *Syncer {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	t.Cleanup(cancel)
	stream, err := nodev1.NewNodeClient(conn).Sync(ctx)
	if err != nil {
		t.Fatal(err)
	}
	s := &Syncer{T: t, w: w, Stream: stream, Got: make(chan *nodev1.SyncResponse, 64), End: make(chan error, 1)}
	s.Send(HelloOf(&nodev1.Hello{Instance: "1", Version: "v1"}))
	return s
}

func (s *Syncer) Send(m *nodev1.SyncRequest) {
	s.T.Helper()
	// EOF: the member has ended the stream; Recv says why.
	if err := s.Stream.Send(m); err != nil && !errors.Is(err, io.EOF) {
		s.T.Fatal(err)
	}
}

func (s *Syncer) Watch(set ...*nodev1.Watch_Workload) {
	s.T.Helper()
	s.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Watch{Watch: &nodev1.Watch{Set: set}}})
	s.Settle()
}

func (s *Syncer) Next() *nodev1.SyncResponse {
	s.T.Helper()
	select {
	case m := <-s.Got:
		return m
	case err := <-s.End:
		s.T.Fatalf("the stream ended: %v", err)
	case <-time.After(servertest.Deadline):
		s.T.Fatal("no message")
	}
	return nil
}

// WantChanged waits for notifications of exactly these handles, in any number of messages.
func (s *Syncer) WantChanged(want ...uint64) {
	s.T.Helper()
	var got []uint64
	for len(got) < len(want) {
		got = append(got, s.Next().GetChanged().GetHandles()...)
	}
	slices.Sort(got)
	if !slices.Equal(slices.Compact(got), want) {
		s.T.Fatalf("changed %v: want %v", got, want)
	}
}

// Settle waits until the member has handled all messages sent so far.
func (s *Syncer) Settle() {
	s.T.Helper()
	want := uint64(1)<<40 + s.w.acks.Add(1) // no other stream's
	s.Send(&nodev1.SyncRequest{Message: &nodev1.SyncRequest_Ack{Ack: &nodev1.Ack{Revision: want}}})
	servertest.Eventually(s.T, "the member has listened", func() bool {
		return slices.ContainsFunc(s.w.Services.Access.ActiveAgents(), func(a identity.Agent) bool {
			return s.w.Services.Push.AgentStatus(a.ID).Revision == want
		})
	})
}

// WantNothing makes sure that nothing is on its way: a message that is caused after it arrives first.
func (w *World) WantNothing(s *Syncer) {
	s.T.Helper()
	s.Settle()
	if err := w.State.PutMember(servertest.Context(s.T),
		identity.Member{ID: "probe", Address: fmt.Sprintf("probe-%d:1", time.Now().UnixNano())}); err != nil {
		s.T.Fatal(err)
	}
	if m := s.Next(); m.GetState().GetMembers() == nil || m.GetState().GetBundles() != nil {
		s.T.Fatalf("message %v: want none", m)
	}
}

func (s *Syncer) WantEnd(code codes.Code, words ...string) {
	s.T.Helper()
	select {
	case err := <-s.End:
		servertest.WantCode(s.T, err, code, words...)
	case <-time.After(servertest.Deadline):
		s.T.Fatal("the stream goes on")
	}
}

// Watched turns an issuance into what the agent says about it.
func Watched(handle uint64, r *workloadv1.X509Result) *nodev1.Watch_Workload {
	w := &nodev1.Watch_Workload{Handle: handle, Selectors: r.Selectors}
	for _, s := range r.Svids {
		w.Entries = append(w.Entries, &nodev1.Watch_EntryRef{Id: s.EntryId, Revision: s.EntryRevision})
	}
	return w
}
