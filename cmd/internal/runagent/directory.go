package runagent

import (
	"context"
	"log/slog"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/agent"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/internal/retry"
	"countersign.io/countersign/mesh/lookup"
)

// directory is the node's cache of the mesh's directory. It is not saved: each proxy has its own.
type directory struct {
	*lookup.Cache[struct{}]
	agent *agent.Agent
	log   *slog.Logger
}

func newDirectory(a *agent.Agent, log *slog.Logger) *directory {
	return &directory{lookup.NewCache[struct{}](lookup.MaxAgentKeys, nil), a, log}
}

// run keeps one stream to the agent's member from the first question on.
func (d *directory) run(ctx context.Context) error {
	select {
	case <-d.Needed():
	case <-ctx.Done():
		return nil
	}
	go d.LogProblems(ctx, d.log)
	d.agent.WithMembers(ctx, func(err error) { d.SetProblem(err.Error()) }, d.follow)
	return nil
}

// follow asks one member until the agent leaves it.
func (d *directory) follow(ctx context.Context, member grpc.ClientConnInterface) {
	delay := retry.Backoff{Min: 250 * time.Millisecond, Max: 10 * time.Second}
	for {
		began := time.Now()
		st := status.Convert(d.Follow(ctx, meshv1.NewDirectoryClient(member)))
		switch {
		case ctx.Err() != nil:
			return
		case st.Code() == codes.Unimplemented:
			d.SetProblem("the agent's member is too old for the mesh: upgrade the members")
		default:
			d.SetProblem("the agent's member does not answer: " + st.Message())
		}
		if time.Since(began) > delay.Max {
			delay.Reset()
		}
		if !retry.Sleep(ctx, retry.Jitter(delay.Next())) {
			return
		}
	}
}

// notes names no detail, because any local process can read it.
func (d *directory) notes() []string {
	if problem, _ := d.Problem(); problem != "" {
		return []string{"the mesh's directory gives no new answers: see the agent's log"}
	}
	return nil
}
