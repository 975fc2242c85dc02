package feed

import (
	"context"
	"fmt"
	"net"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
)

func TestAgentThatStopsIsAway(t *testing.T) {
	reworded := errcode.Received(errcode.Of(errcode.ErrAgentStopping), "other words")
	for name, c := range map[string]struct {
		answer error
		want   string
	}{
		"it stops":             {api.ToStatus(fmt.Errorf("%w: %w", identity.ErrUnavailable, reworded)), FaultAway},
		"it reaches no member": {status.Error(codes.Unavailable, "no member answers"), FaultRulesDue},
	} {
		socket := filepath.Join(t.TempDir(), "s")
		agent := grpc.NewServer(grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error { return c.answer }))
		listener := must(net.Listen("unix", socket))
		endpoint := func() (string, error) { return "unix://" + socket, nil }
		client := must(New(endpoint, spiffeid.RequireFromString(dbID), &fakePlane{}, true, quiet))
		client.update(func(s *State) { s.Identity = Fault{} })

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		var running sync.WaitGroup
		running.Go(func() { _ = agent.Serve(listener) })
		running.Go(func() { client.WatchRules(ctx) })
		client.Await(ctx, func(s *State) bool { return s.Rules.Detail != "" })
		want := Fault{c.want, status.Convert(c.answer).Message()}
		if got := client.State().Rules; got != want {
			t.Errorf("%s: got the fault %+v, want %+v", name, got, want)
		}
		cancel()
		agent.Stop()
		running.Wait()
		_ = client.Conn.Close()
	}
}
