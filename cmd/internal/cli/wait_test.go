package cli

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/identity"
)

func TestWait(t *testing.T) {
	down, sick := identity.ErrUnavailable, errors.New("ca-2 lags")
	for name, c := range map[string]struct {
		limit   time.Duration
		answers []error // after these, the peer hangs
		want    error
	}{
		"no wait":          {0, []error{down, nil}, down},
		"recovery":         {time.Minute, []error{down, sick, nil}, nil},
		"denial":           {time.Minute, []error{identity.ErrDenied, nil}, identity.ErrDenied},
		"negative limit":   {-time.Second, []error{nil}, identity.ErrInvalid},
		"hang after reply": {time.Minute, []error{down, sick}, sick},
		"hang":             {time.Minute, nil, context.DeadlineExceeded},
	} {
		synctest.Test(t, func(t *testing.T) {
			err := Wait(t.Context(), new(strings.Builder), c.limit, func(ctx context.Context) (answer error) {
				if len(c.answers) == 0 {
					<-ctx.Done()
					return ctx.Err()
				}
				answer, c.answers = c.answers[0], c.answers[1:]
				return answer
			})
			if !errors.Is(err, c.want) {
				t.Errorf("%s: got %v, want %v", name, err, c.want)
			}
		})
	}
}

func TestWaitShowsItsReason(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var progress strings.Builder
		err := Wait(t.Context(), &progress, 12*time.Second, func(context.Context) error { return errors.New("lags") })
		if err == nil || strings.Count(progress.String(), "lags") != 2 {
			t.Errorf("got %v and %q, want an error and two lines with the reason", err, &progress)
		}
	})
}
