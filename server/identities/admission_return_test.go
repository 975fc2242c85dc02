package identities_test

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// returnWorld has a kube cluster whose agents attest and keep their connections.
type returnWorld struct {
	*world.World
	t *testing.T
}

func newReturnWorld(t *testing.T) returnWorld {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	return returnWorld{w, t}
}

func agentPod() world.Pod { return world.Pod{Namespace: "countersign", Account: "agent"} }

// dialToAttest proves a new key in the handshake, and returns the request for an SVID for that key.
func (w returnWorld) dialToAttest(p world.Pod) (*grpc.ClientConn, *nodev1.AttestRequest_Begin) {
	key, public := servertest.NewKey(w.t)
	der, err := x509.CreateCertificate(rand.Reader, &x509.Certificate{}, &x509.Certificate{}, key.Public(), key)
	w.State.Must(err)
	conf := w.TlsClient(w.t, &tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}, api.ALPNAttest)
	return world.DialWith(w.t, w.Port.Addr().String(), credentials.NewTLS(conf)), &nodev1.AttestRequest_Begin{
		PublicKey: public, KubeCluster: world.Cluster,
		Evidence: &nodev1.AttestRequest_Begin_KubeToken{KubeToken: w.PodToken(w.t, p)},
	}
}

func (w returnWorld) attestAs(p world.Pod, revision uint64) (*grpc.ClientConn, *nodev1.AgentSVID, error) {
	conn, begin := w.dialToAttest(p)
	begin.RecordRevision = revision
	svid, err := world.Attest(w.t, conn, begin)
	return conn, svid, err
}

func TestAgentReturnsOnOneConnectionWithoutAWrite(t *testing.T) {
	t.Parallel()
	w := newReturnWorld(t)
	_, first, err := w.attestAs(agentPod(), 0)
	w.State.Must(err)
	conn, svid, err := w.attestAs(agentPod(), first.RecordRevision)
	w.State.Must(err)
	if record, _ := w.State.Agent(svid.SpiffeId); !svid.KeepsConnection || record.Revision != first.RecordRevision {
		t.Fatalf("keeps its connection: %v; the record went from revision %d to %d",
			svid.KeepsConnection, first.RecordRevision, record.Revision)
	}
	w.WantServed(t, conn, codes.OK)
	_, public := servertest.NewKey(t)
	renewed, err := nodev1.NewNodeClient(conn).Renew(t.Context(), &nodev1.RenewRequest{PublicKey: public})
	if err != nil || renewed.RecordRevision != first.RecordRevision {
		t.Errorf("the renewal names revision %d (%v), want %d", renewed.GetRecordRevision(), err, first.RecordRevision)
	}
}

// A connection that was kept ends for the same reasons as one that was made with the SVID.
func TestKeptConnectionEndsWithItsCredential(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		end  func(w returnWorld, id string) error
		want string
	}{
		"banned": {func(w returnWorld, id string) error { return w.State.BanAgent(w.t.Context(), id) }, "banned"},
		"expired": {func(w returnWorld, _ string) error {
			w.Ahead.Add(int64(61 * time.Minute))
			return nil
		}, "expired"},
		"evicted, and another took its name": {func(w returnWorld, id string) error {
			w.State.Must(w.State.EvictAgent(w.t.Context(), id))
			_, _, err := w.attestAs(agentPod(), 0)
			return err
		}, "was evicted"},
		"revoked": {func(w returnWorld, id string) error {
			admin := world.DialWith(w.t, w.Socket, insecure.NewCredentials())
			return servertest.ErrOf(adminv1.NewRevocationsClient(admin).CreateRevocation(w.t.Context(),
				&adminv1.CreateRevocationRequest{Agent: id}))
		}, "was revoked"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newReturnWorld(t)
			conn, svid, err := w.attestAs(agentPod(), 0)
			w.State.Must(err)
			w.WantServed(t, conn, codes.OK)
			w.State.Must(tt.end(w, svid.SpiffeId))
			if _, err := w.OpenSync(t, conn).Stream.Recv(); err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("got %v, want a refusal with %q", err, tt.want)
			}
		})
	}
}

// Knowing the record's revision replaces no evidence, and a connection that has not attested serves nothing.
func TestReturnNeedsItsEvidence(t *testing.T) {
	t.Parallel()
	w := newReturnWorld(t)
	_, first, err := w.attestAs(agentPod(), 0)
	w.State.Must(err)
	expired := agentPod()
	expired.Lifetime = -time.Hour
	for name, p := range map[string]world.Pod{"an expired token": expired, "a workload's token": {}} {
		conn, svid, err := w.attestAs(p, first.RecordRevision)
		if err == nil {
			t.Fatalf("%s: got %v", name, svid)
		}
		w.WantServed(t, conn, codes.Unavailable, "limited to a single attestation call")
	}

	conn, begin := w.dialToAttest(agentPod())
	w.WantServed(t, conn, codes.Unavailable, "limited to a single attestation call")
	_, begin.PublicKey = servertest.NewKey(t) // as if it relayed another's evidence
	if svid, err := world.Attest(t, conn, begin); err != nil || svid.KeepsConnection {
		t.Errorf("with another key than the handshake's: %v, keeps its connection: %v", err, svid.GetKeepsConnection())
	}
	w.WantServed(t, conn, codes.Unavailable, "limited to a single attestation call")
	_, err = world.Attest(t, conn, begin)
	servertest.WantCode(t, err, codes.Unavailable, "limited to a single attestation call")

	// an agent of 0.3.0
	if svid, err := world.Attest(t, w.Dial(t, nil), begin); err != nil || svid.KeepsConnection {
		t.Errorf("without a certificate: %v, keeps its connection: %v", err, svid.GetKeepsConnection())
	}
}

// An agent on a busy machine may give up on its first connection, so it is evicted and attests again, a few times.
func TestRealAgentAttestsAndSyncsOnOneConnection(t *testing.T) {
	t.Parallel()
	w := newReturnWorld(t)
	token := []byte(w.PodToken(t, agentPod()))
	var last atomic.Pointer[string] // the agent's end of its newest connection
	a, err := agent.New(agent.Config{
		TrustDomain: w.TD, Servers: []string{w.Port.Addr().String()}, Log: slog.New(slog.DiscardHandler),
		Roots:      func() ([][]byte, error) { return w.State.Bundle().X509, nil },
		Credential: agent.KubeToken(world.Cluster, func() ([]byte, error) { return token, nil }),
		Dial: func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := new(net.Dialer).DialContext(ctx, "tcp", addr)
			if err == nil {
				last.Store(new(conn.LocalAddr().String()))
			}
			return conn, err
		},
	})
	w.State.Must(err)
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- a.Run(ctx) }()
	defer func() { stop(); <-ended }()
	for round := 1; round <= 5; round++ {
		var attested []audit.Event
		servertest.Eventually(t, "the agent has attested and is connected", func() bool {
			attested = w.Audit.Find(audit.AttestNode, audit.OK)
			return len(attested) >= round && strings.Count(w.Log.String(), "agent connected") >= round &&
				a.Ready() == nil
		})
		if attested[len(attested)-1].Who.Address == *last.Load() {
			return
		}
		w.State.Must(w.State.EvictAgent(t.Context(), a.Status().ID))
	}
	t.Error("the agent made another connection after each attestation")
}
