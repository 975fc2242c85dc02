package migration

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/spire-api-sdk/proto/spire/api/types"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/store/bundlesize"
)

// This file decides which keys are SPIRE's and which are ours. It does no I/O.

// ownKey is a root or JWT key of our bundle.
type ownKey struct {
	identity.GivenKey
	der []byte
}

// toGive returns the keys of our bundle that SPIRE needs from us.
func (s *Service) toGive() (keys []ownKey) {
	add := func(kind identity.AuthorityKind, id string, der []byte, notAfter time.Time) {
		keys = append(keys, ownKey{
			identity.GivenKey{Kind: kind, ID: id, Digest: identity.KeyDigest(der), NotAfter: notAfter.UTC()}, der,
		})
	}
	own, now := s.cfg.Store.Bundle(), s.cfg.Now()
	for _, der := range own.X509 {
		root, err := x509.ParseCertificate(der)
		if err == nil && now.Before(root.NotAfter) {
			add(identity.AuthorityX509, hex.EncodeToString(root.SubjectKeyId), der, root.NotAfter)
		}
	}
	ends := map[string]time.Time{}
	for _, f := range s.cfg.Store.Foreign() {
		for _, k := range f.JWT {
			ends[k.ID] = k.NotAfter
		}
	}
	for _, a := range s.cfg.Store.Authorities() {
		ends[a.ID] = a.NotAfter
	}
	for _, kid := range slices.Sorted(maps.Keys(own.JWT)) {
		if now.Before(ends[kid]) {
			add(identity.AuthorityJWT, kid, own.JWT[kid], ends[kid])
		}
	}
	return keys
}

// checkNoUpstream refuses a bundle with a root that this cluster did not make. SPIRE's keys could chain to that root,
// and SPIRE would have to trust every CA below it for good. The store enforces this rule for as long as a migration
// lasts; here it comes early, with advice.
func (s *Service) checkNoUpstream() error {
	authorities := s.cfg.Store.Authorities()
	for _, der := range s.cfg.Store.Bundle().X509 {
		made := func(a identity.Authority) bool { return len(a.Roots) == 0 && bytes.Equal(a.Cert, der) }
		if !slices.ContainsFunc(authorities, made) {
			return fmt.Errorf("%w: cannot migrate from SPIRE safely while the bundle contains an upstream CA's root. "+
				"Migrate to a cluster without ca.upstream, or give this cluster its own root. See \"If you use an "+
				"upstream CA\" in docs/migrate/from-spire.md",
				identity.ErrPrecondition)
		}
	}
	return nil
}

// merge returns the record as it should be, given SPIRE's bundle, and the keys that this bundle lacks. Those must be on
// record before they are appended: after a crash, they would otherwise come back as SPIRE's.
func (s *Service) merge(old *identity.Migration, theirs *published) (*identity.Migration, []ownKey, error) {
	m := *old
	m.Given = slices.DeleteFunc(slices.Clone(old.Given), func(k identity.GivenKey) bool {
		return k.NotAfter.Before(theirs.signedAt)
	})
	var missing []ownKey
	for _, k := range s.toGive() {
		i := m.GivenIndex(k.der)
		if i < 0 {
			i, m.Given = len(m.Given), append(m.Given, k.GivenKey)
		}
		if k.NotAfter = m.Given[i].NotAfter; !theirs.has(k) {
			m.Given[i].Synced, missing = false, append(missing, k)
		}
	}
	// An expired key that was dropped stays out, although several servers behind one address differ in signedAt.
	live := func(end time.Time, held bool) bool {
		return !end.Before(theirs.signedAt) && (held || !end.Before(s.cfg.Now()))
	}
	m.Roots, m.JWT = nil, nil
	for _, r := range theirs.X509Authorities {
		certs, _ := x509.ParseCertificates(r.Asn1) // SPIRE accepts several in one value
		for _, cert := range certs {
			if live(cert.NotAfter, old.HasRoot(cert.Raw)) {
				s.addRoot(&m, cert, r.Tainted)
			}
		}
	}
	for _, k := range theirs.JwtAuthorities {
		held := slices.ContainsFunc(old.JWT, func(o identity.JWTKey) bool { return o.ID == k.KeyId })
		if k.ExpiresAt == 0 || live(time.Unix(k.ExpiresAt, 0), held) {
			s.addJWTKey(&m, k)
		}
	}
	theirs.ignored = s.leaveOutExcess(&m, old)
	if n := countUnusable(theirs); n > 0 {
		theirs.ignored = append(theirs.ignored, fmt.Sprintf("%s of SPIRE's bundle cannot be used, because the type "+
			"or the size is not supported", prose.Count(n, "key", "keys")))
	}
	if len(m.Roots) == 0 && len(theirs.ignored) > 0 {
		return nil, nil, fmt.Errorf("%w: no root of the SPIRE server at %s can be stored: %s",
			identity.ErrPrecondition, m.Address, strings.Join(theirs.ignored, "; "))
	}
	if len(m.Roots) == 0 { // keeping the last ones is safer than never verifying the server again
		return nil, nil, fmt.Errorf("%w: the bundle from the SPIRE server at %s contains no SPIRE root certificate",
			identity.ErrPrecondition, m.Address)
	}
	slices.SortFunc(m.Roots, func(a, b identity.SPIRERoot) int { return bytes.Compare(a.Cert, b.Cert) })
	slices.SortFunc(m.JWT, func(a, b identity.JWTKey) int { return cmp.Compare(a.ID, b.ID) })
	m.LongestTTL = max(m.LongestTTL, theirs.defaultTTL)
	return &m, missing, m.Check()
}

