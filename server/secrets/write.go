package secrets

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/secrets/secret"
)

const (
	maxTTLSeconds = 100 * 365 * 24 * 60 * 60
	// A put that loses a race tries again, after a random pause that doubles. With if_version it then learns of the
	// winner's version.
	putAttempts = 8
	firstPause  = 4 * time.Millisecond
)

// Write adds a version. It records the attempt before, and the outcome after.
func (s *Service) Write(ctx context.Context, p Principal, req *secretv1.PutRequest) (*secretv1.PutResponse, error) {
	g, e, err := s.admitWrite(ctx, p, req)
	if err != nil {
		s.recordRefusal(ctx, &p, audit.WriteSecret, req.GetName(), err)
		return nil, err
	}
	resp, err := s.put(ctx, req, g.ID)
	if err != nil {
		s.cfg.RPC.RecordFailure(e, err)
		return nil, err
	}
	e.Outcome, e.Revision, e.Details = audit.OK, s.cfg.State.Revision(), audit.Details{versionDetail(resp.Version)}
	s.cfg.Audit.Note("", e)
	return resp, nil
}

func (s *Service) admitWrite(ctx context.Context, p Principal,
	req *secretv1.PutRequest) (g Grant, e audit.Event, err error) {
	if g, err = s.Authorize(p, req.GetName(), secret.Write); err != nil {
		return g, e, err
	}
	if err := s.checkPut(req); err != nil {
		return g, e, err
	}
	// The check that follows the record then sees every denial and ban that was acknowledged before this call.
	if err := s.catchUp(ctx); err != nil {
		return g, e, err
	}
	e, err = s.record(ctx, g, audit.WriteSecret, audit.Attempted, nil)
	return g, e, err
}

func (s *Service) catchUp(ctx context.Context) error {
	if err := s.cfg.Cluster.ReadBarrier(ctx); err != nil {
		return fmt.Errorf("confirming with the leader that this member is up to date: %w", err)
	}
	return nil
}

func (s *Service) checkPut(req *secretv1.PutRequest) error {
	if err := checkStatic(req.Name); err != nil {
		return err
	}
	if req.TtlSeconds < 0 || req.TtlSeconds > maxTTLSeconds {
		return fmt.Errorf("%w: a TTL of %d seconds is out of range. Use up to 100 years",
			identity.ErrInvalid, req.TtlSeconds)
	}
	if req.NoExpiry && req.TtlSeconds != 0 {
		return fmt.Errorf("%w: no_expiry and ttl_seconds cannot be used together. This is a bug in the calling program",
			identity.ErrInvalid)
	}
	old, _ := s.find(req.Name) // putOnce reports an error, and repeats the check with the version that it replaces
	if err := s.checkMaxTTL(req.Name, lifetimeOf(req, old)); err != nil {
		return err
	}
	return secret.CheckValue(req.Name, len(req.Value))
}

// lifetimeOf returns how long the version that a put adds to old lasts, or 0 if it does not expire. A put that says
// nothing about that keeps the lifetime, so that rotating an expiring secret does not make it permanent.
func lifetimeOf(req *secretv1.PutRequest, old *secret.Secret) time.Duration {
	if req.TtlSeconds > 0 || req.NoExpiry || old == nil || old.Newest().ExpiresAt.IsZero() {
		return time.Duration(req.TtlSeconds) * time.Second
	}
	previous := old.Newest()
	return max(previous.ExpiresAt.Sub(previous.CreatedAt).Round(time.Second), time.Second)
}

// put needs a checked request, and a member that has caught up.
func (s *Service) put(ctx context.Context, req *secretv1.PutRequest, by string) (*secretv1.PutResponse, error) {
	for attempt := 1; ; attempt++ {
		resp, err := s.putOnce(ctx, req, by)
		switch {
		case err == nil:
			return resp, nil
		case !errors.Is(err, secret.ErrConflict) || errors.As(err, new(otherVersionError)) || attempt == putAttempts:
			return nil, fmt.Errorf("putting secret %s: %w", req.Name, err)
		case !retry.Sleep(ctx, rand.N(firstPause<<attempt)):
			return nil, ctx.Err()
		}
	}
}

