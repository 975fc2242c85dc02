package vault

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/task/retry"
)

const (
	// The longest and the shortest interval between Run's checks of the token. Timers stop while a machine is
	// suspended.
	maxCheckInterval = time.Minute
	minCheckInterval = time.Second
	// defaultLife is how long a token of unknown lifetime is used before it is read again.
	defaultLife = time.Hour
	// maxReread is the longest interval between reads of a file whose token is no longer renewed. An operator may
	// replace the token.
	maxReread = 10 * time.Minute
	// A denied call triggers a new login, because the token may be revoked. If that does not help, as when a policy
	// denies the call, further logins back off between these limits, because the server stores a token for each.
	minRelogin, maxRelogin = time.Minute, 15 * time.Minute
	// revokeTimeout is the timeout for revoking a token. A token that is not revoked expires.
	revokeTimeout = 2 * time.Second
)

// session is a token and how long it lasts.
type session struct {
	token     string
	own       bool // created by this client's login, and not shared
	renewable bool
	capped    bool          // it has reached its maximum TTL, though a lookup still calls it renewable
	denied    bool          // the server denied the last renewal
	unknown   bool          // the server denied the lookup
	limited   bool          // it has a limited number of uses
	renewAt   time.Time     // at half its life; zero: never
	endsAt    time.Time     // zero: never
	life      time.Duration // the longest remaining lifetime that was seen
}

// ending reports whether the token is from a file, and will expire because the server does not renew it.
func (s *session) ending() bool { return !s.own && (!s.renewable || s.denied) && !s.endsAt.IsZero() }

// presumedValid reports whether the token should still work at now. A token of unknown lifetime counts as valid only
// until it is due to be read again, so that tokens whose policy forbids the lookup can succeed each other.
func (s *session) presumedValid(now time.Time) bool {
	switch {
	case !s.endsAt.IsZero():
		return now.Before(s.endsAt)
	case s.unknown:
		return now.Before(s.renewAt)
	}
	return s.token != ""
}

// auth is the response to a login.
type auth struct {
	ClientToken   string `json:"client_token"`
	LeaseDuration int64  `json:"lease_duration"` // seconds
	Renewable     bool   `json:"renewable"`
	NumUses       int64  `json:"num_uses"` // 0: unlimited
}

// login returns a live token. stale is a token that the server has just denied, or empty. A probe gets ErrLimited in
// place of a token with a limited number of uses.
func (c *Client) login(ctx context.Context, stale string) (string, error) {
	if err := c.acquire(ctx); err != nil {
		return "", err
	}
	defer c.unlock()

	if probe.Active(ctx) && c.limitedLogins { // another login would only yield another such token
		return "", probe.NotVerified.On(ErrLimited)
	}
	token, err := c.liveToken(ctx, stale)
	if err == nil && probe.Active(ctx) && c.token.limited {
		return "", probe.NotVerified.On(ErrLimited)
	}
	return token, err
}

// liveToken renews or replaces the token as needed. The caller holds the lock.
func (c *Client) liveToken(ctx context.Context, stale string) (string, error) {
	now := c.cfg.Now()
	s := &c.token
	if s.token != "" && s.token != stale && (s.endsAt.IsZero() || now.Before(s.endsAt)) {
		if !s.renewAt.IsZero() && !now.Before(s.renewAt) {
			c.renew(ctx, now)
		}
		if c.token.token != "" {
			return c.token.token, nil
		}
	}
	// This comes first, so that a probe that sends no login does not extend the backoff of real calls.
	if err := c.recentRejection(now); err != nil && probe.Active(ctx) {
		return "", fmt.Errorf("%w: %w", ErrLogin, err)
	}
	if s.own && s.token == stale {
		if now.Before(c.reloginAt) && !c.secretIDReplaced() {
			return stale, nil
		}
		c.reloginAt = now.Add(c.relogin.Next()) // reset if the login helps
	}
	fresh, err := c.obtainToken(ctx, now)
	if err != nil {
		if c.cfg.AppRole == nil { // the failed login has created no token, and cannot lock anything
			c.reloginAt = time.Time{}
		}
		return "", fmt.Errorf("%w: %w", ErrLogin, err)
	}
	if c.mayBeMistyped(fresh, now) &&
		!errors.Is(c.call(ctx, http.MethodGet, "auth/token/lookup-self", s.token, nil, &answer{}), ErrDenied) {
		// A policy denied the call. The file's token gets its try, but the one in use is still good and stays.
		return fresh.token, nil
	}
	c.replaceSession(ctx, fresh)
	return fresh.token, nil
}

