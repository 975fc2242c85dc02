package server_test

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestDownstreamLearnsThatAMemberHasNoLeader(t *testing.T) {
	w := world.NewUpperCluster(t)
	w.DownstreamEntry(t, "/below")
	c := healthv1.NewHealthClient(w.Dial(t, w.Certificate(t, "/below")))
	for _, row := range []struct {
		stale   time.Duration
		service string
		want    healthv1.HealthCheckResponse_ServingStatus
	}{
		{server.FollowedStaleness, failover.CurrentService, healthv1.HealthCheckResponse_NOT_SERVING},
		{server.FollowedStaleness, "", healthv1.HealthCheckResponse_SERVING},
		{time.Second, failover.CurrentService, healthv1.HealthCheckResponse_SERVING},
	} {
		w.Stale.Store(int64(row.stale))
		resp, err := c.Check(servertest.Context(t), &healthv1.HealthCheckRequest{Service: row.service})
		if resp.GetStatus() != row.want {
			t.Errorf("%q after %v without a leader: got %v (%v), want %v", row.service, row.stale, resp, err, row.want)
		}
	}
}

func TestAgentLearnsOnItsStreamThatAMemberHasNoLeader(t *testing.T) {
	w := world.New(t).Start(t)
	_, cert := w.Agent(t, "a", "")
	w.Stale.Store(int64(server.FollowedStaleness))

	stream, err := nodev1.NewNodeClient(w.Dial(t, cert)).Sync(servertest.Context(t))
	if err != nil {
		t.Fatal(err)
	}
	stream.Send(world.HelloOf(&nodev1.Hello{}))
	m, err := stream.Recv()
	if m.GetState() == nil || m.Current == nil || *m.Current {
		t.Fatalf("the first message is %v (%v), want the state of a member that is not current", m, err)
	}

	w.Stale.Store(0)
	w.Server.RefreshHealth()
	for !m.GetCurrent() {
		if m, err = stream.Recv(); err != nil {
			t.Fatalf("waiting for the member to be current again: %v", err)
		}
	}
}

func TestSidecarWatchesOnlyKnownHealthServices(t *testing.T) {
	w := world.New(t).Start(t)
	c := healthv1.NewHealthClient(w.Dial(t, nil))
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
