package vault

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"
)

const (
	// Run looks at the token at least this often, since a suspended machine stops timers, and at the most this often.
	maxLook = time.Minute
	minLook = time.Second
	// defaultLife is what a token is taken to last whose life the server does not tell: then it is read anew.
	defaultLife = time.Hour
	// mostReread is how far apart a file is read whose token is not renewed any longer: somebody may write another.
	mostReread = 10 * time.Minute
	// A denied call is a reason to log in anew, for the token may be gone. Where that does not help, as with a policy that says no, the
	// next such login is this long after: each makes a token that the server keeps.
	anewFirst, anewMost = time.Minute, 15 * time.Minute
	// giveBack is how long the server may take to revoke a token. What it does not revoke ends by itself.
	giveBack = 2 * time.Second
)

// session is a token and how long it lasts.
type session struct {
	token     string
	own       bool // made by a login of this client, for nobody else
	renewable bool
	capped    bool          // it has reached its maximum TTL, though a lookup still calls it renewable
	denied    bool          // the server denied the last renewal
	unknown   bool          // the server denied the lookup
	renewAt   time.Time     // at half its life; zero: never
	endsAt    time.Time     // zero: never
	life      time.Duration // the longest that it is known to have had left
}

// ending reports whether the token is from a file, and will expire because the server does not renew it.
func (s *session) ending() bool { return !s.own && (!s.renewable || s.denied) && !s.endsAt.IsZero() }

// auth is what a login answers.
type auth struct {
	ClientToken   string `json:"client_token"`
	LeaseDuration int64  `json:"lease_duration"` // seconds
	Renewable     bool   `json:"renewable"`
}

// login returns a live token. stale is one that the server did not know any longer, or empty.
func (c *Client) login(ctx context.Context, stale string) (string, error) {
	select {
	case c.turn <- struct{}{}:
		defer c.done()
	case <-ctx.Done():
		return "", fmt.Errorf("%w: waiting to log in: %v", ErrUnavailable, ctx.Err())
	}
	now := c.cfg.Now()
	s := &c.token
	if s.own && s.token == stale {
		if now.Before(c.anewAt) {
			return stale, nil
		}
		c.anewAt = now.Add(min(anewFirst<<min(c.fruitless, 10), anewMost)) // unless it helps
		c.fruitless++
	}
	if s.token != "" && s.token != stale && (s.endsAt.IsZero() || now.Before(s.endsAt)) {
		if !s.renewAt.IsZero() && !now.Before(s.renewAt) {
			c.renew(ctx, now)
		}
		if c.token.token != "" {
			return c.token.token, nil
		}
	}
	fresh, err := c.enter(ctx, now)
	if err != nil {
		return "", fmt.Errorf("%w: %w", ErrLogin, err)
	}
	c.replace(ctx, fresh)
	return fresh.token, nil
}

// done ends the turn.
func (c *Client) done() {
	s := c.token
	c.last.Store(&s)
	<-c.turn
}

// helped notes that a call was denied for want of a live token, and no longer is.
func (c *Client) helped(ctx context.Context) {
	select {
	case c.turn <- struct{}{}:
		c.fruitless, c.anewAt = 0, time.Time{}
		c.done()
	case <-ctx.Done(): // so the next login waits for a minute
	}
}

// replace takes another session, and gives the old one's token back if it was made for this client. The caller holds turn.
func (c *Client) replace(ctx context.Context, fresh session) {
	old := c.token
	if fresh.token == old.token {
		fresh.life = max(fresh.life, old.life)
		if !fresh.endsAt.After(old.endsAt.Add(time.Second)) { // nobody else has renewed it
			fresh.capped, fresh.denied = old.capped, old.denied
		}
		fresh.renewable = fresh.renewable && !fresh.capped
		if fresh.denied {
			fresh.renewAt = old.renewAt
		}
		if fresh.endsAt.IsZero() && !old.endsAt.IsZero() { // the server tells nothing of it any longer: it has ended, and another may be written
			fresh.endsAt, fresh.renewAt = old.endsAt, c.cfg.Now().Add(maxLook)
		}
	}
	c.token = fresh
	if old.own && old.token != fresh.token {
		ctx, cancel := context.WithTimeout(ctx, giveBack)
		defer cancel()
		_ = c.call(ctx, http.MethodPost, "auth/token/revoke-self", old.token, map[string]string{}, &answer{})
	}
}

