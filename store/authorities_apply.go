package store

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

type (
	resealData struct {
		Kind       identity.AuthorityKind `json:"kind"`
		ID         string                 `json:"id"`
		SealedKey  []byte                 `json:"sealed_key"`
		IfRevision uint64                 `json:"if_revision,omitempty"` // 0: any
	}
	authorityData struct {
		Kind identity.AuthorityKind `json:"kind"`
		ID   string                 `json:"id"`
	}
	activateData struct {
		Kind identity.AuthorityKind `json:"kind"`
		ID   string                 `json:"id"`
		Back bool                   `json:"back,omitempty"` // reactivates a former signer
	}
	taintData struct {
		Kind   identity.AuthorityKind `json:"kind"`
		ID     string                 `json:"id"`
		Spread time.Duration          `json:"spread,omitempty"`
		// Compromised also discards the certificates by which authorities vouch for their successors.
		Compromised bool `json:"compromised,omitempty"`
	}
)

// maxSpread limits the time over which holders replace the SVIDs of a tainted authority.
const maxSpread = time.Hour

type moveAuthorityKeyData struct {
	Kind       identity.AuthorityKind `json:"kind"`
	ID         string                 `json:"id"`
	KeyURI     string                 `json:"key_uri"`
	IfRevision uint64                 `json:"if_revision,omitempty"` // 0: any
}

// createAuthority returns the active authority of the kind if one exists. Two successive leaders that each created an
// authority therefore end up with the same one.
func (a *applier) createAuthority(r *identity.Authority) (any, error) {
	before, err := a.checkNewAuthority(r)
	if err != nil {
		return nil, err
	}
	for _, b := range before.authorities {
		if b.Kind == r.Kind && b.State == identity.AuthorityActive {
			return b, nil
		}
		if b.Kind == r.Kind && b.ID == r.ID {
			break // keeps the result that level 1 gave
		}
	}
	return a.addAuthority(before, r)
}

func (a *applier) checkNewAuthority(r *identity.Authority) (*trust, error) {
	err := errors.Join(checkKey("authority ID", r.ID), checkKey("authority kind", string(r.Kind)))
	if err == nil {
		err = needLevel(a.level, levelOfAuthority(r), "an authority with an upstream CA or an external key")
	}
	if err == nil {
		err = a.checkSealed(r.SealedKey)
	}
	if err != nil {
		return nil, err
	}
	return a.trust()
}

func (a *applier) addAuthority(before *trust, r *identity.Authority) (any, error) {
	for _, b := range before.authorities {
		if b.Kind == r.Kind && b.ID == r.ID {
			return nil, fmt.Errorf("%w: authority %s", identity.ErrExists, authorityKey(r))
		}
	}
	if len(r.Roots) > 0 && before.migration.Active() {
		return nil, errUpstreamDuringMigration
	}
	if r.Kind == identity.AuthorityJWT {
		for _, f := range before.foreign {
			if err := checkKeyIDConflict(f, r.ID, r.PublicKey); err != nil {
				return nil, err
			}
		}
	}
	r.NotBefore, r.NotAfter, r.Revision = r.NotBefore.UTC(), r.NotAfter.UTC(), a.index
	if err := authorityTable.put(a, r); err != nil {
		return nil, err
	}
	if err := a.nameCluster(); err != nil {
		return nil, err
	}
	return r, a.trustChanged(before)
}

func (a *applier) prepareAuthority(r *identity.Authority) (any, error) {
	if r.State != identity.AuthorityPrepared {
		return nil, fmt.Errorf("%w: authority %s cannot be added, because of a bug in Countersign. "+
			"Its state must be prepared, not %q", identity.ErrInvalid, authorityKey(r), r.State)
	}
	before, err := a.checkNewAuthority(r)
	if err != nil {
		return nil, err
	}
	r.PreparedAt, r.Sequence = a.now, before.bundle.Sequence
	if !bundleHasKey(before.bundle, r) {
		r.Sequence++ // trustChanged will raise the bundle's sequence to this
	}
	return a.addAuthority(before, r)
}

// bundleHasKey reports whether the bundle already has the key or root that verifies the authority's signatures.
func bundleHasKey(b *identity.Bundle, r *identity.Authority) bool {
	if r.Kind == identity.AuthorityJWT {
		_, ok := b.JWT[r.ID]
		return ok
	}
	certs := r.Roots
	if len(certs) == 0 {
		certs = [][]byte{r.Cert}
	}
	certs = certs[:1] // the first root verifies its signatures
	for _, c := range certs {
		if !slices.ContainsFunc(b.X509, func(x []byte) bool { return bytes.Equal(x, c) }) {
			return false
		}
	}
	return true
}

func (v *trust) authority(kind identity.AuthorityKind, id string) (*identity.Authority, error) {
	for _, r := range v.authorities {
		if r.Kind == kind && r.ID == id {
			return r, nil
		}
	}
	return nil, fmt.Errorf("%w: authority %s/%s", identity.ErrNotFound, kind, id)
}

