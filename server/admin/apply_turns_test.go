package admin_test

import (
	"context"
	"fmt"
	"runtime/debug"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store/txn"
)

// hookedTxns calls a function before each trial or commit. Its error replaces the result.
type hookedTxns struct {
	world.WatchedState
	beforeTry, beforeCommit func(context.Context) error
}

func (s *hookedTxns) TryTxn(ctx context.Context, t *txn.Txn) (txn.Result, error) {
	if err := s.beforeTry(ctx); err != nil {
		return txn.Result{}, err
	}
	return s.WatchedState.TryTxn(ctx, t)
}

func (s *hookedTxns) CommitTxn(ctx context.Context, t *txn.Txn) (txn.Result, error) {
	if err := s.beforeCommit(ctx); err != nil {
		return txn.Result{}, err
	}
	return s.WatchedState.CommitTxn(ctx, t)
}

func newHookedApplyWorld(t *testing.T, edits ...func(*server.Config)) (world.ApplyWorld, *hookedTxns) {
	state := &hookedTxns{beforeTry: context.Context.Err, beforeCommit: context.Context.Err}
	w := world.New(t, append(edits, func(c *server.Config) {
		state.WatchedState, c.State = c.State.(world.WatchedState), state
	})...).Start(t)
	return (&world.SecretsWorld{T: t, World: w}).ApplyingOver(world.DialWith(t, w.Socket,
		insecure.NewCredentials())), state
}

const oneAllow = "intentions: [{from: '@/a', to: '@/b', action: allow}]"

// Each attempt of the diff waits for an apply, so the test would hang if they had one turn.
func TestApplyDoesNotWaitForADiff(t *testing.T) {
	w, state := newHookedApplyWorld(t)
	denies := 0
	state.beforeTry = func(context.Context) error {
		denies++
		deny := fmt.Sprintf("intentions: [{from: '@/x%d', to: '@/*', action: deny}]", denies)
		_, err := w.Send(deny, &world.ApplyOptions{}, false)
		return err
	}

	res, err := w.Send(oneAllow, &world.ApplyOptions{}, true)
	if err != nil || len(res.Changes) != 1 {
		t.Fatalf("got %v and %v, want a diff with one change", res, err)
	}
	if stored, _ := w.State.Intentions("", 10); len(stored) != 2 {
		t.Errorf("got %d intentions, want one deny for each of the diff's two attempts", len(stored))
	}
}

func TestDiffSaysThatItsTrialWasInterrupted(t *testing.T) {
	for result, want := range map[error]bool{nil: false, txn.ErrInterrupted: true} {
		w, state := newHookedApplyWorld(t)
		state.beforeTry = func(context.Context) error { return result }
		res, err := w.Send(oneAllow, &world.ApplyOptions{}, true)
		if err != nil || len(res.Changes) != 1 {
			t.Fatalf("got %v and %v, want a diff with one change", res, err)
		}
		if got := len(res.NamedWarnings) == 1 && res.NamedWarnings[0].Name == string(warning.NotTried); got != want {
			t.Errorf("after a trial with the result %v, the warnings are %v", result, res.NamedWarnings)
		}
	}
}

func TestCommitFinishesAfterItsCallerHasGone(t *testing.T) {
	calls := make(chan context.Context, 100)
	w, state := newHookedApplyWorld(t, func(c *server.Config) {
		barrier := c.Cluster.ReadBarrier
		c.Cluster.ReadBarrier = func(ctx context.Context) error {
			if method, _ := grpc.Method(ctx); method == adminv1.Manifests_Apply_FullMethodName {
				calls <- ctx
			}
			return barrier(ctx)
		}
	})
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	state.beforeCommit = func(commit context.Context) error {
		leave()
		<-(<-calls).Done()
		return commit.Err()
	}
	recorded := make(chan audit.Event, 1)
	w.Audit.Set(func() {
		w.Audit.Before = func(e audit.Event) {
			if e.Action == "admin.create_intention" && e.Outcome != audit.Attempted {
				recorded <- e
			}
		}
	})

	deny := &identity.Intention{From: world.SecretsTD + "/a", To: world.SecretsTD + "/b", Action: identity.Deny}
	if _, err := manifest.Apply(ctx, w.Conn, []manifest.Record{{Value: deny}}, &world.ApplyOptions{},
		false); err == nil {
		t.Fatal("the caller got an answer after it had gone")
	}
	if e := <-recorded; e.Outcome != audit.OK || e.Revision == 0 {
		t.Errorf("the audit log has %+v, want a success with its revision", e)
	}
	if stored, _ := w.State.Intentions("", 10); len(stored) != 1 {
		t.Errorf("got %d intentions, want the deny", len(stored))
	}
}

// The member must end the stream of a stalled client to get its memory back.
func TestStalledAppliesGiveWayToADeny(t *testing.T) {
	limit := debug.SetMemoryLimit(16 << 20) // the member reads it once, and then has room for five calls
	w, _ := newHookedApplyWorld(t)
	debug.SetMemoryLimit(limit)

	const stalled, room = 8, 5
	ended := make(chan error, stalled)
	for range stalled {
		stream, err := adminv1.NewManifestsClient(w.Conn).Apply(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		go func() {
			_, err := stream.Recv()
			ended <- err
		}()
	}
	for range stalled - room {
		if err := <-ended; status.Code(err) != codes.Unavailable {
			t.Fatalf("a stalled call ended with %v, want it to be unavailable", err)
		}
	}

	res, err := w.Send("intentions: [{from: '@/a', to: '@/b', action: deny}]", &world.ApplyOptions{}, false)
	if err != nil || res.Revision == 0 {
		t.Errorf("got %v and %v, want the deny to be applied", res, err)
	}
}
