package secrets

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secretcopy"
	"countersign.io/countersign/workloadapi"
)

func describeHeld(report *nodev1.HeldSecrets) string {
	var all []string
	for _, h := range report.Held {
		all = append(all, fmt.Sprintf("%s=%s %v x%d", h.Name, h.VersionId, h.Place, h.Count))
	}
	return strings.Join(all, "; ")
}

func TestFollowersAreReported(t *testing.T) {
	bubble(t, func(r *rig) {
		t := r.t
		put := func(value string) {
			r.put("a", value, 0)
			r.with(func() { r.values["a"].Receipt = secretcopy.Receipt{ID: value}.String() })
		}
		var last atomic.Pointer[nodev1.HeldSecrets]
		want := func(when, want string) {
			t.Helper()
			time.Sleep(2 * reportPause)
			synctest.Wait()
			if got := describeHeld(last.Load()); got != want {
				t.Errorf("%s: the report is %q, want %q", when, got, want)
			}
		}
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		go r.ReportHeld(ctx, last.Store)

		put("one")
		first, second := r.watch("w", "a"), r.watch("w", "a")
		r.watchAs("w", Request{Names: []string{"a"}, CallsHold: true})
		want("with two watches and an exec", "a=one PLACE_WATCH x2")
		if !last.Load().Starting {
			t.Error("an agent that has just started claims to know all its programs")
		}

		put("two")
		r.tell("a")
		second.leave()
		want("after a new version", "a=two PLACE_WATCH x1")
		time.Sleep(startingTime)
		if last.Load().Starting {
			t.Error("the agent is still starting")
		}

		old := r.watchAs("w", Request{Names: []string{"a"}, Uses: []*secretv1.Use{{Name: "a", Variable: true}}})
		want("with a variable of unknown age", "a= PLACE_ENVIRONMENT x1; a=two PLACE_WATCH x1")
		old.leave()
		want("after that program", "a=two PLACE_WATCH x1")

		job := r.watchAs("w", Request{Names: []string{"a"}, OwnLogins: true})
		want("with a job that does not report", "a= PLACE_WATCH x1; a=two PLACE_WATCH x1")
		job.leave()
		want("after that job", "a=two PLACE_WATCH x1")

		stop()
		first.leave()
		want("while the agent stops", "a=two PLACE_WATCH x1")
	})
}

func TestAgentIsStartingWhileItCannotIdentifyAProgram(t *testing.T) {
	for name, c := range map[string]struct {
		delay     time.Duration
		err       error
		callsHold bool
		starting  bool
	}{
		"no member answers": {err: identity.ErrUnavailable, starting: true},
		// The answer must not arrive at the same instant as the timer fires, because either could come first.
		"the answer is slow": {delay: 3*startingTime + startingTime/2, err: identity.ErrDenied, starting: true},
		"a member denies it": {err: identity.ErrDenied},
		"it has not started": {err: identity.ErrUnavailable, callsHold: true},
	} {
		synctest.Test(t, func(t *testing.T) {
			store := New(unidentified{delay: c.delay, err: c.err}, slog.New(slog.DiscardHandler))
			var last atomic.Pointer[nodev1.HeldSecrets]
			go store.ReportHeld(t.Context(), last.Store)

			for began := time.Now(); time.Since(began) < 3*startingTime; time.Sleep(time.Second) {
				_ = store.Watch(t.Context(), nil, nil, Request{Names: []string{"a"}, CallsHold: c.callsHold}, nil)
			}
			if got := last.Load().Starting; got != c.starting {
				t.Errorf("%s: starting = %v, want %v", name, got, c.starting)
			}

			time.Sleep(2 * startingTime)
			if last.Load().Starting {
				t.Errorf("%s: the agent is still starting, although no program asks any more", name)
			}
		})
	}
}

// unidentified is a Source that gives no identity.
type unidentified struct {
	Source
	delay time.Duration
	err   error
}

func (u unidentified) Identify(context.Context, attestor.Func) (string, *identity.Update, error) {
	time.Sleep(u.delay)
	return "", nil, u.err
}

