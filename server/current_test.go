package server

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/server/servertest"
)

func TestDownstreamLearnsThatAMemberHasNoLeader(t *testing.T) {
	w := newUpperCluster(t)
	w.downstreamEntry(t, "/below")
	c := healthv1.NewHealthClient(w.dial(t, w.certificate(t, "/below")))
	for _, row := range []struct {
		stale   time.Duration
		service string
		want    healthv1.HealthCheckResponse_ServingStatus
	}{
		{followedStaleness, failover.CurrentService, healthv1.HealthCheckResponse_NOT_SERVING},
		{followedStaleness, "", healthv1.HealthCheckResponse_SERVING},
		{time.Second, failover.CurrentService, healthv1.HealthCheckResponse_SERVING},
	} {
		w.stale.Store(int64(row.stale))
		resp, err := c.Check(servertest.Context(t), &healthv1.HealthCheckRequest{Service: row.service})
		if resp.GetStatus() != row.want {
			t.Errorf("%q after %v without a leader: got %v (%v), want %v", row.service, row.stale, resp, err, row.want)
		}
	}
}

func TestAgentLearnsOnItsStreamThatAMemberHasNoLeader(t *testing.T) {
	w := newWorld(t).start(t)
	_, cert := w.agent(t, "a", "")
	w.stale.Store(int64(followedStaleness))

	stream, err := nodev1.NewNodeClient(w.dial(t, cert)).Sync(servertest.Context(t))
	if err != nil {
		t.Fatal(err)
	}
	stream.Send(helloOf(&nodev1.Hello{}))
	m, err := stream.Recv()
	if m.GetState() == nil || m.Current == nil || *m.Current {
		t.Fatalf("the first message is %v (%v), want the state of a member that is not current", m, err)
	}

	w.stale.Store(0)
	w.srv.refreshHealth()
	for !m.GetCurrent() {
		if m, err = stream.Recv(); err != nil {
			t.Fatalf("waiting for the member to be current again: %v", err)
		}
	}
}

func TestSidecarWatchesOnlyKnownHealthServices(t *testing.T) {
	w := newWorld(t).start(t)
	c := healthv1.NewHealthClient(w.dial(t, nil))
	for service, want := range map[string]codes.Code{failover.CurrentService: codes.OK, "other": codes.NotFound} {
		stream, err := c.Watch(servertest.Context(t), &healthv1.HealthCheckRequest{Service: service})
		if err == nil {
			_, err = stream.Recv()
		}
		if status.Code(err) != want {
			t.Errorf("watching %q: got %v, want %v", service, err, want)
		}
	}
}
