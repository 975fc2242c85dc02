package vaultapi

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secret"
)

// renewTime leaves the rest of requestTime for answering with the time that is left.
const renewTime = 3 * time.Second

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
			return Version{}, nil, err
		}
		warnings = h.renewToken(r)
	}
	l, err := h.cfg.Renewals.RenewLease(r.Context(), r.caller, database, id)
	if l.Warning != "" {
		warnings = append(warnings, l.Warning)
	}
	if err != nil && !l.Expires.IsZero() {
		return l, append(warnings, "the lease was not extended: "+identity.Printable(err.Error())), nil
	}
	return l, warnings, err
}