// Close gives the token back that a login has made. It must be the last call.
func (c *Client) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), giveBack)
	defer cancel()
	select {
	case c.turn <- struct{}{}:
		c.replace(ctx, session{})
		c.done()
	case <-ctx.Done():
	}
	c.http.CloseIdleConnections()
	return nil
}

// Ending is when the token in TokenFile ends, or has ended, if the server does not renew it any longer and at the most a third of its life is left:
// somebody must write another into the file. Zero: nobody needs to.
func (c *Client) Ending() time.Time {
	s := c.last.Load()
	if s == nil || !s.ending() || s.endsAt.Sub(c.cfg.Now()) > s.life/3 {
		return time.Time{}
	}
	return s.endsAt
}

// renew renews the token; where that fails, the token serves on, while it lasts, and the next call tries again. One
// from a login is given up if the server denies it. The caller holds turn.
func (c *Client) renew(ctx context.Context, now time.Time) {
	if !c.token.renewable {
		// It cannot be renewed, so log in anew, while the old one still lasts.
		switch fresh, err := c.enter(ctx, now); {
		case err != nil:
			c.postpone(now)
		case fresh.unknown && fresh.token != c.token.token && now.Before(c.token.endsAt):
			c.reread(now) // a token that the server does not know replaces none that still works
		default:
			c.replace(ctx, fresh)
			c.reread(now)
		}
		return
	}
	var a answer
	err := c.call(ctx, http.MethodPost, "auth/token/renew-self", c.token.token, map[string]string{}, &a)
	old := c.token
	switch {
	case errors.Is(err, ErrDenied) && old.own:
		c.replace(ctx, session{})
	case errors.Is(err, ErrDenied): // it may serve for all else, and the policy may be mended
		c.token.denied = true
		c.reread(now)
	case err != nil || a.Auth == nil:
		c.postpone(now)
	default:
		// A token at the end of its greatest life is renewed to ever shorter ones: then log in anew.
		a.Auth.ClientToken = old.token
		c.token = newSession(now, *a.Auth)
		c.token.own, c.token.life = old.own, max(c.token.life, old.life)
		if !old.endsAt.IsZero() && !c.token.endsAt.IsZero() && !c.token.endsAt.After(old.endsAt.Add(time.Second)) {
			c.token.renewable, c.token.capped = false, true
			c.reread(now)
		}
	}
}

// reread schedules the next try soon for a token from a file that the server does not renew.
func (c *Client) reread(now time.Time) {
	if s := &c.token; s.ending() {
		s.renewAt = now.Add(min(max(s.endsAt.Sub(now)/10, maxLook), mostReread))
	}
}

// postpone puts the next renewal at a quarter of what is left. Once nothing is left, there is no hurry.
func (c *Client) postpone(now time.Time) {
	c.token.renewAt = now.Add(maxLook)
	if left := c.token.endsAt.Sub(now); left > 0 {
		c.token.renewAt = now.Add(max(left/4, minLook))
	}
}

// newSession reckons from before the call, so that it is never later than the server.
func newSession(now time.Time, a auth) session {
	s := session{token: a.ClientToken, renewable: a.Renewable}
	if a.LeaseDuration > 0 {
		life := time.Duration(min(a.LeaseDuration, 1<<31)) * time.Second
		s.renewAt, s.endsAt, s.life = now.Add(life/2), now.Add(life), life
	}
	return s
}

