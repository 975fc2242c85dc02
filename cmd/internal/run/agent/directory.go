package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh/lookup"
)

// directory is the node's cache of the mesh's directory. It is not saved: each proxy has its own.
type directory struct {
	*lookup.Cache[struct{}]
	log *slog.Logger
	// pause follows each stream. patience is how long a member may have a problem. It grows because all members have
	// one while the API server is away, and each new stream asks about all keys.
	pause, patience retry.Backoff
}

func newDirectory(log *slog.Logger) *directory {
	return &directory{
		Cache: lookup.NewCache[struct{}](lookup.MaxAgentKeys, nil), log: log,
		pause:    retry.Backoff{Min: 250 * time.Millisecond, Max: 10 * time.Second},
		patience: retry.Backoff{Min: 5 * time.Second, Max: 2 * time.Minute},
	}
}

// run keeps one stream to a member from the first question on.
func (d *directory) run(ctx context.Context, a *agent.Agent) error {
	select {
	case <-d.Needed():
	case <-ctx.Done():
		return nil
	}
	go d.LogProblems(ctx, d.log)
	a.WithMembers(ctx, d.noteAway, func(ctx context.Context, member grpc.ClientConnInterface) {
		d.follow(ctx, meshv1.NewDirectoryClient(member))
	})
	return nil
}

// noteAway takes the failure to reach one member. A lapse concerns all of them, so it stays until a member answers.
func (d *directory) noteAway(err error) {
	if _, problem := d.Cause(); !errors.Is(problem, errcode.ErrJoinLapsed) {
		d.SetCause(err)
	}
}

// follow asks one member, and returns when it is time to try the next.
func (d *directory) follow(ctx context.Context, member meshv1.DirectoryClient) {
	stream, leave := context.WithCancel(ctx)
	var watching sync.WaitGroup
	watching.Go(func() { d.awaitLastingProblem(stream); leave() })
	began := time.Now()
	err := d.Follow(stream, member)
	if stream.Err() == nil {
		d.noteAway(fmt.Errorf("the member does not answer: %w", api.FromStatus(err)))
	}
	leave()
	watching.Wait()
	if time.Since(began) > d.pause.Max {
		d.pause.Reset()
	}
	retry.Sleep(ctx, retry.Jitter(d.pause.Next()))
}

// awaitLastingProblem returns when a problem has outlasted the patience, or ctx has ended.
func (d *directory) awaitLastingProblem(ctx context.Context) {
	var lasted <-chan time.Time
	for {
		problem, changed := d.Problem()
		if problem == "" {
			lasted = nil
			d.patience.Reset()
		} else if lasted == nil {
			lasted = time.After(retry.Jitter(d.patience.Next()))
		}
		select {
		case <-changed:
		case <-lasted:
			return
		case <-ctx.Done():
			return
		}
	}
}

// notes names no detail, because any local process can read it.
func (d *directory) notes() []string {
	if problem, _ := d.Problem(); problem != "" {
		return []string{"the mesh's directory (service discovery) is not being updated. See the agent's log"}
	}
	return nil
}
