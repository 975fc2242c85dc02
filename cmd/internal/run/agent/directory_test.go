package agent

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api/errcode"
	meshv1 "countersign.io/countersign/api/mesh/v1"
)

// directoryMember is a member and its one stream. It fails at once, or passes on the problems that it is given.
type directoryMember struct {
	meshv1.Directory_ResolveClient
	ctx      context.Context
	err      error
	problems chan string
}

func (m directoryMember) Resolve(ctx context.Context, _ ...grpc.CallOption) (meshv1.Directory_ResolveClient, error) {
	m.ctx = ctx
	return m, m.err
}

func (m directoryMember) Recv() (*meshv1.ResolveResponse, error) {
	select {
	case problem := <-m.problems:
		return &meshv1.ResolveResponse{Problem: &problem}, nil
	case <-m.ctx.Done():
		return nil, m.ctx.Err()
	}
}

func TestDirectoryPausesAfterAFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, began := newDirectory(slog.Default()), time.Now()
		for range 20 {
			d.follow(t.Context(), directoryMember{err: status.Error(codes.Unavailable, "no rights")})
		}
		if took := time.Since(began); took < time.Minute || took > 20*d.pause.Max {
			t.Errorf("20 tries took %v", took)
		}
		if problem, _ := d.Problem(); !strings.Contains(problem, "no rights") || len(d.notes()) != 1 {
			t.Errorf("the problem is %q, the notes are %q", problem, d.notes())
		}
	})
}

func TestDirectoryLeavesAMemberWhoseProblemLasts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d, m := newDirectory(slog.Default()), directoryMember{problems: make(chan string)}
		go func() {
			m.problems <- "stale"
			time.Sleep(time.Second)
			m.problems <- ""
			time.Sleep(time.Hour)
			m.problems <- "stale"
		}()
		began := time.Now()
		d.follow(t.Context(), m)
		if late := time.Since(began) - time.Hour; late < 0 || late > 10*time.Second {
			t.Errorf("left %v after the lasting problem began", late)
		}
		for range 10 { // no member is better
			began = time.Now()
			d.follow(t.Context(), m)
		}
		if problem, _ := d.Problem(); problem != "stale" || time.Since(began) < time.Minute {
			t.Errorf("the problem is %q, and the last member had %v", problem, time.Since(began))
		}
	})
}

// An agent learns of a lapse also when a member refuses to attest it.
func TestDirectoryKeepsTheCodeOfAFailedConnection(t *testing.T) {
	for code, want := range map[string]bool{errcode.Of(errcode.ErrJoinLapsed): true, "": false} {
		d := newDirectory(slog.Default())
		d.noteAway(errcode.Received(code, "any words"))
		if _, problem := d.Cause(); errors.Is(problem, errcode.ErrJoinLapsed) != want {
			t.Errorf("with the code %q, the problem is %v, want a lapse: %t", code, problem, want)
		}
	}
}

func TestALapseOutlastsAMemberThatIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDirectory(slog.Default())
		d.SetCause(errcode.ErrJoinLapsed)
		d.follow(t.Context(), directoryMember{err: status.Error(codes.Unavailable, "down")})
		if _, problem := d.Cause(); !errors.Is(problem, errcode.ErrJoinLapsed) {
			t.Errorf("after a failed stream the problem is %v, want the lapse", problem)
		}
		m := directoryMember{problems: make(chan string, 1)}
		m.problems <- "stale"
		d.follow(t.Context(), m)
		if problem, _ := d.Problem(); problem != "stale" {
			t.Errorf("after a member's answer the problem is %q, want that member's", problem)
		}
	})
}
