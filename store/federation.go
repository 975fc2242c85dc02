package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/bundlesize"
)

type (
	putFederationData struct {
		Federation identity.Federation `json:"federation"` // a bundle in it is pinned and replaces the stored one
		Replace    bool                `json:"replace,omitempty"`
		IfRevision uint64              `json:"if_revision,omitempty"` // 0: any
	}
	putFederatedBundleData struct {
		TrustDomain string                   `json:"trust_domain"`
		Of          uint64                   `json:"of"` // revision of the relationship that it was fetched by
		Bundle      identity.FederatedBundle `json:"bundle"`
	}
)

// federatedBundle makes the *identity.Bundle that Federated returns; nil if the relationship has none.
func federatedBundle(f *identity.Federation) any { return f.TrustBundle() }

// levelOfFederation ignores ML-DSA roots, because release 0.11.0 could store them from a PEM file.
func levelOfFederation(f *identity.Federation) uint32 {
	if f.PublishMLDSA || (f.Bundle != nil && (&identity.Bundle{JWT: f.Bundle.JWT}).PostQuantumKeys() != nil) {
		return level11
	}
	return level2
}

func federationRevision(f *identity.Federation) uint64 {
	if f.Bundle == nil {
		return f.Revision
	}
	return max(f.Revision, f.Bundle.Revision)
}

// checkFederationRecord enforces the invariants that reads rely on, for commands and snapshots.
func checkFederationRecord(f *identity.Federation) error {
	if err := checkKey("trust domain", f.TrustDomain); err != nil {
		return err
	}
	if _, err := spiffeid.TrustDomainFromString(f.TrustDomain); err != nil {
		return fmt.Errorf("%w: trust domain %q: %v", identity.ErrInvalid, f.TrustDomain, err)
	}
	return nil
}

// putFederation creates or replaces a relationship. It refuses the cluster's own trust domain, whose bundle comes from
// the authorities. If the command has no bundle, the stored one stays: it belongs to the trust domain, whichever
// endpoint served it.
func (a *applier) putFederation(d *putFederationData) (any, error) {
	f := &d.Federation
	if err := checkFederationRecord(f); err != nil {
		return nil, err
	}
	if f.TrustDomain == a.td.Name() {
		return nil, fmt.Errorf("%w: %q is this cluster's own trust domain", identity.ErrInvalid, f.TrustDomain)
	}
	all, err := federationTable.all(a.state)
	if err != nil {
		return nil, err
	}
	var old *identity.Federation
	if i := slices.IndexFunc(all, func(o *identity.Federation) bool { return o.TrustDomain == f.TrustDomain }); i >= 0 {
		old = all[i]
	}
	switch {
	case old == nil && d.IfRevision != 0:
		return nil, fmt.Errorf("%w: no federation with %q", identity.ErrNotFound, f.TrustDomain)
	case old != nil && !d.Replace:
		return nil, fmt.Errorf("%w: federation with %q: update it, or delete it first",
			identity.ErrExists, f.TrustDomain)
	case old != nil && d.IfRevision != 0 && d.IfRevision != old.Revision:
		return nil, fmt.Errorf("%w: the federation with %q was changed by someone else (its revision is %d, not %d). "+
			"Review the change and try again", identity.ErrPrecondition, f.TrustDomain, old.Revision, d.IfRevision)
	case old == nil && len(all) >= identity.MaxFederations:
		return nil, fmt.Errorf("%w: the limit of %d federated trust domains is reached. "+
			"Delete a federation that you no longer need", identity.ErrExhausted, identity.MaxFederations)
	}
	f.CreatedAt, f.Revision = a.now, a.index
	if f.Bundle != nil {
		f.Bundle.TakenAt, f.Bundle.Pinned, f.Bundle.Revision = a.now, true, a.index
	}
	if old != nil {
		f.CreatedAt = old.CreatedAt
		if f.Bundle == nil {
			f.Bundle = old.Bundle
		}
	}
	return f, a.saveFederation(f)
}

// saveFederation stores a relationship if all bundles together stay within their limit. Below level 8, the limits of a
// single bundle and of the number of relationships ensure that.
func (a *applier) saveFederation(f *identity.Federation) error {
	all, err := federationTable.all(a.state)
	if err != nil {
		return err
	}
	total := bundlesize.Share(f)
	for _, other := range all {
		if other.TrustDomain != f.TrustDomain {
			total += bundlesize.Share(other)
		}
	}
	var authorities []identity.Authority
	err = authorityTable.each(a.state, func(r *identity.Authority) { authorities = append(authorities, *r) })
	if err != nil {
		return err
	}
	if limit := bundlesize.TotalBeside(authorities); a.level >= level8 && total > limit {
		return fmt.Errorf("%w: there is no room for the bundle of %q. All federated bundles together would take %d "+
			"bytes, and the limit is %d. Delete a federation that you no longer need",
			identity.ErrExhausted, f.TrustDomain, total, limit)
	}
	return federationTable.save(a, f)
}

func (a *applier) deleteFederation(d *keyData) (any, error) {
	if err := checkKey("trust domain", d.Key); err != nil {
		return nil, err
	}
	if !federationTable.has(a.state, d.Key) {
		return nil, fmt.Errorf("%w: no federation with %q", identity.ErrNotFound, d.Key)
	}
	return nil, federationTable.remove(a, d.Key)
}

