package vaultapi

import (
	"context"
	"errors"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// renewTime leaves the rest of requestTime for answering with the time that is left.
const renewTime = 3 * time.Second

// minAnnounced is the least to which a lease's duration is shortened. Spring Cloud Vault renews a lease of that length
// every ten seconds anyway, and gives up a much shorter one.
const minAnnounced = time.Minute

// undecidedText leaves out the cause, because the caller has not been verified.
const undecidedText = "this member cannot reach the leader or verify the client now. Try again before the expiry"

// Renewals extends tokens and leases for all members. Most clients keep their token's text after a renewal, so its new
// expiry cannot be sealed into it. id is the SPIFFE ID of a token's login.
type Renewals interface {
	// RenewToken must return nil only once the expiry t.Until is durable.
	RenewToken(ctx context.Context, c Caller, id string, t secret.Token) error
	// RenewedUntil returns that expiry, or 0. It must not wait for the network.
	RenewedUntil(id string, t secret.Token) (int64, error)
	// RenewLease extends a lease, to c.Until at the most, and returns its times. The rules of Leases.Lease apply. If
	// the lease stands but cannot be extended now, it must return the times together with the error.
	RenewLease(ctx context.Context, c Caller, database, id string) (Version, error)
	// PostponeLease returns the times of a lease whose renewal cannot be decided, for the reason in cause. It must
	// extend nothing. It must wrap identity.ErrDenied if the lease is not that of the login, or is no longer allowed.
	PostponeLease(ctx context.Context, l Login, database, id string, cause error) (Version, error)
}

// Login is what a caller proved when it logged in.
type Login struct {
	ID     string         // its first identity at that time
	Basis  identity.Basis // of an SVID
	PodUID string         // of a pod's token
	Limit  time.Time      // beyond which its credential can extend no lease
}

// isUndecided tells an outage, such as that of a Kubernetes API server, from a denial. A renewal then answers with the
// time that is left and extends nothing, because Spring Cloud Vault gives up for good at the first error.
func isUndecided(err error) bool {
	return errors.Is(err, identity.ErrUnavailable) || errors.Is(err, identity.ErrExhausted)
}

// lastExpiry returns when the credential expires after all the renewals that it may get.
func (c credential) lastExpiry() time.Time { return time.Unix(max(c.Until, c.Limit), 0) }

// leaseSeconds returns the duration to announce for a lease. It keeps no reserve if the caller's credential cannot
// extend the lease, because the client would only replace its login sooner.
func (h *Handler) leaseSeconds(r *request, l Version) int64 {
	if l.RenewBy.IsZero() || h.cfg.Renewals == nil || !l.Expires.Before(r.shown.lastExpiry()) {
		return h.secondsUntil(l.Expires)
	}
	return min(h.secondsUntil(l.Expires), max(h.secondsUntil(l.RenewBy), int64(minAnnounced/time.Second)))
}

// limitLife sets the expiry of a new token, and the limit of its renewals. Neither exceeds the life of the SVID or the
// pod's token, because revocations of those are kept no longer.
func (h *Handler) limitLife(c *credential) {
	now := h.cfg.Now()
	if h.cfg.TokenMaxTTL > h.cfg.TokenTTL {
		c.Limit = min(c.Until, now.Add(h.cfg.TokenMaxTTL).Unix())
	}
	c.Until = min(c.Until, now.Add(h.cfg.TokenTTL).Unix())
}

// withRenewals returns the credential of a token with the expiry of its last renewal.
func (h *Handler) withRenewals(c credential) (credential, error) {
	if c.Limit <= c.Until || h.cfg.Renewals == nil {
		return c, nil
	}
	until, err := h.cfg.Renewals.RenewedUntil(c.ID, c.token())
	if err != nil {
		return credential{}, fmt.Errorf("%w: reading a token's renewals: %v", identity.ErrUnavailable, err)
	}
	c.Until = max(c.Until, min(until, c.Limit))
	return c, nil
}

// renewToken extends the request's token by TokenTTL, up to its limit. The Service must have identified the caller. A
// failure is only a warning, because clients give up a token at the first error.
func (h *Handler) renewToken(r *request) (warnings []string) {
	c, t := r.shown, r.shown.token()
	limit := min(c.Limit, time.UnixMilli(c.Login).Add(h.cfg.TokenMaxTTL).Unix()) // the setting may have been lowered
	t.Until = min(limit, h.cfg.Now().Add(h.cfg.TokenTTL).Unix())
	gain := time.Duration(t.Until-c.Until) * time.Second
	tooSoon := gain < h.cfg.TokenTTL/10 && t.Until < limit // a client in a loop must not cause a write each time
	if gain <= 0 || tooSoon || h.cfg.Renewals == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(r.Context(), renewTime)
	defer cancel()
	if err := h.cfg.Renewals.RenewToken(ctx, r.caller, c.ID, t); err != nil {
		return []string{"the token was not extended: " + identity.Printable(err.Error())}
	}
	r.shown.Until, r.caller.Until = t.Until, time.Unix(t.Until, 0)
	return nil
}

// renewLease also renews the token, because a lease lasts no longer than that. Spring Cloud Vault gives up a lease
// with ten seconds left, but renews its token only with five left.
func (h *Handler) renewLease(r *request, database, id string) (_ Version, warnings []string, _ error) {
	if r.shown.Limit > r.shown.Until {
		if _, err := h.cfg.Service.Identify(r.Context(), r.caller); err != nil {
			return h.postponeLease(r, database, id, err)
		}
		warnings = h.renewToken(r)
	}
	l, err := h.cfg.Renewals.RenewLease(r.Context(), r.caller, database, id)
	warnings = append(warnings, l.Warnings...)
	switch {
	case err == nil:
		return l, warnings, nil
	case l.Expires.IsZero():
		return h.postponeLease(r, database, id, err)
	}
	return l, append(warnings, "the lease was not extended: "+identity.Printable(err.Error())), nil
}

// postponeLease answers a renewal that has failed before its lease was found.
func (h *Handler) postponeLease(r *request, database, id string, cause error) (_ Version, warnings []string, _ error) {
	if !isUndecided(cause) {
		return Version{}, nil, cause
	}

	// The pod's token was verified at the login, and has been sealed since.
	login := Login{
		ID: r.shown.ID, Basis: r.shown.Basis, PodUID: peek(r.shown.PodToken).podUID, Limit: r.shown.lastExpiry(),
	}
	l, err := h.cfg.Renewals.PostponeLease(r.Context(), login, database, id, cause)
	if errors.Is(err, identity.ErrNotFound) { // this member may be behind, and a client never retries a lost lease
		err = cause
	}
	return l, []string{"the lease was not extended: " + undecidedText}, err
}
