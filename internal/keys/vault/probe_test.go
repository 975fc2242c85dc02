package vault

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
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
	var uses int
	f.handle = func(w http.ResponseWriter, r *http.Request) bool {
		uses += len(r.Header.Values("X-Vault-Token"))
		io.WriteString(w, `{"data": {"ttl": 3600, "num_uses": 5}}`)
		return true
	}
	c := f.client(t)
	for range 10 {
		f.runFor(t, c, 5*time.Minute)
		wantErr(t, probeEcho(t, c), probe.NotVerified)
	}
	if uses != 1 {
		t.Errorf("%d of the calls %q used the token, want one lookup", uses, f.calls)
	}
	mustEcho(t, c)
}

func TestLimitedTokenDoesNotHideASealedVault(t *testing.T) {
	f, status := newFake(t), http.StatusOK
	f.handle = func(w http.ResponseWriter, _ *http.Request) bool {
		w.WriteHeader(status)
		io.WriteString(w, `{"data": {"num_uses": 5}}`)
		return true
	}
	c := f.client(t)
	mustEcho(t, c)

	f.set(func() { status = http.StatusForbidden }) // as from a proxy that wants a token for every path
	wantErr(t, probeEcho(t, c), probe.NotVerified)

	f.set(func() { status = http.StatusServiceUnavailable })
	if err := probeEcho(t, c); !errors.Is(err, ErrUnavailable) || errors.Is(err, probe.NotVerified) {
		t.Errorf("got %v from a sealed Vault, want a failure", err)
	}
}

func TestProbeFindsAMissingCredentialFile(t *testing.T) {
	f := newFake(t)
	byToken, byRole := f.client(t), f.client(t, approle(t, "sid-1"))
	for file, c := range map[string]*Client{byToken.cfg.TokenFile: byToken, byRole.cfg.AppRole.SecretIDFile: byRole} {
		if err := probeEcho(t, c); err != nil {
			t.Fatalf("got %v while the file exists, want a success", err)
		}
		if err := os.Remove(file); err != nil {
			t.Fatal(err)
		}

		for _, err := range []error{probeEcho(t, c), c.MayUpdate(t.Context(), "pki", "sign")} {
			if err == nil || !strings.Contains(err.Error(), file) {
				t.Errorf("got %v, want an error that names %s", err, file)
			}
		}
		mustEcho(t, c)
	}
}

func TestOnlyABadCredentialWarnsAtOnce(t *testing.T) {
	f := newFake(t)
	f.handle = func(w http.ResponseWriter, r *http.Request) bool {
		denied := r.URL.Path == "/v1/echo"
		if denied {
			w.WriteHeader(http.StatusForbidden)
		}
		return denied
	}
	for _, c := range []*Client{f.client(t), f.client(t, approle(t, "sid-1"))} {
		if err := probeEcho(t, c); !errors.Is(err, ErrDenied) || errors.Is(err, probe.Certain) {
			t.Errorf("got %v for a missing permission, want a denial that is no rejection", err)
		}
	}

	f.set(func() { clear(f.tokens) })
	wantErr(t, probeEcho(t, f.client(t)), probe.Certain)
	err := probeEcho(t, f.client(t, approle(t, "sid-expired")))
	if !errors.Is(err, probe.Certain) || !strings.Contains(err.Error(), "unlock") {
		t.Errorf("got %v for an expired secret ID, want a rejection with advice on unlocking the role", err)
	}
}

// Vault denies a pod's login whenever the API server cannot review its token.
func TestProbeRepeatsADeniedKubernetesLogin(t *testing.T) {
	f := newFake(t)
	c := f.client(t, func(c *Config) {
		c.TokenFile, c.Kubernetes = "", &Kubernetes{Role: "cs", TokenPath: write(t, "jwt", "jwt-1", 0o644)}
	})
	mustEcho(t, c)

	f.set(func() { clear(f.tokens); f.handle = denyAll })
	if err := probeEcho(t, c); err == nil || errors.Is(err, probe.Rejected) || errors.Is(err, probe.Certain) {
		t.Errorf("got %v during the outage, want a failure that neither pauses the probe nor warns at once", err)
	}

	f.set(func() { f.handle = nil })
	if err := probeEcho(t, c); err != nil {
		t.Errorf("the probe still fails after the outage: %v", err)
	}
}

func TestRealWorkEndsThePauseOfASecretID(t *testing.T) {
	for name, work := range map[string]func(*Client){
		"this client":    func(c *Client) { mustEcho(t, c) },
		"another client": func(c *Client) { c.ResumeLogins(t.Context()) },
	} {
		f := newFake(t)
		c := f.client(t, approle(t, "sid-1"))
		f.set(func() { f.handle = denyAll })
		for range 5 {
			wantErr(t, probeEcho(t, c), ErrDenied)
			f.add(time.Minute)
		}
		if len(f.calls) != 1 {
			t.Errorf("the probes sent %v, want one login", f.calls)
		}

		f.set(func() { f.handle = nil })
		work(c)
		if err := probeEcho(t, c); err != nil {
			t.Errorf("the probe still fails after a login of %s: %v", name, err)
		}
	}
}

func denyAll(w http.ResponseWriter, _ *http.Request) bool {
	w.WriteHeader(http.StatusForbidden)
	return true
}