// otherVersionError refuses a put whose if_version is not the newest version. Trying again would not help.
type otherVersionError struct{ newest, expected uint64 }

func (e otherVersionError) Error() string {
	return fmt.Sprintf("%v: the newest version is %d, not %d. Read the newest version before you try again",
		secret.ErrConflict, e.newest,
		e.expected)
}

func (otherVersionError) Unwrap() error { return secret.ErrConflict }

func (s *Service) putOnce(ctx context.Context, req *secretv1.PutRequest, by string) (*secretv1.PutResponse, error) {
	old, err := s.find(req.Name)
	if err != nil {
		return nil, err
	}
	var newest uint64
	if old != nil {
		newest = old.Newest().Number
	}
	if req.IfVersion != nil && *req.IfVersion != newest {
		return nil, otherVersionError{newest: newest, expected: *req.IfVersion}
	}

	lifetime := lifetimeOf(req, old)
	if err := s.checkMaxTTL(req.Name, lifetime); err != nil {
		return nil, err
	}
	now, expiry := s.cfg.Now(), time.Time{}
	if lifetime > 0 { // every member will judge the expiry, so this one's clock must not date it alone
		now = s.cfg.Clock.TimeOnRecord(ctx)
		expiry = now.Add(lifetime)
	}

	p, err := s.cfg.Envelope.Seal(old, req.Name, req.Value, now, expiry, by)
	if err != nil {
		return nil, err
	}
	w, err := s.cfg.State.PutSecret(ctx, p)
	if err != nil {
		return nil, err
	}
	resp := &secretv1.PutResponse{
		Version: w.Version.Number, ExpiresAt: api.TimeToWire(w.Version.ExpiresAt), DroppedVersion: w.Dropped,
	}
	if req.TtlSeconds == 0 {
		resp.KeptTtlSeconds = int64(lifetime / time.Second)
	}
	return resp, nil
}

// find returns nil if there is no such secret.
func (s *Service) find(name string) (*secret.Secret, error) {
	found, err := s.cfg.State.Secret(name)
	if errors.Is(err, identity.ErrNotFound) {
		return nil, nil
	}
	return found, err
}

// The methods below keep the records under the reserved prefixes. They ask no policy and record nothing.

func checkReserved(name string) error {
	if !secret.Reserved(name) {
		return fmt.Errorf("%w: the secret name %+.80q is not under a prefix reserved for databases or transit keys. "+
			"This is a bug in the calling program",
			identity.ErrInvalid, name)
	}
	return nil
}

// LoadInternal returns a record with the ID of its version, or identity.ErrNotFound. The caller clears the value.
func (s *Service) LoadInternal(name string) (value []byte, id string, err error) {
	if err := checkReserved(name); err != nil {
		return nil, "", err
	}
	sealed, err := s.cfg.State.SealedSecret(name, 0)
	if err != nil {
		return nil, "", err
	}
	value, err = s.cfg.Envelope.Open(sealed)
	return value, sealed.ID, err
}

// StoreInternal replaces the record whose ID is ifID, or creates one if ifID is empty, and returns the new ID.
// Otherwise the error wraps secret.ErrConflict.
func (s *Service) StoreInternal(ctx context.Context, name string, value []byte, ifID string) (id string, err error) {
	if err := checkReserved(name); err != nil {
		return "", err
	}
	old, err := s.find(name)
	if err != nil {
		return "", err
	}
	if old == nil && ifID != "" || old != nil && old.LastID != ifID {
		return "", fmt.Errorf("storing %s: %w", name, secret.ErrConflict)
	}
	p, err := s.cfg.Envelope.Seal(old, name, value, s.cfg.Now(), time.Time{}, "")
	if err != nil {
		return "", err
	}
	written, err := s.cfg.State.PutSecret(ctx, p)
	return written.Version.ID, err
}

// DeleteInternal removes a record. If ifID is set and not the record's, the error wraps secret.ErrConflict.
func (s *Service) DeleteInternal(ctx context.Context, name, ifID string) error {
	if err := checkReserved(name); err != nil {
		return err
	}
	_, err := s.cfg.State.DestroySecret(ctx, name, 0, ifID)
	return err
}