// activateAuthority also retires the previous authority, so that a kind has exactly one active authority at all times.
func (a *applier) activateAuthority(d *activateData) (any, error) {
	before, err := a.trust()
	if err != nil {
		return nil, err
	}
	r, err := before.authority(d.Kind, d.ID)
	switch {
	case err != nil:
		return nil, err
	case r.State == identity.AuthorityActive:
		return r, nil
	case r.State == identity.AuthorityPrepared && !d.Back:
	case d.Back && (r.State == identity.AuthorityRetiring || r.State == identity.AuthorityTainted):
	case d.Back:
		return nil, fmt.Errorf("%w: authority %s is %s, and only a retiring or tainted authority can be reactivated",
			identity.ErrPrecondition, authorityKey(r), r.State)
	default:
		return nil, fmt.Errorf("%w: authority %s is %s, and only a prepared authority can be activated. "+
			"Prepare a new authority first", identity.ErrPrecondition, authorityKey(r), r.State)
	}
	now := *r
	now.State, now.Revision, now.ActivatedAt = identity.AuthorityActive, a.index, a.now
	now.RetiredAt, now.TaintedAt, now.Spread, now.Hurried = time.Time{}, time.Time{}, 0, false
	if err := storable(now); err != nil {
		return nil, err
	}
	for _, b := range before.authorities {
		if b.Kind != d.Kind || b.State != identity.AuthorityActive {
			continue
		}
		old := *b
		old.State, old.Revision, old.RetiredAt = identity.AuthorityRetiring, a.index, a.now
		if err := authorityTable.put(a, &old); err != nil {
			return nil, err
		}
	}
	return a.replaceAuthority(before, &now)
}

// replaceAuthority stores a changed authority.
func (a *applier) replaceAuthority(before *trust, r *identity.Authority) (any, error) {
	r.Revision = a.index
	if err := authorityTable.put(a, r); err != nil {
		return nil, err
	}
	return r, a.trustChanged(before)
}

// taintAuthority marks a retiring authority as tainted. It refuses the active one, because no other authority could
// replace its SVIDs.
func (a *applier) taintAuthority(d *taintData) (any, error) {
	if d.Spread < 0 || d.Spread > maxSpread {
		return nil, fmt.Errorf("%w: the time over which SVID renewals are spread must be from 0 to %v, not %v",
			identity.ErrInvalid, maxSpread, d.Spread)
	}
	before, err := a.trust()
	if err != nil {
		return nil, err
	}
	r, err := before.authority(d.Kind, d.ID)
	switch {
	case err != nil:
		return nil, err
	case r.State == identity.AuthorityTainted && !d.Compromised:
		return r, nil
	case r.State == identity.AuthorityRevoked && r.Hurried && d.Compromised: // the theft was noticed afterwards
	case r.State != identity.AuthorityRetiring && r.State != identity.AuthorityTainted:
		return nil, fmt.Errorf("%w: authority %s is %s, and only a retiring authority can be tainted. "+
			"Activate another authority first", identity.ErrPrecondition, authorityKey(r), r.State)
	}
	if d.Compromised { // every chain of cross-certificates passes through the last signer
		for _, b := range before.authorities {
			if b.Kind != d.Kind || len(b.Vouched) == 0 {
				continue
			}
			b := *b
			b.Vouched, b.Revision = nil, a.index
			if err := authorityTable.put(a, &b); err != nil {
				return nil, err
			}
			if b.ID == r.ID {
				r = &b
			}
		}
	}
	now := *r
	if r.State != identity.AuthorityRevoked {
		now.State, now.TaintedAt, now.Spread = identity.AuthorityTainted, a.now, d.Spread
	}
	now.Hurried = a.level >= level9 && !d.Compromised
	return a.replaceAuthority(before, &now)
}

// revokeAuthority removes a former signer from the bundle, and its key from the state.
func (a *applier) revokeAuthority(d *authorityData) (any, error) {
	before, err := a.trust()
	if err != nil {
		return nil, err
	}
	r, err := before.authority(d.Kind, d.ID)
	switch {
	case err != nil:
		return nil, err
	case r.State == identity.AuthorityRevoked:
		return r, nil
	case r.State != identity.AuthorityRetiring && r.State != identity.AuthorityTainted:
		return nil, fmt.Errorf("%w: authority %s is %s, and only a retiring or tainted authority can be revoked. "+
			"Activate another authority first", identity.ErrPrecondition, authorityKey(r), r.State)
	}
	now := *r
	now.State, now.RevokedAt, now.SealedKey = identity.AuthorityRevoked, a.now, nil
	return a.replaceAuthority(before, &now)
}