// acquire takes the lock.
func (c *Client) acquire(ctx context.Context) error {
	select {
	case c.lock <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w: waiting to log in: %v", ErrUnavailable, ctx.Err())
	}
}

// unlock publishes the session and releases the lock.
func (c *Client) unlock() {
	s := c.token
	c.last.Store(&s)
	<-c.lock
}

// ResumeLogins ends the login backoff, and the pause after a rejected secret ID. Call it when a new token has made a
// call succeed, in this client or in another with the same settings.
func (c *Client) ResumeLogins(ctx context.Context) {
	select {
	case c.lock <- struct{}{}:
		c.relogin.Reset()
		c.reloginAt, c.rejected = time.Time{}, rejectedLogin{}
		c.unlock()
	case <-ctx.Done(): // so the next login waits for a minute
	}
}

// replaceSession installs a session, and revokes the old token if this client's login created it. The caller holds the
// lock.
func (c *Client) replaceSession(ctx context.Context, fresh session) {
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
		// the lookup no longer works: the token has expired, and the file may get a new one
		if fresh.endsAt.IsZero() && !old.endsAt.IsZero() {
			fresh.endsAt, fresh.renewAt = old.endsAt, c.cfg.Now().Add(maxCheckInterval)
		}
	}
	c.token = fresh
	if old.own && old.token != fresh.token {
		ctx, cancel := context.WithTimeout(ctx, revokeTimeout)
		defer cancel()
		_ = c.call(ctx, http.MethodPost, "auth/token/revoke-self", old.token, map[string]string{}, &answer{})
	}
}

// Close revokes the token if a login created it. It must be the last call.
func (c *Client) Close() error {
	ctx, cancel := context.WithTimeout(context.Background(), revokeTimeout)
	defer cancel()
	select {
	case c.lock <- struct{}{}:
		c.replaceSession(ctx, session{})
		c.unlock()
	case <-ctx.Done():
	}
	c.http.CloseIdleConnections()
	return nil
}

// Ending returns the expiry of the token in TokenFile if an operator must replace it: the server no longer renews it,
// and at most a third of its lifetime is left. Otherwise it returns the zero time.
func (c *Client) Ending() time.Time {
	s := c.last.Load()
	if s == nil || !s.ending() || s.endsAt.Sub(c.cfg.Now()) > s.life/3 {
		return time.Time{}
	}
	return s.endsAt
}

// renew renews the token. If that fails, the token stays in use while it is valid, and a later call retries. A token
// from a login is dropped if the server denies the renewal. The caller holds the lock.
func (c *Client) renew(ctx context.Context, now time.Time) {
	if !c.token.renewable {
		// Get a new token while the old one is still valid.
		if err := c.trySuccessor(ctx, now); err != nil {
			c.postponeRenewal(now)
		} else {
			c.scheduleReread(now)
		}
		return
	}
	var a answer
	err := c.call(ctx, http.MethodPost, "auth/token/renew-self", c.token.token, map[string]string{}, &a)
	old := c.token
	switch {
	case errors.Is(err, ErrDenied) && old.own:
		c.replaceSession(ctx, session{})
	case errors.Is(err, ErrDenied): // the token may still work for other calls, and the policy may be fixed
		c.token.denied = true
		c.scheduleReread(now)
	case err != nil || a.Auth == nil:
		c.postponeRenewal(now)
	default:
		// Near its maximum TTL, a renewal no longer extends the token. A new one is needed then.
		a.Auth.ClientToken = old.token
		c.token = newSession(now, *a.Auth)
		c.token.own, c.token.limited, c.token.life = old.own, old.limited, max(c.token.life, old.life)
		if !old.endsAt.IsZero() && !c.token.endsAt.IsZero() && !c.token.endsAt.After(old.endsAt.Add(time.Second)) {
			c.token.renewable, c.token.capped = false, true
			c.scheduleReread(now)
		}
	}
}

