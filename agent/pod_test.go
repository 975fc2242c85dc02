package agent

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// podWorld is a sidecar of a pod whose token a test replaces.
type podWorld struct {
	*cluster
	token atomic.Value
	cfg   Config
}

func newPodWorld(t *testing.T) *podWorld {
	w := &podWorld{cluster: newCluster(t)}
	w.memoryMember("a")
	w.token.Store("token-1")
	w.cfg = w.config()
	w.cfg.Credential, w.cfg.TrustDomain = nil, td
	w.cfg.Pod = func() ([]byte, error) { return []byte(w.token.Load().(string) + "\n"), nil }
	return w
}

// caller is whoever reaches the pod's socket.
func (w *podWorld) caller(context.Context) (*attestor.Workload, error) {
	return &attestor.Workload{
		Key: attestor.VolumeKey("", "/run/x"), Evidence: identity.Evidence{Token: []byte(w.token.Load().(string))},
	}, nil
}

// TestPod runs on a fake clock, because a caller with a cached denial waits only briefly for the member's push.
func TestPod(t *testing.T) { synctest.Test(t, testPod) }

func testPod(t *testing.T) {
	w := newPodWorld(t)
	a := run(t, w.cfg)
	currentErr(t, a.Agent, w.caller, identity.ErrDenied) // and not Unavailable: a member said so
	w.grant("token-1", web())
	s := watchUpdates(t, a.Agent, w.caller) // the very next call must succeed, long before the denial expires
	if u := s.next(); u.SVIDs[0].ID.String() != web().id {
		t.Fatalf("got %+v", u)
	}
	if err := a.Ready(); err != nil {
		t.Error(err)
	}
	if jwts, err := a.FetchJWT(t.Context(), w.caller, []string{"db"}, spiffeid.ID{}); err != nil || len(jwts) != 1 {
		t.Errorf("%v, %v", jwts, err)
	}
	w.locked(func() {
		if w.attested != 0 || !slices.Contains(w.followed, "token-1") {
			t.Errorf("attested %d times, followed by %q", w.attested, w.followed)
		}
	})
	// By push, with the token as it is then.
	eventually(t, "the member knows of it", func() (ok bool) {
		w.locked(func() {
			for _, watched := range w.watched { // the refusal may still be among them
				ok = len(w.watched) == 1 && len(watched.Entries) == 1
			}
		})
		return ok
	})
	w.token.Store("token-2")
	more := web()
	more.id += "/more"
	w.grant("token-2", more)
	w.pushChanged(false)
	if u := s.next(); u.SVIDs[0].ID.String() != more.id {
		t.Fatalf("got %+v", u)
	}
	// A caller with another token is the same pod: the socket says so.
	w.token.Store("token-3")
	if u := current(t, a.Agent, w.caller); u.SVIDs[0].ID.String() != more.id {
		t.Fatalf("got %+v", u)
	}
	w.pushChanged(true)
	s.end(identity.ErrDenied)
}

// TestPodIsBanned: a final refusal ends the pod's identity, but an outage does not.
func TestPodIsBanned(t *testing.T) {
	t.Parallel()
	for name, row := range map[string]struct {
		stream, says error // the end of the stream, and the answer to the next
		ends         bool
	}{
		"banned":              {identity.ErrDenied, identity.ErrDenied, true},
		"banned while away":   {identity.ErrUnavailable, identity.ErrDenied, true},
		"provider is deleted": {identity.ErrDenied, identity.ErrUnauthenticated, true},
		"members are away":    {identity.ErrUnavailable, identity.ErrUnavailable, false},
		"token is rejected":   {identity.ErrUnavailable, identity.ErrUnauthenticated, true},
		"token has expired":   {identity.ErrUnavailable, errExpiredToken, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newPodWorld(t)
				w.grant("token-1", web())
				a := run(t, w.cfg)
				s := watchUpdates(t, a.Agent, w.caller)
				s.next()
				w.locked(func() { w.endErr, w.followErr, w.followed = row.stream, row.says, nil })
				w.push(nil) // ends its stream
				eventually(t, "it comes again", func() (ok bool) {
					w.locked(func() { ok = len(w.followed) > 1 })
					return ok
				})
				if row.ends {
					s.end(identity.ErrDenied)
					return
				}
				time.Sleep(2 * cache.ChangedGrace)
				s.quiet()
				if u := current(t, a.Agent, w.caller); u.SVIDs[0].ID.String() != web().id {
					t.Errorf("got %+v", u)
				}
			})
		})
	}
}

// A provider was replaced, and still accepts the token. The old SVID rests on a registration that has ended.
func TestDismissedSidecarGetsANewSVID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newPodWorld(t)
		w.grant("token-1", web())
		s := watchUpdates(t, run(t, w.cfg).Agent, w.caller)
		old := s.next()
		w.push(nil)
		if slices.Equal(s.next().SVIDs[0].Chain[0], old.SVIDs[0].Chain[0]) {
			t.Error("it got the same SVID")
		}
	})
}

// TestPodShowsItsTokenToMembersOnly: the token goes only to servers that the pin, or later the bundle, verifies.
func TestPodShowsItsTokenToMembersOnly(t *testing.T) {
	w, other := newPodWorld(t), newCluster(t)
	other.member("stranger")
	other.grant("token-1", web())
	cfg := w.cfg
	cfg.Servers, cfg.Dial = other.config().Servers, nil
	a := run(t, cfg)
	currentErr(t, a.Agent, w.caller, identity.ErrUnavailable)
	other.locked(func() {
		if len(other.followed) != 0 || len(other.tokens) != 0 {
			t.Error("a stranger was shown the token")
		}
	})
	b := run(t, w.cfg)
	eventually(t, "it has a bundle", func() bool { return b.bundles.Load() != nil })
	if c := b.podContact(); c.Pin != "" || c.Bundles == nil {
		t.Errorf("the pin, which cannot be revoked, still counts: %+v", c)
	}
	b.recontact.Store(true)
	if c := b.podContact(); c.Pin == "" {
		t.Error("a cluster that was made anew could never be known")
	}
}

func TestPodRefusesConfigurations(t *testing.T) {
	w := newPodWorld(t)
	for name, spoil := range map[string]func(*Config){
		"another credential": func(c *Config) { c.Credential = KubeToken("x", nil) },
		"a state folder":     func(c *Config) { c.StateDir = t.TempDir() },
		"no trust domain":    func(c *Config) { c.TrustDomain = spiffeid.TrustDomain{} },
	} {
		cfg := w.cfg
		spoil(&cfg)
		if _, err := New(cfg); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%s: %v", name, err)
		}
	}
	cfg := w.cfg
	for _, read := range []func() ([]byte, error){
		func() ([]byte, error) { return nil, errors.New("no such file") },
		func() ([]byte, error) { return []byte(" "), nil },
		func() ([]byte, error) { return make([]byte, identity.MaxTokenBytes+1), nil },
	} {
		cfg.Pod = read
		if _, err := must(New(cfg)).podToken(); !errors.Is(err, identity.ErrUnavailable) {
			t.Errorf("%v", err)
		}
	}
}
