package server

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"
)

func TestStreamsWaitForAStartingMember(t *testing.T) {
	for name, c := range map[string]struct{ readyAt, stopAt, want time.Duration }{
		"ready at once":     {0, time.Hour, 0},
		"after an election": {time.Second, time.Hour, time.Second},
		"without a leader":  {time.Hour, time.Hour, startHold},
		"stopped meanwhile": {time.Hour, time.Second, time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			began, started := time.Now(), make(chan struct{})
			ctx, cancel := context.WithTimeout(t.Context(), c.stopAt)
			defer cancel()
			ready := func() error {
				if time.Since(began) < c.readyAt {
					return errors.New("no leader")
				}
				return nil
			}
			go endStart(ctx, ready, started)
			<-started
			if got := time.Since(began); got != c.want {
				t.Errorf("%s: the streams waited %v, want %v", name, got, c.want)
			}
		})
	}
}