func (a *applier) resealAuthority(d *resealData) (any, error) {
	if err := a.checkSealed(d.SealedKey); err != nil {
		return nil, err
	}
	before, err := a.trust()
	if err != nil {
		return nil, err
	}
	r, err := before.authority(d.Kind, d.ID)
	switch {
	case err != nil:
		return nil, err
	case d.IfRevision != 0 && d.IfRevision != r.Revision:
		return nil, fmt.Errorf("%w: authority %s was changed by someone else (its revision is %d, not %d). "+
			"Review the change and try again", identity.ErrPrecondition, authorityKey(r), r.Revision, d.IfRevision)
	case len(r.SealedKey) == 0 || len(d.SealedKey) == 0:
		return nil, fmt.Errorf("%w: authority %s cannot be re-encrypted, because there is no encrypted key. "+
			"This is probably a bug in Countersign", identity.ErrPrecondition, authorityKey(r))
	case bytes.Equal(r.SealedKey, d.SealedKey):
		return r, nil
	}
	now := *r
	now.SealedKey = d.SealedKey
	return a.replaceAuthority(before, &now)
}

func (a *applier) dropAuthority(d *authorityData) (any, error) {
	before, err := a.trust()
	if err != nil {
		return nil, err
	}
	r, err := before.authority(d.Kind, d.ID)
	if err != nil {
		return nil, err
	}
	if r.State != identity.AuthorityPrepared && a.now.Before(r.NotAfter) {
		return nil, fmt.Errorf("%w: authority %s is %s, and cannot be deleted before it expires at %s",
			identity.ErrPrecondition, authorityKey(r), r.State, r.NotAfter.Format(time.RFC3339))
	}
	if err := authorityTable.delete(a, authorityKey(r)); err != nil {
		return nil, err
	}
	return nil, a.trustChanged(before)
}

// sweepTrust removes former signers and other clusters' keys that have expired by the proposer's clock.
func (a *applier) sweepTrust(limit int) (removed int, err error) {
	before, err := a.trust()
	if err != nil {
		return 0, err
	}
	for _, r := range before.authorities {
		if removed < limit && authorityExpired(r, a.now) {
			removed++
			err = errors.Join(err, authorityTable.delete(a, authorityKey(r)))
		}
	}
	for _, f := range before.foreign {
		kept := *f
		kept.JWT = nil
		for _, k := range f.JWT {
			if removed < limit && !a.now.Before(k.NotAfter) {
				removed++
				continue
			}
			kept.JWT = append(kept.JWT, k)
		}
		if len(kept.JWT) < len(f.JWT) {
			err = errors.Join(err, a.storeForeign(&kept))
		}
	}
	if removed > 0 && err == nil {
		err = a.trustChanged(before)
	}
	return removed, err
}

func authorityExpired(r *identity.Authority, now time.Time) bool {
	switch r.State {
	case identity.AuthorityRetiring, identity.AuthorityTainted, identity.AuthorityRevoked:
		return !now.Before(r.NotAfter)
	}
	return false
}

// sweepable reports whether sweepTrust would find something.
func (v *trust) sweepable(now time.Time) bool {
	for _, r := range v.authorities {
		if authorityExpired(r, now) {
			return true
		}
	}
	for _, f := range v.foreign {
		for _, k := range f.JWT {
			if !now.Before(k.NotAfter) {
				return true
			}
		}
	}
	return false
}

func authorityKey(a *identity.Authority) string { return string(a.Kind) + "/" + a.ID }

func levelOfAuthority(a *identity.Authority) uint32 {
	if a.Hurried {
		return level9
	}
	later := a.State == identity.AuthorityTainted || a.State == identity.AuthorityRevoked || a.Sequence > 0 ||
		a.Spread > 0 || len(a.Vouched) > 0
	for _, t := range []time.Time{a.PreparedAt, a.ActivatedAt, a.RetiredAt, a.TaintedAt, a.RevokedAt} {
		later = later || !t.IsZero()
	}
	if later || a.KeyURI != "" || len(a.Chain) > 0 || len(a.Roots) > 0 || a.Upstream != "" {
		return level2
	}
	return 1
}

// moveAuthorityKey gives an authority's key a more exact URI. The Writer's caller must have checked that it names the
// same key.
func (a *applier) moveAuthorityKey(d *moveAuthorityKeyData) (any, error) {
	before, err := a.trust()
	if err != nil {
		return nil, err
	}
	r, err := before.authority(d.Kind, d.ID)
	switch {
	case err != nil:
		return nil, err
	case d.IfRevision != 0 && d.IfRevision != r.Revision:
		return nil, fmt.Errorf("%w: authority %s was changed by someone else (its revision is %d, not %d). "+
			"Review the change and try again", identity.ErrPrecondition, authorityKey(r), r.Revision, d.IfRevision)
	case r.KeyURI == "" || d.KeyURI == "":
		return nil, fmt.Errorf("%w: the key of authority %s cannot be moved. "+
			"Both the old and the new location must be a KMS or HSM key URI", identity.ErrPrecondition, authorityKey(r))
	case r.KeyURI == d.KeyURI:
		return r, nil
	}
	now := *r
	now.KeyURI = d.KeyURI
	return a.replaceAuthority(before, &now)
}
