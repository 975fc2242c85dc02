package lookup

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/internal/testing/oldtext"
)

func TestNobodyWaitsForALapsedJoin(t *testing.T) {
	const patience = time.Minute
	for problem, want := range map[error]time.Duration{
		errcode.Received(errcode.Of(errcode.ErrJoinLapsed), "other words"): lapseWait,
		errors.New("an old member says: " + oldtext.JoinLapsed.Words):      lapseWait,
		errors.New("the member is not ready"):                              patience,
	} {
		synctest.Test(t, func(t *testing.T) {
			agent, proxy := newCache(10), newCache(10)
			connect(t, proxy, agent)
			agent.SetCause(problem)
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			began := time.Now()
			_, err := proxy.Get(ctx, key(1), nil)
			if err == nil || !strings.Contains(err.Error(), problem.Error()) || time.Since(began) != want {
				t.Errorf("got %v after %v, want %q after %v", err, time.Since(began), problem, want)
			}
			if _, err := proxy.Get(ctx, key(1), nil); err == nil || time.Since(began) != want {
				t.Errorf("the second call got %v after %v, want an error at once", err, time.Since(began)-want)
			}
		})
	}
}
