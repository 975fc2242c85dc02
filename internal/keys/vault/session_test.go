package vault

import (
	"context"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/internal/task/probe"
)

// runFor does what Run does for d, by the fake's clock.
func (f *fake) runFor(t *testing.T, c *Client, d time.Duration) {
	for end := f.time().Add(d); f.time().Before(end); {
		f.add(c.maintainToken(t.Context()))
	}
}

func (f *fake) set(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
}

// Once its token has expired, a client whose login is refused must not try every second.
func TestRefusedLoginBacksOff(t *testing.T) {
	f := newFake(t)
	c := f.client(t, approle(t, "sid-1"))
	mustEcho(t, c)
	c.token.renewable = false // as at its maximum TTL
	if err := os.WriteFile(c.cfg.AppRole.SecretIDFile, []byte("sid-expired"), 0o600); err != nil {
		t.Fatal(err)
	}
	f.runFor(t, c, f.life)
	f.set(func() { f.calls = nil })
	f.runFor(t, c, 10*time.Minute)
	if n := len(f.calls); n > 10 {
		t.Errorf("%d logins in ten minutes", n)
	}
}

// The next start uses the token in the file, so that one must be renewed, even if the previous one still works.
func TestReplacedTokenIsRenewed(t *testing.T) {
	f := newFake(t)
	f.tokens["s.root"], f.tokens["s.other"] = time.Hour, time.Hour
	renewed := false
	f.handle = func(_ http.ResponseWriter, r *http.Request) bool {
		renewed = renewed || strings.HasSuffix(r.URL.Path, "renew-self") && r.Header.Get("X-Vault-Token") == "s.other"
		return false
	}
	c := f.client(t)
	mustEcho(t, c)
	if err := os.WriteFile(c.cfg.TokenFile, []byte("s.other"), 0o600); err != nil {
		t.Fatal(err)
	}
	f.runFor(t, c, 45*time.Minute)
	if !renewed {
		t.Error("the token in the file was not renewed")
	}
}

// A wrong token in the file must not replace one that works.
func TestWrongTokenReplacesNone(t *testing.T) {
	f := newFake(t)
	c := f.client(t)
	mustEcho(t, c)
	if err := os.WriteFile(c.cfg.TokenFile, []byte("s.mistyped"), 0o600); err != nil {
		t.Fatal(err)
	}
	f.runFor(t, c, 2*maxCheckInterval)
	mustEcho(t, c)

	// Nor does a call that a policy denies.
	if token, err := c.login(t.Context(), "s.root"); token != "s.mistyped" || c.token.token != "s.root" {
		t.Errorf("after a denial it tries %q and keeps %q: %v", token, c.token.token, err)
	}

	// The same holds for a token at its maximum TTL, whose file is read for a successor.
	c.token.renewable, c.token.renewAt, c.token.endsAt = false, f.time(), f.time().Add(time.Hour)
	f.runFor(t, c, 2*maxCheckInterval)
	if c.token.token != "s.root" {
		t.Error("the wrong token has replaced one with an hour to live")
	}
}

// A token whose policy forbids the lookup is adopted once the previous token is no longer presumed valid.
func TestSuccessorWithoutLookup(t *testing.T) {
	for name, previous := range map[string]func(end time.Time) session{
		"unknown lifetime": func(end time.Time) session { return session{unknown: true, renewAt: end} },
		"maximum TTL":      func(end time.Time) session { return session{renewAt: end.Add(-time.Hour), endsAt: end} },
		"renewal denied": func(end time.Time) session {
			return session{renewable: true, renewAt: end.Add(-time.Hour), endsAt: end}
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFake(t)
			f.set(func() { clear(f.tokens) }) // the server denies every lookup and renewal
			c := f.client(t)
			c.token = previous(f.time().Add(10 * time.Minute))
			c.token.token = "s.previous"
			f.runFor(t, c, 9*time.Minute)
			if c.token.token != "s.previous" {
				t.Fatal("the previous token was replaced while it was valid")
			}
			f.runFor(t, c, 3*time.Minute)
			if c.token.token != "s.root" {
				t.Error("the token in the file was not adopted")
			}
		})
	}
}

// A policy that denies the renewal for a while must not end renewals for good.
func TestDeniedRenewalIsTriedAgain(t *testing.T) {
	f := newFake(t)
	end, deny := f.time().Add(time.Hour), true
	f.handle = func(w http.ResponseWriter, r *http.Request) bool {
		f.tokens["s.root"] = end.Sub(f.now)
		if deny && !strings.HasSuffix(r.URL.Path, "lookup-self") {
			w.WriteHeader(http.StatusForbidden)
			return true
		}
		return false
	}
	c := f.client(t)
	f.runFor(t, c, 45*time.Minute)
	wantErr(t, echo(c), ErrDenied)
	if c.Ending().IsZero() {
		t.Error("no warning while the renewal is denied")
	}
	f.set(func() { deny = false })
	f.runFor(t, c, 5*time.Minute)
	if f.renewed != 1 || !c.Ending().IsZero() {
		t.Errorf("renewed %d times, and said to end at %v", f.renewed, c.Ending())
	}
}

// An idle member whose secret ID has expired must not make Vault lock the role that all members share.
func TestOnlyRealCallsRepeatARejectedSecretID(t *testing.T) {
	f := newFake(t)
	c := f.client(t, approle(t, "sid-1"))
	mustEcho(t, c)
	c.token.renewable = false // as at its maximum TTL
	f.set(func() {
		f.calls = nil
		f.handle = func(w http.ResponseWriter, _ *http.Request) bool {
			w.WriteHeader(http.StatusBadRequest)
			return true
		}
	})
	for want := 1; want <= 2; want++ {
		f.runFor(t, c, probe.RejectionPause)
		if got := len(f.calls); got != want {
			t.Fatalf("got %d logins in %d hours, want one in each", got, want)
		}
	}
	f.set(func() { f.handle = nil })
	mustEcho(t, c)
	if c.rejected.err != nil {
		t.Errorf("the rejection has outlasted a login: %v", c.rejected.err)
	}
}

// When the token and the secret ID are both revoked, the probes that find this out must not delay the repair.
func TestProbesDoNotDelayALoginAfterARepair(t *testing.T) {
	for name, c := range map[string]struct {
		probes  int
		newFile bool
	}{"a new file": {1, true}, "a repair in Vault": {20, false}} {
		t.Run(name, func(t *testing.T) {
			f := newFake(t)
			client := f.client(t, approle(t, "sid-1"))
			mustEcho(t, client)
			f.set(func() { clear(f.tokens) })
			client.cfg.AppRole.RoleID = "deleted"
			for range c.probes {
				f.add(time.Minute)
				_, err := probe.Once(t.Context(), func(ctx context.Context) error {
					return client.Do(ctx, http.MethodGet, "echo", nil, nil)
				})
				if err == nil {
					t.Fatal("the probe succeeds with revoked credentials")
				}
			}
			if got := strings.Count(strings.Join(f.calls, " "), "/login"); got != 2 {
				t.Errorf("got %d logins, want the first and one that is rejected", got)
			}
			client.cfg.AppRole.RoleID = "r"
			if c.newFile {
				if err := os.Chtimes(client.cfg.AppRole.SecretIDFile, f.time(), f.time()); err != nil {
					t.Fatal(err)
				}
			}
			mustEcho(t, client)
		})
	}
}