func TestHold(t *testing.T) {
	dir := must(os.MkdirTemp("", "s")) // short enough for a socket
	defer os.RemoveAll(dir)
	r := &rig{t: t, svidEnd: time.Now().Add(time.Hour)}
	store := New(r, slog.New(slog.DiscardHandler))
	sockets := must(workloadapi.New(workloadapi.Config{Path: filepath.Join(dir, "a"), Source: steady{}, Pod: as("w")}))
	Register(sockets, store)
	go sockets.Run(t.Context())
	running, stop := context.WithCancel(t.Context())
	defer stop()
	go store.ReportHeld(running, func(*nodev1.HeldSecrets) {})
	conn := must(grpc.NewClient(sockets.Address(), grpc.WithTransportCredentials(insecure.NewCredentials())))
	defer conn.Close()

	ctx := metadata.AppendToOutgoingContext(t.Context(), "workload.spiffe.io", "true")
	hold := func(held ...*nodev1.HeldSecret) (secretv1.Secrets_HoldClient, error) {
		stream := must(secretv1.NewSecretsClient(conn).Hold(ctx))
		_ = stream.Send(&secretv1.HoldRequest{Held: held})
		_, err := stream.Recv()
		return stream, err
	}
	for name, bad := range map[string][]*nodev1.HeldSecret{
		"a bad name": {{Name: "../a"}}, "too many": make([]*nodev1.HeldSecret, MaxNames+1),
		"a long ID": {{Name: "a", VersionId: strings.Repeat("x", secretcopy.MaxVersionID+1)}},
	} {
		if _, err := hold(bad...); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: %v, want InvalidArgument", name, err)
		}
	}

	claim := &nodev1.HeldSecret{Name: "a", VersionId: "one", SpiffeId: "spiffe://example.org/other", Count: 9}
	stream := must(hold(claim, &nodev1.HeldSecret{Name: "database/a"}))
	got := store.heldSecrets()
	if describeHeld(got) != "a=one PLACE_WATCH x1" || got.Held[0].SpiffeId == claim.SpiffeId {
		t.Errorf("the report is %v, want one copy of a, under the caller's own ID", got)
	}
	_ = stream.CloseSend()
	_, _ = stream.Recv()
	if got := store.heldSecrets(); len(got.Held) > 0 {
		t.Errorf("after the stream the report is %v, want nothing", got)
	}

	stream = must(hold(claim))
	stop()
	if _, err := stream.Recv(); status.Code(err) != codes.Unavailable {
		t.Errorf("when the agent stops: %v, want Unavailable", err)
	}
}

func TestHoldWithoutIdentity(t *testing.T) {
	dir := must(os.MkdirTemp("", "s")) // short enough for a socket
	defer os.RemoveAll(dir)
	store := New(unidentified{err: identity.ErrDenied}, slog.New(slog.DiscardHandler))
	sockets := must(workloadapi.New(workloadapi.Config{Path: filepath.Join(dir, "a"), Source: steady{}, Pod: as("w")}))
	Register(sockets, store)
	go sockets.Run(t.Context())
	conn := must(grpc.NewClient(sockets.Address(), grpc.WithTransportCredentials(insecure.NewCredentials())))
	defer conn.Close()

	ctx := metadata.AppendToOutgoingContext(t.Context(), "workload.spiffe.io", "true")
	stream := must(secretv1.NewSecretsClient(conn).Hold(ctx))
	claim := &nodev1.HeldSecret{Name: "a", VersionId: "one", SpiffeId: "spiffe://example.org/other"}
	_ = stream.Send(&secretv1.HoldRequest{Held: []*nodev1.HeldSecret{claim}})
	must(stream.Recv())
	if got := store.heldSecrets(); describeHeld(got) != "a=one PLACE_WATCH x1" || got.Held[0].SpiffeId != "" {
		t.Errorf("the report is %v, want one copy of a, without an ID", got)
	}

	stranger, workload := &keeper{}, &keeper{caller: caller{ids: []string{"web"}}}
	for i := range secretcopy.MaxHeldBytes / secretcopy.HeldBytes("", "", "") {
		stranger.held = append(stranger.held, &nodev1.HeldSecret{Name: "b", Version: uint64(i)})
	}
	workload.held = []*nodev1.HeldSecret{{Name: "c"}}
	store.addKeeper(stranger)
	store.addKeeper(workload)
	got := store.heldSecrets()
	if last := got.Held[len(got.Held)-1]; got.Truncated || last.SpiffeId != "web" {
		t.Errorf("beside a stranger's claims, truncated = %v and the last holder is %v, want false and web",
			got.Truncated, last)
	}
}
