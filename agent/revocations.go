package agent

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/api/delta"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity/revocation"
)

var errRevoked = errors.New("the SVID is revoked")

// Revocations returns the revoked SVIDs, for packages workloadapi and wit. It waits briefly while they are unknown, and
// then returns an error that wraps identity.ErrUnavailable.
func (a *Agent) Revocations(ctx context.Context) (*revocation.Set, error) {
	return delta.Await(ctx, a.relay)
}

// revoked returns the revocations that are known so far.
func (a *Agent) revoked() *revocation.Set {
	if held, _ := a.relay.Revocations(); held != nil {
		return held.Set
	}
	return nil
}

// handleRevocations passes a delta on to the proxies, and replaces the SVIDs that it covers.
func (a *Agent) handleRevocations(s *syncStream, m *nodev1.SyncResponse) error {
	complete, err := s.relay.AddRevocations(m)
	if err != nil {
		return fmt.Errorf("%w: %v", fault.ErrBadResponse, err)
	}
	if !complete {
		return nil
	}
	a.link.ObserveRevision(s.Session, m.Revision, 0)
	now := a.clock.Now()
	if n := a.cache.ReplaceRevoked(a.revoked(), now); n > 0 {
		a.log.Warn("SVIDs of this node's workloads are revoked: replacing them and their keys", "workloads", n)
	}
	// A member ends the stream only for the SVID that the connection was made with, which may be an earlier one.
	if o := a.own.Load(); o != nil && a.isRevoked(o.TLS.Leaf) {
		a.renewOwnBy(o, now)
	}
	return nil
}

// isRevoked takes a leaf whose signature is verified.
func (a *Agent) isRevoked(leaf *x509.Certificate) bool {
	id, err := x509svid.IDFromCert(leaf)
	return err == nil && a.revoked().Covers(new(revocation.OfCertificate(id, leaf)), a.clock.Now()) != nil
}

// hasRevoked reports whether a token of the answer is revoked.
func (a *Agent) hasRevoked(answer jwtAnswer, now time.Time) bool {
	set := a.revoked()
	return slices.ContainsFunc(answer.facts, func(v revocation.SVID) bool { return set.Covers(&v, now) != nil })
}
