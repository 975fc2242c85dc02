package console

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

const (
	// LinkLife is how long the link may wait for its one use.
	LinkLife = 5 * time.Minute
	// idleLife ends a session that has no request and no visible tab, and maxLife ends any session.
	idleLife = 30 * time.Minute
	maxLife  = 12 * time.Hour

	enterPath  = "/enter/"
	cookieName = "countersign-console"
)

// A session takes two secrets, a path prefix and a cookie. Browsers share cookies among all ports of a host, so a
// cookie alone would reach every other local user's server. This one is sent only below the prefix, which those servers
// do not know. The prefix alone, as seen in a screenshot or the browser's history, is refused.
type session struct {
	link, prefix, cookie string
	made                 time.Time

	mu      sync.Mutex
	entered bool
	active  time.Time
}

func newSession() *session {
	now := wallClock()
	return &session{link: rand.Text(), prefix: rand.Text(), cookie: rand.Text(), made: now, active: now}
}

// wallClock leaves out the monotonic reading, which stands still while a laptop sleeps.
func wallClock() time.Time { return time.Now().Round(0) }

func same(a, b string) bool { return subtle.ConstantTimeCompare([]byte(a), []byte(b)) == 1 }

// enter uses up the link and returns the cookie, or says why not.
func (s *session) enter(link string) (*http.Cookie, *failure) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case !same(link, s.link):
		return nil, &failure{Title: "This link is not valid", Todo: newLink,
			Detail: "It is incomplete, or belongs to an earlier console."}
	case s.entered:
		return nil, &failure{Title: "This link has been used", Todo: newLink,
			Detail: "The link works only once. To get a second tab, open any link from the first tab. If you did " +
				"not use the link yourself, stop the console now."}
	case wallClock().Sub(s.made) >= LinkLife:
		return nil, &failure{Title: "This link has expired", Todo: newLink,
			Detail: "It was valid for " + roughDuration(LinkLife) + "."}
	}
	s.entered, s.active = true, wallClock()
	return &http.Cookie{
		Name: cookieName, Value: s.cookie, Path: "/" + s.prefix + "/",
		HttpOnly: true, SameSite: http.SameSiteStrictMode,
	}, nil
}

const newLink = "For a new link, run “countersign console” again."

// admits reports whether a request has both secrets. Another local server can add cookies of the same name.
func (s *session) admits(prefix string, r *http.Request) bool {
	return same(prefix, s.prefix) &&
		slices.ContainsFunc(r.CookiesNamed(cookieName), func(c *http.Cookie) bool { return same(c.Value, s.cookie) }) &&
		s.touch()
}

// touch notes activity, and reports whether the session is still valid.
func (s *session) touch() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.entered || s.left() <= 0 {
		return false
	}
	s.active = wallClock()
	return true
}

// left needs mu.
func (s *session) left() time.Duration {
	return min(time.Until(s.active.Add(idleLife)), time.Until(s.made.Add(maxLife)))
}

// wait returns when the session has ended. An unused console stays for as long, to say that its link has expired.
func (s *session) wait(ctx context.Context) error {
	for {
		s.mu.Lock()
		left := s.left()
		s.mu.Unlock()
		if left <= 0 {
			return fmt.Errorf("%w. A console session expires after %s without use, or %s after it starts",
				ErrSessionEnded, roughDuration(idleLife), roughDuration(maxLife))
		}
		if !retry.Sleep(ctx, left) {
			return ctx.Err()
		}
	}
}
