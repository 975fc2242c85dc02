package vaultapi

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"strings"

	"countersign.io/countersign/identity"
)

// Leases holds the leases of database logins. The rules of Service apply, and a lease of another caller must be denied.
type Leases interface {
	// Lease returns the times of a lease. It must wrap identity.ErrNotFound if the lease has ended.
	Lease(ctx context.Context, c Caller, database, id string) (Version, error)
	// Revoke must return only once the lease's end is durable, and must succeed for a lease that has ended.
	Revoke(ctx context.Context, c Caller, database, id string) error
}

func (h *Handler) leasePrefix() string { return h.cfg.DatabaseMount + "/creds/" }

// lease serves lookup, renew and revoke. A renewal ignores the increment, which Vault also takes only as advice.
func (h *Handler) lease(r *request, call, inPath string) (any, error) {
	if err := r.only(http.MethodPost); err != nil {
		return nil, err
	}
	var body struct {
		ID string `json:"lease_id"`
	}
	if err := r.decode(&body, MaxBody); err != nil {
		return nil, err
	}
	full := cmp.Or(body.ID, inPath)
	rest, ours := strings.CutPrefix(full, h.leasePrefix())
	database, id, _ := strings.Cut(rest, "/")
	if !ours || id == "" {
		return nil, refusal{http.StatusBadRequest, "invalid lease ID: expected " + h.leasePrefix() + "NAME/ID"}
	}
	if call == "revoke" {
		return noContent{}, h.cfg.Leases.Revoke(r.Context(), r.caller, database, id)
	}
	var l Version
	var err error
	renewable := h.cfg.Renewals != nil
	warnings := []string{"the lease is at its max_ttl and was not extended. Request a new login before this one " +
		"expires"}
	if call == "renew" && renewable {
		l, warnings, err = h.renewLease(r, database, id)
	} else {
		l, err = h.cfg.Leases.Lease(r.Context(), r.caller, database, id)
	}
	gone := errors.Is(err, identity.ErrNotFound) || err == nil && !h.cfg.Now().Before(l.Expires)
	switch {
	case gone && call == "lookup":
		return nil, refusal{http.StatusBadRequest, "invalid lease"}
	case gone:
		return nil, refusal{http.StatusBadRequest, "lease not found"}
	case err != nil:
		return nil, err
	case call == "lookup":
		return &envelope{Data: object{
			"id": full, "issue_time": l.Created.UTC(), "expire_time": l.Expires.UTC(), "last_renewal": nil,
			"renewable": renewable, "ttl": h.secondsUntil(l.Expires),
		}}, nil
	}
	return &envelope{
		LeaseID: full, LeaseDuration: h.leaseSeconds(r, l), Renewable: renewable, Warnings: warnings,
	}, nil
}
