package lookup

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/internal/lapse"
)

func TestNobodyWaitsForALapsedJoin(t *testing.T) {
	const patience = time.Minute
	for problem, want := range map[string]time.Duration{
		"the member does not answer: " + lapse.Err.Error(): lapseWait, "the member is not ready": patience,
	} {
		synctest.Test(t, func(t *testing.T) {
			agent, proxy := newCache(10), newCache(10)
			connect(t, proxy, agent)
			agent.SetProblem(problem)
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			began := time.Now()
			_, err := proxy.Get(ctx, key(1), nil)
			if err == nil || !strings.Contains(err.Error(), problem) || time.Since(began) != want {
				t.Errorf("got %v after %v, want %q after %v", err, time.Since(began), problem, want)
			}
		})
	}
}
