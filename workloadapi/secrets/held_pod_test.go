package secrets

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api/errcode"
	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// podRig is a rig whose workloads are pods. Its member answers CheckHeld even while reads fail. rig.mu guards it.
type podRig struct {
	*rig
	checked   int
	entryGone bool
	checkErr  error
	checkTime time.Duration // between the decision and its arrival
	readTime  time.Duration // likewise
	svidTime  time.Duration // for which a caller waits for the renewal of its SVID
}

func podBubble(t *testing.T, f func(*podRig)) {
	synctest.Test(t, func(t *testing.T) {
		r := &podRig{rig: &rig{
			t: t, values: map[string]*secretv1.Secret{}, revision: 10, svidEnd: time.Now().Add(48 * time.Hour),
		}}
		r.Store = New(r, slog.New(slog.DiscardHandler))
		ctx, cancel := context.WithCancel(t.Context())
		go r.Run(ctx)
		r.put("a", "one", 0)
		f(r)

		cancel()
		r.with(func() { r.down, r.slow = nil, 0 })
		t.Cleanup(func() { time.Sleep(time.Hour) }) // for the reads that hang
	})
}

func asPod(context.Context) (*attestor.Workload, error) {
	return &attestor.Workload{Key: "pod", Evidence: identity.Evidence{Pod: "shop/web/u"}}, nil
}

func (r *podRig) Identify(ctx context.Context, attest attestor.Func) (string, *identity.Update, error) {
	time.Sleep(r.svidTime)
	return r.rig.Identify(ctx, attest)
}

func (r *podRig) Ask(ctx context.Context, attest attestor.Func, since uint64, once bool, slow time.Duration,
	ask func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error)) error {
	var delay time.Duration
	r.with(func() { delay = r.readTime })
	defer time.Sleep(delay)
	return r.rig.Ask(ctx, attest, since, once, slow, ask)
}

func (r *podRig) AskWithProofs(ctx context.Context, _ []identity.X509SVID, _ uint64,
	ask func(context.Context, grpc.ClientConnInterface, []*nodev1.Proof) (uint64, error)) error {
	_, err := ask(ctx, r, nil)
	return err
}

func (r *podRig) Invoke(_ context.Context, _ string, in, out any, _ ...grpc.CallOption) (err error) {
	req, resp := in.(*secretv1.CheckHeldRequest), out.(*secretv1.CheckHeldResponse)
	var delay time.Duration
	r.with(func() {
		r.checked++
		resp.Revision, delay, err = r.revision, r.checkTime, r.checkErr
		if r.values[req.Name] == nil || (r.entryGone && req.SvidsWithdrawn) {
			resp.Refused = &workloadv1.Error{Code: uint32(codes.PermissionDenied), Message: "refused"}
		}
	})
	time.Sleep(delay)
	return err
}

// podFile is a follower that keeps the secret a as a file is kept.
type podFile struct {
	*podRig
	set      *Set
	loseSVID chan error
}

