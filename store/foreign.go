package store

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"time"
	"unicode/utf8"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// maxForeign bounds the sources, and so the bundle: every agent and every workload holds it. It is part of Apply's
// rules.
const maxForeign = 64

// putForeign replaces the keys that a source publishes; an empty set deletes the source. A key ID must name one key in
// the whole trust domain. Otherwise a source could make valid tokens fail by publishing another key under an ID of this
// cluster or of a third one.
func (a *applier) putForeign(f *identity.Foreign) (any, error) {
	if err := checkKey("source", f.Source); err != nil {
		return nil, err
	}
	if err := needLevel(a.level, levelOfForeign(f), upstreamHistory); err != nil {
		return nil, err
	}
	before, err := a.trust()
	if err != nil {
		return nil, err
	}
	if f.Source == identity.SourceUpstream && !empty(f) && before.migration.Active() {
		return nil, errUpstreamDuringMigration
	}
	var old *identity.Foreign
	for _, b := range before.foreign {
		if b.Source == f.Source {
			old = b
			continue
		}
		for _, k := range f.JWT {
			if err := checkKeyIDConflict(b, k.ID, k.PublicKey); err != nil {
				return nil, err
			}
		}
	}
	if old == nil && len(before.foreign) >= maxForeign {
		return nil, fmt.Errorf("%w: the limit of %d clusters that publish their keys here is reached. "+
			"Remove a downstream cluster that no longer exists", identity.ErrExhausted, len(before.foreign))
	}
	for _, r := range before.authorities {
		for _, k := range f.JWT {
			if r.Kind == identity.AuthorityJWT && r.ID == k.ID && !bytes.Equal(r.PublicKey, k.PublicKey) {
				return nil, fmt.Errorf("%w: key %s of %s has the same key ID as a different JWT key of this cluster. "+
					"Check the cluster that sent the key, because key IDs do not collide by chance",
					identity.ErrExists, k.ID, f.Source)
			}
		}
	}
	for i := range f.JWT {
		f.JWT[i].NotAfter = f.JWT[i].NotAfter.UTC()
	}
	if old != nil {
		f.Revision = old.Revision
		if same(f, old) {
			return old, nil
		}
	}
	if old == nil && empty(f) {
		return nil, nil
	}
	f.Revision = a.index
	if err := a.storeForeign(f); err != nil {
		return nil, err
	}
	return f, a.trustChanged(before)
}

const upstreamHistory = "storing the cross-certificates or revoked keys of an upstream cluster"

func levelOfForeign(f *identity.Foreign) uint32 {
	if slices.ContainsFunc(f.JWT, func(k identity.JWTKey) bool { return identity.IsPostQuantum(k.PublicKey) }) {
		return level11
	}
	if len(f.RoutineKeys) > 0 {
		return level9
	}
	if len(f.CrossChains) > 0 || len(f.RevokedKeys) > 0 {
		return level7
	}
	return 1 // the table and the command have a level of their own
}

// checkCrossChains checks only the form. The clients that rely on a cross-certificate verify its signature.
func checkCrossChains(f *identity.Foreign) error {
	if len(f.CrossChains) > 0 && f.Source != identity.SourceUpstream {
		return errors.New("only the upstream cluster can publish them")
	}
	if len(f.CrossChains) > maxCerts {
		return fmt.Errorf("too many chains (%d, the limit is %d)", len(f.CrossChains), maxCerts)
	}
	for i, chain := range f.CrossChains {
		if len(chain) == 0 || len(chain) > maxCertBytes {
			return fmt.Errorf("chain %d has %d bytes, expected 1 to %d", i+1, len(chain), maxCertBytes)
		}
		if _, err := x509.ParseCertificates(chain); err != nil {
			return fmt.Errorf("chain %d: %w", i+1, err)
		}
	}
	return nil
}

// checkRevokedKeys checks the source and the form of the hashes. The leader limits their number.
func checkRevokedKeys(f *identity.Foreign) error {
	hashes := slices.Concat(f.RevokedKeys, f.RoutineKeys)
	if len(hashes) > 0 && f.Source != identity.SourceUpstream {
		return errors.New("only the upstream cluster can publish them")
	}
	for i, hash := range hashes {
		if len(hash) != sha256.Size {
			return fmt.Errorf("hash %d has %d bytes, expected %d", i+1, len(hash), sha256.Size)
		}
	}
	return nil
}