// enter logs in.
func (c *Client) enter(ctx context.Context, now time.Time) (session, error) {
	switch cfg := c.cfg; {
	case cfg.AppRole != nil:
		secret, err := readSecret(cfg.AppRole.SecretIDFile, true)
		if err != nil {
			return session{}, fmt.Errorf("reading the secret ID: %w", err)
		}
		return c.exchange(ctx, now, mount(cfg.AppRole.Mount, "approle"), map[string]string{"role_id": cfg.AppRole.RoleID, "secret_id": secret})
	case cfg.Kubernetes != nil:
		jwt, err := readSecret(cfg.Kubernetes.TokenPath, false)
		if err != nil {
			return session{}, fmt.Errorf("reading the service account's token: %w", err)
		}
		return c.exchange(ctx, now, mount(cfg.Kubernetes.Mount, "kubernetes"), map[string]string{"role": cfg.Kubernetes.Role, "jwt": jwt})
	}
	token, err := readSecret(c.cfg.TokenFile, true)
	if err != nil {
		return session{}, fmt.Errorf("reading the token: %w", err)
	}
	var look struct {
		TTL       int64 `json:"ttl"`          // seconds left; 0: for ever
		Created   int64 `json:"creation_ttl"` // seconds that it had at first
		Renewable bool  `json:"renewable"`
	}
	switch err := c.call(ctx, http.MethodGet, "auth/token/lookup-self", token, nil, &answer{Data: &look}); {
	case errors.Is(err, ErrDenied):
		// A bad token, or a policy that does not let it look at itself; what is asked for next tells. Read it anew in time.
		return session{token: token, unknown: true, renewAt: now.Add(defaultLife)}, nil
	case err != nil:
		return session{}, fmt.Errorf("looking the token up: %w", err)
	}
	s := newSession(now, auth{ClientToken: token, LeaseDuration: look.TTL, Renewable: look.Renewable})
	if life := time.Duration(min(look.Created, 1<<31)) * time.Second; s.life > 0 && life > s.life {
		s.life = life
		if half := s.endsAt.Add(-life / 2); half.Before(s.renewAt) { // it is at half of its life since before this client knew it
			s.renewAt = half
		}
	}
	return s, nil
}

func mount(m, def string) string {
	if m == "" {
		return def
	}
	return m
}

func (c *Client) exchange(ctx context.Context, now time.Time, mount string, in map[string]string) (session, error) {
	var a answer
	if err := c.call(ctx, http.MethodPost, "auth/"+mount+"/login", "", in, &a); err != nil {
		// A wrong secret ID is a bad request to the server.
		return session{}, fmt.Errorf("at auth/%s/login: %w", mount, err)
	}
	if a.Auth == nil || a.Auth.ClientToken == "" {
		return session{}, fmt.Errorf("%w: at auth/%s/login: the answer has no token", ErrInvalid, mount)
	}
	s := newSession(now, *a.Auth)
	s.own = true
	return s, nil
}

// Run keeps the token alive between calls that are far apart. It returns nil when ctx ends. Without it the token is
// renewed by calls alone.
func (c *Client) Run(ctx context.Context) error {
	for {
		timer := time.NewTimer(c.look(ctx))
		select {
		case <-ctx.Done():
			timer.Stop()
			return nil
		case <-timer.C:
		}
	}
}

// followFile takes up a new token in TokenFile: the next start uses that one, so that one must be renewed. A token that
// the server does not know replaces none. The caller holds turn.
func (c *Client) followFile(ctx context.Context, now time.Time) {
	if token, err := readSecret(c.cfg.TokenFile, true); err != nil || token == c.token.token {
		return
	}
	if fresh, err := c.enter(ctx, now); err == nil && (!fresh.unknown || c.token.token == "") {
		c.replace(ctx, fresh)
	}
}

// look renews the token if that is due, and returns the time until it is to be looked at again.
func (c *Client) look(ctx context.Context) time.Duration {
	select {
	case c.turn <- struct{}{}:
		defer c.done()
	case <-ctx.Done():
		return maxLook
	}
	now := c.cfg.Now()
	if c.cfg.TokenFile != "" { // nobody may need it for as long as it lasts; a login can wait until somebody does
		c.followFile(ctx, now)
	}
	if c.token.token == "" || c.token.renewAt.IsZero() {
		return maxLook
	}
	if !now.Before(c.token.renewAt) {
		c.renew(ctx, now)
	}
	if c.token.renewAt.IsZero() {
		return maxLook
	}
	return min(max(c.token.renewAt.Sub(now), minLook), maxLook)
}
