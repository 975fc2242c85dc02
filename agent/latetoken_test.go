package agent

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
)

// podJWT looks like the token of a pod.
func podJWT(from, until time.Time) string {
	claims := fmt.Sprintf(`{"nbf":%d,"exp":%d,"kubernetes.io":{"pod":{"name":"web-0","uid":"u"}}}`,
		from.Unix(), until.Unix())
	return "e30." + base64.RawURLEncoding.EncodeToString([]byte(claims)) + ".c2ln"
}

// judge refuses a pod's token by the member's clock as a real one does.
func (m *member) judge(token string) error {
	var failure error
	m.set(func() { failure = m.tokenErrs[token] })
	if failure != nil {
		m.set(func() { m.judges++ })
		return api.ToStatus(failure)
	}

	var now time.Time
	var late bool
	if m.set(func() { now, late = time.Now().Add(m.clock), m.allLate }); late {
		return errLate()
	}
	c, err := attestor.ReadClaims([]byte(token))
	if err != nil {
		return nil
	}
	m.set(func() { m.judges++ })
	if mayBeInTime([]byte(token), now) {
		return nil
	}
	return api.ToStatus(fmt.Errorf("%w: %w: it expired at %v",
		identity.ErrUnauthenticated, identity.ErrWrongTime, c.ExpiresAt))
}

func errLate() error {
	return api.ToStatus(fmt.Errorf("%w: %w: it has expired", identity.ErrUnauthenticated, identity.ErrWrongTime))
}

// logged is a log that a test reads.
type logged struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logged) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *logged) count(words string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return strings.Count(l.text.String(), words)
}

// kubePod is a pod whose token a test replaces.
type kubePod struct{ token atomic.Value }

func (p *kubePod) set(c *cluster, from, until time.Duration) {
	token := podJWT(time.Now().Add(from), time.Now().Add(until))
	c.grant(token, web())
	p.token.Store(token)
}

func (p *kubePod) attest(context.Context) (*attestor.Workload, error) {
	return &attestor.Workload{Key: "a pod", Evidence: identity.Evidence{Token: []byte(p.token.Load().(string))}}, nil
}

// TestTokenExpires: with the kubelet away a pod keeps its SVID until that ends, and has a new one as soon as it has a
// new token.
func TestTokenExpires(t *testing.T) {
	t.Parallel()
	for name, sidecar := range map[string]bool{"node's agent": false, "sidecar": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				m := c.memoryMember("a")
				var p kubePod
				p.set(c, -time.Minute, 10*time.Minute)
				cfg := c.config()
				var log logged
				cfg.Log = slog.New(slog.NewTextHandler(&log, nil))
				if sidecar {
					cfg.Credential, cfg.TrustDomain = nil, td
					cfg.Pod = func() ([]byte, error) { return []byte("of the stream"), nil }
				}
				a := run(t, cfg)
				w := watchUpdates(t, a.Agent, p.attest)
				first := <-w.got
				time.Sleep(40 * time.Minute) // it was to be renewed at 30
				w.quiet()
				jwtErr := func() error {
					_, err := a.FetchJWT(t.Context(), p.attest, []string{"db"}, spiffeid.ID{})
					return err
				}
				if err := jwtErr(); !errors.Is(err, identity.ErrUnavailable) || errors.Is(err, identity.ErrDenied) {
					t.Errorf("a JWT-SVID: %v", err)
				}
				if u := current(t, a.Agent, p.attest); u != first {
					t.Error("another caller of the pod is not served what is live")
				}
				if s := a.Status(); s.LateTokens != 1 || s.Denied != 0 || a.Ready() != nil ||
					!strings.Contains(strings.Join(a.Notes(), " "), "kubelet") {
					t.Errorf("it does not say so: %+v, %q", s, a.Notes())
				}
				if n := log.count("token has expired or is not valid yet"); n != 1 {
					t.Errorf("said %d times in the log", n)
				}
				if m.judges > 60 {
					t.Errorf("the member was shown it %d times", m.judges)
				}
				p.set(c, 0, time.Hour)
				began := time.Now()
				if u := <-w.got; u.SVIDs[0].NotAfter == first.SVIDs[0].NotAfter ||
					time.Since(began) > 2*cache.ReadTokenEvery {
					t.Errorf("a new token was taken up after %v", time.Since(began))
				}
				if s := a.Status(); s.LateTokens != 0 || len(a.Notes()) != 0 || jwtErr() != nil {
					t.Errorf("afterwards %+v, %q, %v", s, a.Notes(), jwtErr())
				}
			})
		})
	}
}