func empty(f *identity.Foreign) bool {
	return len(f.X509) == 0 && len(f.JWT) == 0 && len(f.RevokedKeys) == 0
}

// storeForeign stores the record, or deletes it if it is empty.
func (a *applier) storeForeign(f *identity.Foreign) error {
	if empty(f) {
		return foreignTable.delete(a, f.Source)
	}
	f.Revision = a.index
	return foreignTable.put(a, f)
}

func checkKeyIDConflict(f *identity.Foreign, id string, key []byte) error {
	for _, k := range f.JWT {
		if k.ID == id && !bytes.Equal(k.PublicKey, key) {
			return fmt.Errorf("%w: key %s has the same key ID as a different key that %s publishes. "+
				"Check both clusters, because key IDs do not collide by chance", identity.ErrExists, id, f.Source)
		}
	}
	return nil
}

// checkForeign checks and sorts the roots and the keys.
func (w *Writer) checkForeign(f *identity.Foreign) error {
	var errs []error
	bad := func(format string, args ...any) {
		errs = append(errs,
			fmt.Errorf("%w: keys of %q: "+format, append([]any{identity.ErrInvalid, f.Source}, args...)...))
	}
	maxKeys := maxUpstreamKeys
	if f.Source != identity.SourceUpstream {
		maxKeys = maxForeignKeys
		if len(f.X509) > 0 {
			bad("a downstream cluster (an intermediate CA under this cluster) cannot add root certificates to the " +
				"trust bundle. It can publish only JWT keys")
		}
		if id, err := spiffeid.FromString(f.Source); err != nil || id.TrustDomain() != w.store.td || id.Path() == "" ||
			len(f.Source) > maxSourceBytes {
			bad("cannot add keys to the trust bundle, because their source is neither %q nor a SPIFFE ID in trust "+
				"domain %q. This is a bug in Countersign",
				identity.SourceUpstream, w.store.td.Name())
		}
	}
	if len(f.X509) > maxCerts || len(f.JWT) > maxKeys {
		bad("too many keys (%d roots and %d JWT keys, the limits are %d and %d)",
			len(f.X509), len(f.JWT), maxCerts, maxKeys)
		return errors.Join(errs...)
	}
	for i, der := range f.X509 {
		if err := checkCA(der); err != nil {
			bad("root %d: %v", i+1, err)
		}
	}
	if err := checkCrossChains(f); err != nil {
		bad("cross-certificates: %v", err)
	}
	if err := checkRevokedKeys(f); err != nil {
		bad("revoked keys: %v", err)
	}
	f.X509 = slices.SortedFunc(slices.Values(f.X509), bytes.Compare)
	f.X509 = slices.CompactFunc(f.X509, bytes.Equal)
	f.JWT = slices.SortedFunc(slices.Values(f.JWT), func(a, b identity.JWTKey) int { return cmp.Compare(a.ID, b.ID) })
	for i, k := range f.JWT {
		if k.ID == "" || len(k.ID) > maxKeyIDBytes || !utf8.ValidString(k.ID) {
			bad("invalid key ID of %d bytes (expected 1 to %d bytes of UTF-8)", len(k.ID), maxKeyIDBytes)
		}
		if i > 0 && k.ID == f.JWT[i-1].ID {
			bad("duplicate key ID %q", k.ID)
		}
		if k.NotAfter.IsZero() {
			bad("key %q must have an expiry time", k.ID)
		}
		if err := checkPublicKey(k.PublicKey); err != nil {
			bad("key %q: %v", k.ID, err)
		}
	}
	return errors.Join(errs...)
}

// PutForeign replaces the keys that another cluster of the trust domain publishes in the bundle; an empty set removes
// the source. It returns ErrExists if this cluster or a third has a different key under one of the IDs, and
// ErrExhausted if there are too many sources.
func (w *Writer) PutForeign(ctx context.Context, f identity.Foreign) error {
	if err := w.checkForeign(&f); err != nil {
		return err
	}
	level, what := levelOfForeign(&f), upstreamHistory
	if level == level11 {
		what = "an ML-DSA key of another cluster"
	}
	if err := w.needLevel(level, what); err != nil {
		return err
	}
	return w.do(ctx, putForeign, time.Time{}, f)
}

// Foreign returns what other clusters of the trust domain publish, by source.
func (s *Store) Foreign() []identity.Foreign {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return values(s.view.trusted().foreign)
}
