// Package secretcache decides whether the holder of a secret's copy may keep it, and tells countersign check about
// those who have what the members lack or cannot use what they have. docs/dev/SECRETS.md has the design.
package secretcache

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretcopy"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/store/txn"
)

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	Secret(name string) (*secret.Secret, error)
	DestroySecretCopies(ctx context.Context, name string) error
}

// Config is what a Service needs.
type Config struct {
	peers.Self
	State   State
	Cluster peers.Asked
}

// Service judges copies.
type Service struct {
	memberv1.UnsafeCopiesServer
	cfg     Config
	reports *lru.Cache[reportKey, report]
}

// New starts nothing.
func New(cfg Config) *Service {
	reports, _ := lru.New[reportKey, report](maxReports) // fails only for a size below 1
	return &Service{cfg: cfg, reports: reports}
}

// AddReceipt gives a version that was just read its receipt.
func (s *Service) AddReceipt(v *secretv1.Secret) {
	if secret.Reserved(v.Name) {
		return
	}
	at := s.cfg.State.History().Now
	v.Receipt = secretcopy.Receipt{
		ID: v.Id, Sequence: at.Sequence, Revision: at.Revision, ExpiresAt: api.TimeFromWire(v.ExpiresAt),
	}.String()
}

// Judge says what becomes of a copy, and notes its trouble. The policies must let the holder read the name.
func (s *Service) Judge(name, holder string, c *secretv1.Copy, now time.Time) (secretv1.CopyState, error) {
	r := secretcopy.ParseReceipt(c.Receipt)
	if secret.Reserved(name) || r.ID == "" || r.Expired(now) {
		return secretv1.CopyState_COPY_STATE_ENDED, nil
	}
	state, err := s.stateOf(name, r)
	switch {
	case err != nil:
	case state == secretv1.CopyState_COPY_STATE_LOST:
		s.note(&memberv1.CopyReport{Name: name, Holder: holder, Lost: true})
	case state == secretv1.CopyState_COPY_STATE_VALID && c.Fault != "" && !s.isOutdated(name, c.Fault):
		s.note(&memberv1.CopyReport{Name: name, Holder: holder, Detail: c.Fault})
	}
	return state, err
}

// isOutdated reports whether a fault is about a version that is no longer the newest. A holder sends its fault with the
// very read that gets it the repaired version, and never says that the fault has ended.
func (s *Service) isOutdated(name, fault string) bool {
	var version uint64
	if _, err := fmt.Sscanf(fault, secretcopy.UnusableVersion, &version); err != nil {
		return false
	}
	found, err := s.cfg.State.Secret(name)
	return err == nil && found.Newest().Number != version
}

func (s *Service) stateOf(name string, r secretcopy.Receipt) (secretv1.CopyState, error) {
	// The history comes first. Otherwise a member that catches up between the two reads would end a good copy.
	fate, next := s.cfg.State.History().Judge(epoch.Position{Sequence: r.Sequence, Revision: r.Revision})
	found, err := s.cfg.State.Secret(name)
	switch {
	case err != nil && !errors.Is(err, identity.ErrNotFound):
		return secretv1.CopyState_COPY_STATE_ENDED, err
	case err == nil && slices.ContainsFunc(found.Versions, func(v secret.Version) bool { return v.ID == r.ID }):
		return secretv1.CopyState_COPY_STATE_VALID, nil
	case fate == epoch.Ahead: // the holder asks again
		return secretv1.CopyState_COPY_STATE_LOST, nil
	case fate != epoch.Lost:
		return secretv1.CopyState_COPY_STATE_ENDED, nil
	}
	put, destroyed, err := s.cfg.State.SecretEvents(name)
	switch {
	case err != nil || destroyed > next.Start.Revision:
		return secretv1.CopyState_COPY_STATE_ENDED, err
	case put > next.Start.Revision:
		return secretv1.CopyState_COPY_STATE_VALID, nil
	}
	return secretv1.CopyState_COPY_STATE_LOST, nil
}

// Destroy withdraws the copies of a name that has no secret. It returns notFound unless a holder has reported one, so
// that a misspelt name stays an error. It records the destruction even then, because a holder may be away.
func (s *Service) Destroy(ctx context.Context, name string, notFound error) error {
	notFound = fmt.Errorf("%w (check the name. Destroying a missing secret still removes any copies that workloads "+
		"have cached)",
		notFound)
	held := len(s.collect(ctx)[name]) > 0
	if !held && txn.InTrial(ctx) {
		return notFound
	}
	if err := s.cfg.State.DestroySecretCopies(ctx, name); err != nil || held {
		return err
	}
	return notFound
}