// leaveOutExcess removes the ML-DSA keys that the cluster cannot store, and says so.
func (s *Service) leaveOutExcess(m, old *identity.Migration) (notes []string) {
	level, limit := s.cfg.Store.Level(), bundlesize.Largest()
	excess := bundlesize.Excess(m.Keys(), old.Keys(), level, limit)
	if len(excess) == 0 {
		return nil
	}
	listed := func(der []byte) bool { return slices.Contains(excess, identity.KeyDigest(der)) }
	m.Roots = slices.DeleteFunc(m.Roots, func(r identity.SPIRERoot) bool { return listed(r.Cert) })
	m.JWT = slices.DeleteFunc(m.JWT, func(k identity.JWTKey) bool { return listed(k.PublicKey) })
	return []string{fmt.Sprintf("this cluster ignores %s of SPIRE, because %s",
		prose.Count(len(excess), "ML-DSA key", "ML-DSA keys"), bundlesize.WhyExcess(level, limit))}
}

// countUnusable counts the keys of SPIRE's bundle that are skipped for their type or size.
func countUnusable(theirs *published) (n int) {
	for _, r := range theirs.X509Authorities {
		certs, err := x509.ParseCertificates(r.Asn1)
		unusable := func(c *x509.Certificate) bool { return !usable(c.RawSubjectPublicKeyInfo) }
		if err != nil || slices.ContainsFunc(certs, unusable) {
			n++
		}
	}
	for _, k := range theirs.JwtAuthorities {
		if !usable(k.PublicKey) {
			n++
		}
	}
	return n
}

// addRoot adds a root of SPIRE's bundle, unless it is or was ours. A root with our name never counts, whoever made it:
// clients tell the two sides' roots apart by that name.
func (s *Service) addRoot(m *identity.Migration, cert *x509.Certificate, tainted bool) {
	if cert.IsCA && usable(cert.RawSubjectPublicKeyInfo) && !identity.NamedAsOurs(cert) && m.GivenIndex(cert.Raw) < 0 &&
		!m.HasRoot(cert.Raw) && !s.cfg.Compromised.HasCertificate(cert) && identity.CheckCANames(cert) == nil {
		m.Roots = append(m.Roots, identity.SPIRERoot{Cert: cert.Raw, Tainted: tainted})
	}
}

// addJWTKey adds a JWT key of SPIRE's bundle, unless it is or was ours.
func (s *Service) addJWTKey(m *identity.Migration, k *types.JWTKey) {
	wasOurs := slices.ContainsFunc(s.cfg.Store.Authorities(), func(a identity.Authority) bool {
		return a.ID == k.KeyId || bytes.Equal(a.PublicKey, k.PublicKey)
	})
	if wasOurs || k.KeyId == "" || m.GivenIndex(k.PublicKey) >= 0 || s.cfg.Compromised.Has(k.PublicKey) ||
		!usable(k.PublicKey) || slices.ContainsFunc(m.JWT, func(o identity.JWTKey) bool { return o.ID == k.KeyId }) {
		return
	}
	key := identity.JWTKey{ID: k.KeyId, PublicKey: k.PublicKey}
	if end := time.Unix(k.ExpiresAt, 0).UTC(); k.ExpiresAt > 0 && end.Year() > 1970 && end.Year() <= 9999 {
		key.NotAfter = end // JSON has no later dates
	}
	m.JWT = append(m.JWT, key)
}

// usable reports whether a public key (PKIX) is of a type and size that every kind of bundle can hold. Others are
// skipped: SPIRE could not remove one that somebody appended, so an error would last.
func usable(der []byte) bool {
	key, err := x509.ParsePKIXPublicKey(der)
	return err == nil && identity.CheckJWTKey(key) == nil
}

// has reports whether SPIRE's bundle has a key of ours.
func (p *published) has(k ownKey) bool {
	if k.Kind == identity.AuthorityX509 {
		return slices.ContainsFunc(p.X509Authorities, func(r *types.X509Certificate) bool {
			return bytes.Equal(r.Asn1, k.der)
		})
	}
	return slices.ContainsFunc(p.JwtAuthorities, func(theirs *types.JWTKey) bool {
		return theirs.KeyId == k.ID && bytes.Equal(theirs.PublicKey, k.der)
	})
}

// withUsage returns the record with what was found in SPIRE at the given time.
func withUsage(old *identity.Migration, u *usage, now time.Time) *identity.Migration {
	m := *old
	m.EntryAdmins, m.LongestTTL = u.admins, max(m.LongestTTL, u.longestTTL)
	switch {
	case u.agents > 0 || u.downstreams > 0:
		m.UnusedSince = time.Time{}
	case m.UnusedSince.IsZero():
		m.UnusedSince = now.UTC()
	}
	return &m
}

// Lacks is authority.GatesConfig.SPIRELacks.
func (s *Service) Lacks(a *identity.Authority) string {
	m := s.cfg.Store.Migration()
	if !m.Active() || !lacks(m, a) {
		return ""
	}
	return fmt.Sprintf("SPIRE must serve the new key for %v, so that its agents receive it (see \"countersign "+
		"migrate spire status\")", m.SyncTime)
}

// lacks reports whether SPIRE's agents may not have the key that verifies what an authority signs.
func lacks(m *identity.Migration, a *identity.Authority) bool {
	der := a.PublicKey
	if a.Kind == identity.AuthorityX509 {
		der = a.Cert
	}
	i := m.GivenIndex(der)
	return i < 0 || !m.Given[i].Synced
}