// trySuccessor gets a new token and switches to it, with one exception. A token whose lookup the server denies may be
// mistyped, so it does not replace a token that is presumed valid. The caller holds the lock.
func (c *Client) trySuccessor(ctx context.Context, now time.Time) error {
	if err := c.recentRejection(now); err != nil {
		return err
	}
	if c.token.limited && !c.token.own { // each further lookup of the same token would spend a use
		if token, err := readSecret(c.cfg.TokenFile, true); err != nil || token == c.token.token {
			return err
		}
	}
	fresh, err := c.obtainToken(ctx, now)
	if err != nil {
		return err
	}
	if c.mayBeMistyped(fresh, now) {
		return nil
	}
	c.replaceSession(ctx, fresh)
	return nil
}

// mayBeMistyped reports whether the server denied the lookup of a new token while the one in use should still work.
func (c *Client) mayBeMistyped(fresh session, now time.Time) bool {
	return fresh.unknown && fresh.token != c.token.token && c.token.presumedValid(now)
}

// scheduleReread schedules the next try soon for a token from a file that the server does not renew.
func (c *Client) scheduleReread(now time.Time) {
	if s := &c.token; s.ending() {
		s.renewAt = now.Add(min(max(s.endsAt.Sub(now)/10, maxCheckInterval), maxReread))
	}
}

// postponeRenewal schedules the next renewal after a quarter of the remaining lifetime, or after maxCheckInterval if
// the token has expired.
func (c *Client) postponeRenewal(now time.Time) {
	c.token.renewAt = now.Add(maxCheckInterval)
	if left := c.token.endsAt.Sub(now); left > 0 {
		c.token.renewAt = now.Add(max(left/4, minCheckInterval))
	}
}

// newSession counts the lifetime from before the request, so that its expiry is never later than the server's.
func newSession(now time.Time, a auth) session {
	s := session{token: a.ClientToken, renewable: a.Renewable, limited: a.NumUses != 0}
	if a.LeaseDuration > 0 {
		life := time.Duration(min(a.LeaseDuration, 1<<31)) * time.Second
		s.renewAt, s.endsAt, s.life = now.Add(life/2), now.Add(life), life
	}
	return s
}

// obtainToken logs in, or reads the token file and looks the token up.
func (c *Client) obtainToken(ctx context.Context, now time.Time) (session, error) {
	switch cfg := c.cfg; {
	case cfg.AppRole != nil:
		return c.exchangeSecretID(ctx, now)
	case cfg.Kubernetes != nil:
		jwt, err := readSecret(cfg.Kubernetes.TokenPath, false)
		if err != nil {
			return session{}, fmt.Errorf("reading the service account's token: %w", err)
		}
		return c.exchange(ctx, now, cmp.Or(cfg.Kubernetes.Mount, "kubernetes"),
			map[string]string{"role": cfg.Kubernetes.Role, "jwt": jwt})
	}
	token, err := readSecret(c.cfg.TokenFile, true)
	if err != nil {
		return session{}, fmt.Errorf("reading the token: %w", err)
	}
	var look struct {
		TTL       int64 `json:"ttl"`          // seconds left; 0: for ever
		Created   int64 `json:"creation_ttl"` // initial lifetime in seconds
		Renewable bool  `json:"renewable"`
		NumUses   int64 `json:"num_uses"`
	}
	switch err := c.call(ctx, http.MethodGet, "auth/token/lookup-self", token, nil, &answer{Data: &look}); {
	case errors.Is(err, ErrDenied):
		// Either the token is invalid or its policy forbids the lookup. The next call shows which. Read the file again
		// later.
		return session{token: token, unknown: true, renewAt: now.Add(defaultLife)}, nil
	case err != nil:
		return session{}, fmt.Errorf("looking the token up: %w", err)
	}
	s := newSession(now, auth{
		ClientToken: token, LeaseDuration: look.TTL, Renewable: look.Renewable, NumUses: look.NumUses,
	})
	if life := time.Duration(min(look.Created, 1<<31)) * time.Second; s.life > 0 && life > s.life {
		s.life = life
		// count the half-life from the token's creation, not from this lookup
		if half := s.endsAt.Add(-life / 2); half.Before(s.renewAt) {
			s.renewAt = half
		}
	}
	return s, nil
}