func (r *podRig) keepFile() *podFile {
	f := &podFile{podRig: r, set: NewSet([]Item{{Selector: Selector{Name: "a"}, Key: "a"}}), loseSVID: make(chan error)}
	identities := func(ctx context.Context, _ func(*identity.Update) error) error {
		select {
		case err := <-f.loseSVID:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	go r.Watch(r.t.Context(), asPod, identities, f.set.Request(), func(changed []State) error {
		for _, s := range changed {
			r.with(func() { f.set.Apply(s) })
		}
		return nil
	})
	f.expect("at first", "one")
	return f
}

func (f *podFile) expect(when, want string) {
	f.t.Helper()
	synctest.Wait()
	var got string
	f.with(func() { got = string(f.set.Values()["a"]) })
	if got != want {
		f.t.Fatalf("%s, the file has %q, want %q", when, got, want)
	}
}

// outages are the ways in which a read can end while no member can verify a pod, with the time that a check waits.
var outages = map[string]struct {
	err         error
	hangs, wait time.Duration
}{
	"reads fail":            {status.Error(codes.Unavailable, "no API server"), 0, 0},
	"reads hang":            {status.Error(codes.Unavailable, "no API server"), 9 * time.Second, checkAfter},
	"the token is rejected": {status.Error(codes.Unauthenticated, "no such account"), 0, 0},
}

func TestUnverifiedPodLosesARefusedFile(t *testing.T) {
	for name, outage := range outages {
		t.Run(name, func(t *testing.T) {
			podBubble(t, func(r *podRig) {
				f := r.keepFile()
				r.with(func() { r.down, r.slow = outage.err, outage.hangs })
				r.tell("a")
				time.Sleep(2 * time.Second)
				f.expect("after a change that takes nothing", "one")

				r.put("a", "", 0)
				r.tell("a")
				time.Sleep(outage.wait)
				f.expect("after the refusal", "")

				r.put("a", "one", 0)
				r.tell("a")
				time.Sleep(time.Minute)
				f.expect("while it is allowed again but cannot be verified", "")

				r.with(func() { r.down, r.slow = nil, 0 })
				time.Sleep(time.Minute)
				f.expect("after the outage", "one")
			})
		})
	}
}

func TestUnverifiedPodGetsNoRefusedValue(t *testing.T) {
	for _, name := range []string{"reads fail", "reads hang"} {
		t.Run(name, func(t *testing.T) {
			podBubble(t, func(r *podRig) {
				expect := func(when, want string) {
					r.t.Helper()
					if s, err := r.Get(r.t.Context(), asPod, "a", 0); string(s.GetValue()) != want {
						r.t.Fatalf("%s, Get = %v, %v; want %q", when, s, err, want)
					}
				}
				expect("at first", "one")
				r.with(func() { r.down, r.slow = outages[name].err, outages[name].hangs })
				expect("in the outage", "one")
				r.put("a", "", 0)
				expect("after the refusal", "")
			})
		})
	}
}

func TestCheckPrecedesAGetThatHasWaitedForItsSVID(t *testing.T) {
	podBubble(t, func(r *podRig) {
		if _, err := r.Get(r.t.Context(), asPod, "a", 0); err != nil {
			r.t.Fatal(err)
		}
		r.svidTime = heldWait
		r.with(func() { r.down, r.slow = identity.ErrUnavailable, time.Minute })
		r.put("a", "", 0)
		if s, err := r.Get(r.t.Context(), asPod, "a", 0); err == nil {
			r.t.Errorf("Get = %v, want no value", s)
		}
	})
}

func TestAnsweredReadCostsNoCheck(t *testing.T) {
	podBubble(t, func(r *podRig) {
		f := r.keepFile()
		r.put("a", "two", 0)
		r.tell("a")
		time.Sleep(time.Minute)
		f.expect("after a new version", "two")
		if r.checked != 0 {
			r.t.Errorf("the agent made %d checks, want none", r.checked)
		}
	})
}

func TestFailedCheckIsRepeated(t *testing.T) {
	podBubble(t, func(r *podRig) {
		f := r.keepFile()
		r.with(func() {
			r.down, r.checkErr = identity.ErrUnavailable, status.Error(codes.PermissionDenied, "bad proof")
		})
		r.put("a", "", 0)
		r.tell("a")
		time.Sleep(time.Minute)
		f.expect("while checks fail", "one")

		r.with(func() { r.checkErr = nil })
		time.Sleep(time.Minute)
		f.expect("once a check is answered", "")
	})
}

func TestOlderReadDoesNotUndoACheck(t *testing.T) {
	podBubble(t, func(r *podRig) {
		f := r.keepFile()
		r.with(func() { r.readTime = 5 * time.Second })
		r.put("a", "two", 0)
		r.tell("a")
		time.Sleep(time.Second)

		r.put("a", "", 0)
		r.tell("a")
		time.Sleep(5 * time.Second)
		f.expect("after an answer from before the refusal", "")
	})
}

func TestOlderCheckDoesNotUndoARead(t *testing.T) {
	podBubble(t, func(r *podRig) {
		f := r.keepFile()
		r.with(func() { r.slow, r.checkTime = time.Second, 3*time.Second })
		r.put("a", "", 0)
		r.tell("a")
		time.Sleep(checkAfter + time.Millisecond)

		r.put("a", "two", 0)
		time.Sleep(time.Minute)
		f.expect("after a refusal from before the answer", "two")
	})
}

func TestFileOfAPodWhoseSVIDsAreWithdrawn(t *testing.T) {
	stopping := fmt.Errorf("%w: %w", identity.ErrUnavailable, errcode.ErrAgentStopping)
	for name, c := range map[string]struct {
		why       error
		entryGone bool
		want      string
	}{
		"its entry was deleted": {identity.ErrUnavailable, true, ""},
		"its entry was edited":  {identity.ErrUnavailable, false, "one"},
		"the agent stops":       {stopping, true, "one"},
	} {
		t.Run(name, func(t *testing.T) {
			podBubble(t, func(r *podRig) {
				f := r.keepFile()
				r.with(func() { r.down, r.entryGone = identity.ErrUnavailable, c.entryGone })
				f.loseSVID <- c.why
				f.expect("after its SVIDs", c.want)
				if why := f.set.Why("a"); c.want == "" && !errors.Is(why, identity.ErrDenied) {
					r.t.Errorf("the reason is %v, want a denial", why)
				}
			})
		})
	}
}
