package probe

import (
	"context"
	"errors"
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

var errDown = errors.New("down")

// rig is a Monitor with one dependency, in virtual time.
type rig struct {
	Monitor
	t *testing.T

	guard sync.Mutex
	list  []Dependency
	err   error
	hang  chan struct{}
	tries int
}

func inRig(t *testing.T, test func(*rig)) {
	synctest.Test(t, func(t *testing.T) {
		r := &rig{t: t}
		r.list = []Dependency{{ID: UpstreamID(), Try: func(context.Context) (err error) {
			var hang chan struct{}
			r.set(func() { r.tries, err, hang = r.tries+1, r.err, r.hang })
			if hang != nil {
				<-hang
			}
			return err
		}}}
		go r.Run(t.Context(), Config{Now: time.Now, Log: slog.New(slog.DiscardHandler), List: func() (l []Dependency) {
			r.set(func() { l = append(l, r.list...) })
			return l
		}})
		r.after(0, StateOK, false, 1)
		test(r)
	})
}

func (r *rig) set(edit func()) {
	r.guard.Lock()
	defer r.guard.Unlock()
	edit()
}

// after lets time pass, and checks the result and the number of tries since the last call.
func (r *rig) after(d time.Duration, state string, lasting bool, tries int) {
	r.t.Helper()
	time.Sleep(d)
	synctest.Wait()
	var tried int
	r.set(func() { tried, r.tries = r.tries, 0 })
	if got := r.Result(UpstreamID()); got.State != state || got.Lasting != lasting || tried != tries {
		r.t.Fatalf("got %+v after %d tries, want %q, lasting = %t, after %d", got, tried, state, lasting, tries)
	}
}

func (r *rig) checkEverySecond(times int) {
	for range times {
		time.Sleep(time.Second)
		synctest.Wait()
		r.Renew(r.t.Context())
	}
}

func TestFailureLastsAfterGraceAndEndsWithASuccess(t *testing.T) {
	inRig(t, func(r *rig) {
		began := time.Now()
		r.set(func() { r.err = errDown })
		r.after(Interval, StateFailing, false, 1)
		r.after(Grace-time.Second, StateFailing, false, 2)
		r.after(time.Second, StateFailing, true, 1)
		if got := r.Results()[0]; !got.LastSuccess.Equal(began) || !got.FailingSince.Equal(began.Add(Interval)) {
			t.Errorf("got %+v, want the times of the first and the second try", got)
		}
		r.set(func() { r.err = nil })
		r.after(Grace, StateOK, false, 1)
		r.set(func() { r.err = errDown })
		r.after(Interval, StateFailing, false, 1)
	})
}

func TestMarks(t *testing.T) {
	inRig(t, func(r *rig) {
		r.set(func() { r.err = NotVerified.On(errDown) })
		r.after(2*Interval, StateNotVerified, false, 2)
		r.set(func() { r.err = Certain.On(errDown) })
		r.after(Interval, StateFailing, true, 1)
	})
}

func TestChecksRenewAtABoundedRate(t *testing.T) {
	inRig(t, func(r *rig) {
		r.checkEverySecond(60)
		r.after(0, StateOK, false, 12)
		r.set(func() { r.list[0].Local, r.err = true, errDown })
		if got := r.Renew(r.t.Context()); !got[0].Lasting {
			t.Errorf("got %+v, want a local failure at once", got)
		}
	})
}

func TestRejectedCredentialPausesUntilItChanges(t *testing.T) {
	inRig(t, func(r *rig) {
		r.set(func() { r.err = Rejected.On(errDown) })
		r.after(Interval, StateFailing, true, 1)
		r.checkEverySecond(180)
		r.after(RejectionPause-181*time.Second, StateFailing, true, 0)
		r.after(time.Second, StateFailing, true, 1)

		r.set(func() { r.list[0].Version = "changed without a check" })
		r.after(Interval, StateFailing, true, 1)
		r.set(func() { r.list[0].Version, r.err = "new", nil })
		if got := r.Renew(r.t.Context()); got[0].State != StateOK {
			t.Errorf("got %+v, want a success with the new credential", got)
		}
	})
}

func TestAcceptedCredentialEndsThePause(t *testing.T) {
	inRig(t, func(r *rig) {
		r.Accepted(UpstreamID())
		r.after(0, StateOK, false, 0)

		r.set(func() { r.err = Rejected.On(errDown) })
		r.after(Interval, StateFailing, true, 1)
		r.set(func() { r.err = nil })
		r.Accepted(UpstreamID())
		r.after(0, StateOK, false, 1)
	})
}

func TestRealUseEndsAWarningEarly(t *testing.T) {
	inRig(t, func(r *rig) {
		r.set(func() { r.err = Certain.On(errDown) })
		r.after(Interval, StateFailing, true, 1)

		r.set(func() { r.err = nil })
		r.Accepted(UpstreamID())
		r.after(0, StateFailing, true, 0)
		r.after(freshFor, StateOK, false, 1)
	})
}

func TestOnlyChecksTryADependencyOnDemand(t *testing.T) {
	inRig(t, func(r *rig) {
		r.set(func() { r.list[0].OnDemand, r.list[0].Version = true, "new" })
		r.Changed()
		r.after(time.Hour, StateOK, false, 0)
		r.checkEverySecond(1)
		r.after(time.Hour, StateOK, false, 1)

		r.set(func() { r.list[0].OnDemand = false })
		r.after(Interval, StateOK, false, 1)
	})
}

func TestFailureOnDemandIsFollowedUntilItEnds(t *testing.T) {
	inRig(t, func(r *rig) {
		r.set(func() { r.list[0].OnDemand, r.err = true, errDown })
		r.Changed()
		r.after(time.Hour, StateOK, false, 0)
		r.checkEverySecond(1)
		r.after(Grace, StateFailing, true, 4)

		r.set(func() { r.err = nil })
		r.after(time.Hour, StateOK, false, 1)
	})
}

func TestRealUseCountsAsATry(t *testing.T) {
	inRig(t, func(r *rig) {
		for range 3 {
			r.after(Interval-time.Second, StateOK, false, 0)
			r.Used(r.t.Context(), UpstreamID(), nil)
		}
		abandoned, cancel := context.WithCancel(r.t.Context())
		cancel()
		r.Used(abandoned, UpstreamID(), errDown)
		r.after(0, StateOK, false, 0)
		r.Used(r.t.Context(), UpstreamID(), errDown)
		r.after(0, StateFailing, false, 0)
		r.after(Grace, StateOK, false, 1)
	})
}

func TestHungTryFailsAndHoldsUpNoCheck(t *testing.T) {
	inRig(t, func(r *rig) {
		hang := make(chan struct{})
		r.set(func() { r.hang = hang })
		began := time.Now()
		r.checkEverySecond(40)
		if waited := time.Since(began) - 40*time.Second; waited != patience {
			t.Errorf("the checks waited for %v in all, want %v", waited, patience)
		}
		r.after(0, StateFailing, true, 1)
		close(hang)
		r.after(0, StateOK, false, 0)
	})
}

func TestDeletedDependencyIsForgotten(t *testing.T) {
	inRig(t, func(r *rig) {
		r.set(func() { r.list = nil })
		r.Changed()
		r.after(time.Hour, "", false, 0)
	})
}

// The list depends on files, which may be on a server that hangs.
func TestHungListHoldsUpNoStop(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		hang := make(chan struct{})
		var m Monitor
		m.Run(ctx, Config{List: func() []Dependency {
			stop()
			<-hang
			return []Dependency{{ID: UpstreamID()}}
		}})
		close(hang)
		synctest.Wait()
		if got := m.Results(); len(got) > 0 {
			t.Errorf("got %+v after the stop, want nothing", got)
		}
	})
}