// exchangeSecretID logs in with the AppRole, and remembers a rejection. The caller holds the lock.
func (c *Client) exchangeSecretID(ctx context.Context, now time.Time) (session, error) {
	role := c.cfg.AppRole
	written := c.secretIDWritten() // first, so that a new file is never blamed for the old secret ID
	secret, err := readSecret(role.SecretIDFile, true)
	if err != nil {
		return session{}, fmt.Errorf("reading the secret ID: %w", err)
	}
	s, err := c.exchange(ctx, now, cmp.Or(role.Mount, "approle"),
		map[string]string{"role_id": role.RoleID, "secret_id": secret})
	c.rejected = rejectedLogin{}
	if isRejection(err) {
		err = probe.Certain.On(fmt.Errorf("%w. %s", err, unlockAdvice))
		c.rejected = rejectedLogin{err, now, written}
	}
	return s, err
}

// isRejection reports whether the server has rejected a login. A wrong secret ID gets status 400.
func isRejection(err error) bool { return errors.Is(err, ErrInvalid) || errors.Is(err, ErrDenied) }

func (c *Client) exchange(ctx context.Context, now time.Time, mount string, in map[string]string) (session, error) {
	var a answer
	if err := c.call(ctx, http.MethodPost, "auth/"+mount+"/login", "", in, &a); err != nil {
		if isRejection(err) {
			c.limitedLogins = false // so that probes report the rejection
		}
		return session{}, fmt.Errorf("at auth/%s/login: %w", mount, err)
	}
	if a.Auth == nil || a.Auth.ClientToken == "" {
		return session{}, fmt.Errorf("%w: Vault's response to auth/%s/login has no token", ErrInvalid, mount)
	}
	s := newSession(now, *a.Auth)
	s.own, c.limitedLogins = true, s.limited
	return s, nil
}

// Run keeps the token alive between calls that are far apart. It returns nil when ctx ends. Without it the token is
// renewed by calls alone.
func (c *Client) Run(ctx context.Context) error {
	for {
		if !retry.Sleep(ctx, c.maintainToken(ctx)) {
			return nil
		}
	}
}

// followFile adopts a new token in TokenFile. The next start will use that token, so it is the one to renew. The caller
// holds the lock.
func (c *Client) followFile(ctx context.Context, now time.Time) {
	if token, err := readSecret(c.cfg.TokenFile, true); err != nil || token == c.token.token {
		return
	}
	_ = c.trySuccessor(ctx, now) // the next check tries again
}

// maintainToken renews the token if that is due, and returns the time until the next check.
func (c *Client) maintainToken(ctx context.Context) time.Duration {
	select {
	case c.lock <- struct{}{}:
		defer c.unlock()
	case <-ctx.Done():
		return maxCheckInterval
	}
	now := c.cfg.Now()
	if c.cfg.TokenFile != "" { // a file's token could expire before the first call; a login can wait for that call
		c.followFile(ctx, now)
	}
	if c.token.token == "" || c.token.renewAt.IsZero() {
		return maxCheckInterval
	}
	if !now.Before(c.token.renewAt) {
		c.renew(ctx, now)
	}
	if c.token.renewAt.IsZero() {
		return maxCheckInterval
	}
	return min(max(c.token.renewAt.Sub(now), minCheckInterval), maxCheckInterval)
}
