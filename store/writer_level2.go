package store

import (
	"context"
	"fmt"
	"time"

	"countersign.io/countersign/identity"
)

// The writes in this file need level 2, and return ErrPrecondition below it.

func (w *Writer) needLevel(level uint32, what string) error {
	return needLevel(w.store.Level(), level, what)
}

// do2 is do for a command of level 2.
func (w *Writer) do2(ctx context.Context, typ string, now time.Time, data any) error {
	if err := w.needLevel(level2, typ); err != nil {
		return err
	}
	return w.do(ctx, typ, now, data)
}

// AdmitAgent spends the join token with that SHA-256 and records the agent in one command, so a refused agent wastes no
// token. It returns the errors of UseJoinToken and PutAgent, and ErrDenied if the token is for another node.
func (w *Writer) AdmitAgent(ctx context.Context, now time.Time, hash []byte, a identity.Agent) (identity.Agent, error) {
	if err := w.needLevel(level2, "admitting an agent in one command"); err != nil {
		return identity.Agent{}, err
	}
	if err := w.checkAgent(&a); err != nil {
		return identity.Agent{}, err
	}
	return propose[identity.Agent](ctx, w, admitAgent, now, admitAgentData{Hash: hash, Agent: a})
}

// PutSealTerm announces a data key by its number (from 1 on) and key ID (16 bytes). The term is pending until every
// member has the key. It returns ErrPrecondition if another term is pending or the number is not the highest. Repeating
// it while the term is pending is no error.
func (w *Writer) PutSealTerm(ctx context.Context, now time.Time, number uint32, keyID []byte) error {
	if err := checkSealTerm(number, keyID); err != nil {
		return err
	}
	return w.do2(ctx, putSealTerm, now, putSealTermData{Number: number, KeyID: keyID})
}

// AckSealTerm records that the member holds the term's key. The caller must first compare the key ID with this member's
// state. It returns ErrNotFound for an unknown term or member, and changes nothing if the term is no longer pending.
func (w *Writer) AckSealTerm(ctx context.Context, number uint32, member string) error {
	if err := w.needLevel(level2, ackSealTerm); err != nil {
		return err
	}
	for _, t := range w.store.SealTerms() {
		if t.Number == number {
			return w.do(ctx, ackSealTerm, time.Time{}, ackSealTermData{Number: number, KeyID: t.KeyID, Member: member})
		}
	}
	return fmt.Errorf("%w: seal term %d", identity.ErrNotFound, number)
}

// ActivateSealTerm activates a pending term and retires the previous one. It returns ErrPrecondition, with their names,
// if members have not acknowledged the key.
func (w *Writer) ActivateSealTerm(ctx context.Context, number uint32) error {
	return w.do2(ctx, activateSealTerm, time.Time{}, sealTermData{number})
}

// DropSealTerms drops all of the terms or none. It returns ErrPrecondition if one is active or a value is sealed under
// it. Below level 3 Apply does not check for values, so the caller may drop only a single pending term.
func (w *Writer) DropSealTerms(ctx context.Context, numbers ...uint32) error {
	if w.store.Level() < level3 && len(numbers) == 1 {
		return w.do2(ctx, dropSealTerm, time.Time{}, sealTermData{numbers[0]})
	}
	return w.do3(ctx, dropSealTerms, time.Time{}, sealTermsData{numbers})
}

// ResealAuthority replaces the ciphertext of an authority's key with another of the same key. It returns ErrNotFound,
// or ErrPrecondition if the key is external or ifRevision is neither zero nor current.
func (w *Writer) ResealAuthority(ctx context.Context, kind identity.AuthorityKind, id string, sealedKey []byte,
	ifRevision uint64) error {
	return w.do2(ctx, resealAuthority, time.Time{},
		resealData{Kind: kind, ID: id, SealedKey: sealedKey, IfRevision: ifRevision})
}

// PrepareAuthority stores an authority that is in the bundle and does not sign yet, and returns it; its state must be
// AuthorityPrepared. ErrExists: there is one of that kind and ID, or another cluster's key has the ID.
func (w *Writer) PrepareAuthority(ctx context.Context, now time.Time,
	a identity.Authority) (identity.Authority, error) {
	if err := w.checkAuthority(&a); err != nil {
		return identity.Authority{}, err
	}
	if a.State != identity.AuthorityPrepared {
		return identity.Authority{}, fmt.Errorf("%w: authority %s: state %q, want %q",
			identity.ErrInvalid, a.ID, a.State, identity.AuthorityPrepared)
	}
	if err := w.needLevel(level2, prepareAuthority); err != nil {
		return identity.Authority{}, err
	}
	return propose[identity.Authority](ctx, w, prepareAuthority, now, a)
}

// ActivateAuthority activates a prepared authority and retires the active one, atomically. With back it reactivates a
// former signer that is not revoked. It is idempotent. It returns ErrNotFound, or ErrPrecondition for an authority in
// another state.
func (w *Writer) ActivateAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string,
	back bool) error {
	return w.do2(ctx, activateAuthority, now, activateData{Kind: kind, ID: id, Back: back})
}

// TaintAuthority taints a retiring authority, whose SVIDs are then replaced within spread. With compromised it also
// discards the certificates by which authorities vouch for their successors. Without that, repeating it changes
// nothing. It returns ErrNotFound, or ErrPrecondition for an authority in another state.
func (w *Writer) TaintAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string,
	spread time.Duration, compromised bool) error {
	return w.do2(ctx, taintAuthority, now, taintData{Kind: kind, ID: id, Spread: spread, Compromised: compromised})
}

// RevokeAuthority permanently removes a retiring or tainted authority from the bundle. It is idempotent. It returns
// ErrNotFound, or ErrPrecondition for an active or prepared authority.
func (w *Writer) RevokeAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string) error {
	return w.do2(ctx, revokeAuthority, now, authorityData{Kind: kind, ID: id})
}

// PutRotation begins a rotation (ifRevision 0), or replaces the one that has that revision, and returns it.
// ErrPrecondition: one is under way, or it has moved on.
func (w *Writer) PutRotation(ctx context.Context, now time.Time, r identity.Rotation,
	ifRevision uint64) (identity.Rotation, error) {
	if err := r.Check(); err != nil {
		return identity.Rotation{}, err
	}
	if err := w.needLevel(level2, putRotation); err != nil {
		return identity.Rotation{}, err
	}
	return propose[identity.Rotation](ctx, w, putRotation, now, putRotationData{Rotation: r, IfRevision: ifRevision})
}

// DropAuthority removes an authority that is prepared or has expired at now. Otherwise it returns ErrPrecondition or
// ErrNotFound.
func (w *Writer) DropAuthority(ctx context.Context, now time.Time, kind identity.AuthorityKind, id string) error {
	return w.do2(ctx, dropAuthority, now, authorityData{Kind: kind, ID: id})
}

// PutForeign replaces the keys that another cluster of the trust domain publishes in the bundle; an empty set removes
// the source. It returns ErrExists if this cluster or a third has a different key under one of the IDs, and
// ErrExhausted if there are too many sources.
func (w *Writer) PutForeign(ctx context.Context, f identity.Foreign) error {
	if err := w.checkForeign(&f); err != nil {
		return err
	}
	return w.do2(ctx, putForeign, time.Time{}, f)
}