// putFederatedBundle stores a fetched bundle, unless the relationship has changed or the stored bundle is newer. A
// lagging endpoint or a former leader must not bring back keys that the partner revoked.
func (a *applier) putFederatedBundle(d *putFederatedBundleData) (any, error) {
	if err := checkKey("trust domain", d.TrustDomain); err != nil {
		return nil, err
	}
	old, err := federationTable.get(a.state, d.TrustDomain)
	switch {
	case err != nil:
		return nil, err
	case old == nil:
		return nil, fmt.Errorf("%w: no federation with %q", identity.ErrNotFound, d.TrustDomain)
	case old.Revision != d.Of:
		return nil, fmt.Errorf("%w: the federation with %q was changed during the download of its bundle, so the "+
			"downloaded bundle was not saved", identity.ErrPrecondition, d.TrustDomain)
	}
	b := &d.Bundle
	if err := old.CheckNext(b.Sequence); err != nil {
		return nil, err
	}
	if was := old.Bundle; was != nil {
		b.TakenAt, b.Pinned, b.Revision = was.TakenAt, was.Pinned, was.Revision
		if same(b, was) {
			return old, nil
		}
	}
	b.TakenAt, b.Pinned, b.Revision = a.now, false, a.index
	now := *old
	now.Bundle = b
	return &now, a.saveFederation(&now)
}

// Federations returns the relationships, by trust domain.
func (s *Store) Federations() []identity.Federation { return federationTable.readAll(s) }

// Federated returns the bundle of another trust domain; nil if there is no relationship, or none yet. The same pointer
// means the same content.
func (s *Store) Federated(trustDomain string) *identity.Bundle {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, derived := federationTable.find(s.view, trustDomain)
	b, _ := derived.(*identity.Bundle)
	return b
}

// PutFederation creates a relationship. If one exists, it returns ErrExists unless replace is set. A bundle in f is
// pinned, whatever its sequence; without one the last good bundle stays. It returns ErrPrecondition if ifRevision is
// neither zero nor current.
func (w *Writer) PutFederation(ctx context.Context, now time.Time, f identity.Federation, replace bool,
	ifRevision uint64) (identity.Federation, error) {
	err := identity.CheckFederation(w.store.td, &f)
	if f.PublishMLDSA {
		err = errors.Join(err, w.needLevel(level11, "publishing the ML-DSA keys of a federated trust domain"))
	}
	if f.Bundle != nil {
		b := *f.Bundle
		f.Bundle = &b
		err = errors.Join(err, checkFederatedBundle(f.TrustDomain, f.Bundle, w.store.Level()))
	}
	if err != nil {
		return identity.Federation{}, err
	}
	f.Revision, f.CreatedAt = 0, time.Time{}
	return propose[identity.Federation](ctx, w, putFederation, now,
		putFederationData{Federation: f, Replace: replace, IfRevision: ifRevision})
}

// DeleteFederation removes a relationship and its bundle, or returns ErrNotFound.
func (w *Writer) DeleteFederation(ctx context.Context, trustDomain string) error {
	return w.do(ctx, deleteFederation, time.Time{}, keyData{trustDomain})
}

// PutFederatedBundle stores a bundle that was fetched under the given revision of a relationship. It returns
// ErrPrecondition if the relationship has changed or the stored bundle is newer, and ErrNotFound if the relationship is
// gone. It is idempotent.
func (w *Writer) PutFederatedBundle(ctx context.Context, now time.Time, trustDomain string, of uint64,
	b identity.FederatedBundle) error {
	if err := checkFederatedBundle(trustDomain, &b, w.store.Level()); err != nil {
		return err
	}
	return w.do(ctx, putFederatedBundle, now,
		putFederatedBundleData{TrustDomain: trustDomain, Of: of, Bundle: b})
}

// checkFederatedBundle checks a bundle and sorts its authorities.
func checkFederatedBundle(td string, b *identity.FederatedBundle, level uint32) error {
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: bundle of %q: "+format, append([]any{identity.ErrInvalid, td}, args...)...))
	}
	b.X509 = slices.SortedFunc(slices.Values(b.X509), bytes.Compare)
	b.X509 = slices.CompactFunc(b.X509, bytes.Equal)
	switch size := bundlesize.Of(b.X509, b.JWT); {
	case size.Exceeds(bundlesize.Largest()):
		bad("it is too large. It has %v, and the limits are %v", size, bundlesize.Largest())
		return errors.Join(errs...)
	case size.Exceeds(bundlesize.LimitAt(level)):
		return needLevel(level, level8, fmt.Sprintf("the bundle of %q has %v. A bundle above the limits of %v",
			td, size, bundlesize.LimitAt(level)))
	}
	if levelOfFederation(&identity.Federation{Bundle: b}) == level11 {
		errs = append(errs, needLevel(level, level11, fmt.Sprintf("an ML-DSA key in the bundle of %q", td)))
	}
	if b.RefreshHint < 0 || b.RefreshHint > math.MaxInt64/2 {
		bad("the refresh hint %v is out of range", b.RefreshHint)
	}
	for i, der := range b.X509 {
		if err := checkCA(der); err != nil {
			bad("X.509 authority %d: %v", i+1, err)
		}
	}
	for kid, der := range b.JWT {
		if kid == "" || len(kid) > identity.MaxFederatedKeyID || !utf8.ValidString(kid) {
			bad("invalid key ID of %d bytes (expected 1 to %d bytes of UTF-8)", len(kid), identity.MaxFederatedKeyID)
		}
		if err := checkPublicKey(der); err != nil {
			bad("key %q: %v", kid, err)
		}
	}
	return errors.Join(errs...)
}
