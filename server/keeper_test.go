package server

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/storetest"
)

// TestKeeper: a failed write is reported and retried until it succeeds.
func TestKeeper(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		var tries, written atomic.Int32
		var full atomic.Bool
		k := newKeeper(func() error {
			tries.Add(1)
			if full.Load() {
				return errors.New("no space left on device")
			}
			return nil
		}, slog.New(slog.DiscardHandler))
		done := make(chan error, 1)
		go func() { done <- k.run(ctx, func() { written.Add(1) }) }()
		is := func(wantTries, wantWritten int32, says string) {
			t.Helper()
			synctest.Wait()
			if said := strings.Join(k.troubles(), "\n"); tries.Load() != wantTries || written.Load() != wantWritten ||
				(said == "") != (says == "") || !strings.Contains(said, says) {
				t.Errorf("%d tries, %d written, says %q; want %d, %d, %q",
					tries.Load(), written.Load(), said, wantTries, wantWritten, says)
			}
		}
		time.Sleep(time.Hour)
		is(0, 0, "")
		k.changed()
		is(1, 1, "")
		full.Store(true)
		k.changed()
		is(2, 1, "no space left on device")
		time.Sleep(3*keepAgain + time.Second)
		is(5, 1, "Check the disk of data_dir")
		full.Store(false)
		time.Sleep(keepAgain)
		is(6, 2, "")
		time.Sleep(time.Hour)
		is(6, 2, "")
		k.changed()
		cancel()
		if err := <-done; err != nil || tries.Load() != 7 {
			t.Errorf("%d tries at the end, %v", tries.Load(), err)
		}
	})
}

// TestKeptThoughItCannotSign: a member saves the authorities even if it cannot open their keys. A full disk is reported
// and does not stop issuance.
func TestKeptThoughItCannotSign(t *testing.T) {
	var full atomic.Bool
	w := newWorld(t, func(c *Config) {
		keep := c.Keep
		c.Keep = func() error {
			if full.Load() {
				return errors.New("no space left on device")
			}
			return keep()
		}
	}).start(t)
	says := func() bool {
		return slices.ContainsFunc(w.srv.Degraded(), func(s string) bool {
			return strings.Contains(s, "no space left on device")
		})
	}
	servertest.Eventually(t, "kept", func() bool { return w.kept.Load() > 0 && !says() })
	full.Store(true)
	w.srv.loadAuthorities()
	servertest.Eventually(t, "it is told", says)
	if err := w.srv.Ready(); err != nil {
		t.Error(err)
	}
	full.Store(false)
	before := w.kept.Load()
	next, _, err := ca.NewX509Authority(w.td, time.Hour, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	next.SealedKey = []byte("under a data key that this member has yet to fetch")
	// in one step, so that nothing is kept before the member is unable to sign
	w.state.Install(func(s *storetest.Snapshot) {
		s.Authorities["x509/"+w.x509By(identity.AuthorityActive).ID].State = identity.AuthorityRetiring
		s.PutAuthority(next)
		s.Sequence++
	})
	servertest.Eventually(t, "kept though it cannot sign", func() bool {
		return w.srv.Ready() != nil && w.kept.Load() > before && !says()
	})
}
