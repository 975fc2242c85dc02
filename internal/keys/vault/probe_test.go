package vault

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/internal/task/probe"
)

func probeEcho(t *testing.T, c *Client) error {
	_, err := probe.Once(t.Context(), func(ctx context.Context) error {
		return c.Do(ctx, http.MethodGet, "echo", nil, nil)
	})
	return err
}

// A token that cannot be renewed is otherwise looked up again and again in the second half of its life.
func TestLimitedTokenIsLookedUpOnce(t *testing.T) {
	f := newFake(t)
	f.handle = func(w http.ResponseWriter, _ *http.Request) bool {
		io.WriteString(w, `{"data": {"ttl": 3600, "num_uses": 5}}`)
		return true
	}
	c := f.client(t)
	for range 10 {
		f.runFor(t, c, 5*time.Minute)
		wantErr(t, probeEcho(t, c), probe.NotVerified)
	}
	if len(f.calls) != 1 {
		t.Errorf("the calls are %q, want one lookup", f.calls)
	}
	mustEcho(t, c)
}

func TestOnlyABadCredentialCountsAsRejected(t *testing.T) {
	f := newFake(t)
	f.handle = func(w http.ResponseWriter, r *http.Request) bool {
		denied := r.URL.Path == "/v1/echo"
		if denied {
			w.WriteHeader(http.StatusForbidden)
		}
		return denied
	}
	for _, c := range []*Client{f.client(t), f.client(t, approle(t, "sid-1"))} {
		if err := probeEcho(t, c); !errors.Is(err, ErrDenied) || errors.Is(err, probe.Rejected) {
			t.Errorf("got %v for a missing permission, want a denial that is no rejection", err)
		}
	}

	f.set(func() { clear(f.tokens) })
	wantErr(t, probeEcho(t, f.client(t)), probe.Rejected)
	err := probeEcho(t, f.client(t, approle(t, "sid-expired")))
	if !errors.Is(err, probe.Rejected) || !strings.Contains(err.Error(), "unlock") {
		t.Errorf("got %v for an expired secret ID, want a rejection with advice on unlocking the role", err)
	}
}
