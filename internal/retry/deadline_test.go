package retry

import (
	"context"
	"testing"
	"testing/synctest"
	"time"
)

func TestLazyDeadlineEndsLikeATimeout(t *testing.T) {
	type key struct{}
	for what, c := range map[string]struct {
		end  func(ctx *LazyDeadline, cancelParent func())
		want error
	}{
		"not yet":  {func(*LazyDeadline, func()) { time.Sleep(time.Minute - 1) }, nil},
		"too late": {func(*LazyDeadline, func()) { time.Sleep(time.Minute) }, context.DeadlineExceeded},
		"stopped":  {func(ctx *LazyDeadline, _ func()) { ctx.Stop() }, context.Canceled},
		"parent":   {func(_ *LazyDeadline, cancel func()) { cancel() }, context.Canceled},
	} {
		for _, waitsBefore := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				parent, cancel := context.WithCancel(context.WithValue(t.Context(), key{}, 7))
				defer cancel()
				ctx, due := WithLazyTimeout(parent, time.Minute), time.Now().Add(time.Minute)
				defer ctx.Stop()
				if ctx.Value(key{}) != 7 || ctx.timed != nil {
					t.Errorf("%s: the value is lost, or has cost a timer", what)
				}
				var waiter context.Context = ctx
				if waitsBefore {
					child, cancel := context.WithCancel(ctx)
					defer cancel()
					waiter = child
				}
				c.end(ctx, cancel)
				synctest.Wait()
				at, _ := waiter.Deadline()
				if waiter.Err() != c.want || context.Cause(waiter) != c.want || !at.Equal(due) {
					t.Errorf("%s, a child: %t: %v, %v after it is due", what, waitsBefore, waiter.Err(), at.Sub(due))
				}
			})
		}
	}
}