// TestTokenExpiresForGood: an SVID that cannot be renewed lasts until it expires. A pod without one is refused.
func TestTokenExpiresForGood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		var p kubePod
		p.set(c, -time.Minute, 10*time.Minute)
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, p.attest)
		u := <-w.got
		if err := <-w.done; !errors.Is(err, identity.ErrUnavailable) ||
			time.Until(u.SVIDs[0].NotAfter).Abs() > time.Second {
			t.Errorf("ended %v before its end: %v", time.Until(u.SVIDs[0].NotAfter), err)
		} else {
			w.done <- err
		}
		if err := currentErr(t, a.Agent, p.attest,
			identity.ErrDenied); !strings.Contains(err.Error(), "it expired at") {
			t.Errorf("%v", err)
		} else if errors.Is(err, errcode.ErrDecided) {
			t.Errorf("got %v, want a denial that is not marked as a decision", err)
		}
	})
}

// TestDefiniteRefusals: any other fault of a token ends its identity.
func TestDefiniteRefusals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.memoryMember("a")
		var p kubePod
		p.set(c, -time.Minute, 10*time.Hour)
		a := run(t, c.config())
		w := watchUpdates(t, a.Agent, p.attest)
		<-w.got
		c.grant(p.token.Load().(string)) // nothing
		err := <-w.done
		w.done <- err
		if !errors.Is(err, identity.ErrDenied) || !errors.Is(err, errcode.ErrDecided) {
			t.Errorf("ended with %v", err)
		}
	})
}

// TestMemberWithAFastClock: another member is asked, and used from then on; by old SVIDs and by pods that have none.
func TestMemberWithAFastClock(t *testing.T) {
	for name, sidecar := range map[string]bool{"node's agent": false, "sidecar": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				fast, good := c.memoryMember("fast"), c.memoryMember("good")
				fast.set(func() { fast.clock = 2 * time.Hour })
				var p kubePod
				p.set(c, -time.Minute, time.Hour)
				cfg := c.config()
				if sidecar {
					cfg.Credential, cfg.TrustDomain = nil, td
					cfg.Pod = func() ([]byte, error) { return []byte("of the stream"), nil }
				}
				a := must(New(cfg))
				a.link.Demote(good.addr) // so that it begins with the other
				time.Sleep(time.Second)
				start(t, a)
				if _, err := a.FetchJWT(t.Context(), p.attest, []string{"db"}, spiffeid.ID{}); err != nil {
					t.Fatal(err)
				}
				current(t, a, p.attest)
				time.Sleep(5 * time.Second)
				if now := a.Status().Member; now != good.addr || fast.judges == 0 {
					t.Errorf("connected to %q; the other was shown %d tokens", now, fast.judges)
				}
			})
		})
	}
}

// TestProvidersTokenAtAFastClock: the agent cannot read the times of a provider's token, and asks another member.
func TestProvidersTokenAtAFastClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newPodWorld(t)
		fast, good := w.members[0], w.memoryMember("good")
		fast.set(func() { fast.allLate = true })
		w.grant("token-1", web())
		a := run(t, w.cfg)
		current(t, a.Agent, w.caller)
		time.Sleep(5 * time.Second)
		if now := a.Status().Member; now != good.addr {
			t.Errorf("the sidecar is connected to %q", now)
		}
	})
}

func TestDirectAtAFastClock(t *testing.T) {
	c := newCluster(t)
	members := []*member{c.member("a"), c.member("b")}
	c.grant("job", web())
	for _, late := range [][2]bool{{true, false}, {false, true}, {true, true}} {
		for i, m := range members {
			m.set(func() { m.allLate = late[i] })
		}
		var want error
		if late[0] && late[1] {
			want = identity.ErrUnauthenticated
		}
		_, x509Err := Direct(t.Context(), c.direct("job"))
		_, jwtErr := DirectJWT(t.Context(), c.direct("job"), []string{"db"}, spiffeid.ID{})
		for _, err := range []error{x509Err, jwtErr} {
			if !errors.Is(err, want) || errors.Is(err, identity.ErrUnavailable) {
				t.Errorf("members that refuse %v: %v", late, err)
			}
		}
	}
}

// TestNodeWithASlowClock: if only the node considers a token valid, the agent does not keep switching members.
func TestNodeWithASlowClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		members := []*member{c.memoryMember("a"), c.memoryMember("b"), c.memoryMember("c"), c.memoryMember("d")}
		for _, m := range members {
			m.set(func() { m.clock = 2 * time.Hour })
		}
		var p kubePod
		p.set(c, -time.Minute, time.Hour)
		a := run(t, c.config())
		for range 10 {
			currentErr(t, a.Agent, p.attest, identity.ErrDenied)
		}
		shown := 0
		for _, m := range members {
			shown += m.judges
		}
		if shown > 10+link.CallTries-1 {
			t.Errorf("shown %d times", shown)
		}
	})
}
