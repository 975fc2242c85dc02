package store

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

const migrationKey = "spire"

// The migration reaches the view with the bundle: see loadTrust.
var migrationTable = table[identity.Migration]{
	tableInfo: tableInfo{kind: kindMigration, bucket: "migrations", level: level4},
	key:       func(*identity.Migration) string { return migrationKey },
	sample: `{"phase":"active","address":"spire:8081","sync_time":300000000000,` +
		`"roots":[{"cert":"AA==","tainted":true}],` +
		`"jwt":[{"id":"a","public_key":"AA==","not_after":"2027-01-01T00:00:00Z"}],` +
		`"given":[{"kind":"jwt","id":"b","digest":"00","not_after":"2027-01-01T00:00:00Z","synced":true}],` +
		`"entry_admins":["spiffe://example.org/a"],"configured_admins":["spiffe://example.org/b"],` +
		`"longest_ttl":3600000000000,"unused_since":"2026-01-01T00:00:00Z"}`,
	check:    (*identity.Migration).Check,
	needs:    levelOfMigration,
	revision: func(r *identity.Migration) uint64 { return r.Revision },
}

func levelOfMigration(m *identity.Migration) uint32 {
	if m.PublishMLDSA || m.Keys().PostQuantumKeys() != nil {
		return level11
	}
	return level4
}

// PutMigration replaces the migration from SPIRE. m.Revision must be that of the stored record, or 0 if there is none;
// otherwise the error is ErrPrecondition. So it is for an active migration while the bundle has an upstream's root.
func (w *Writer) PutMigration(ctx context.Context, m identity.Migration) error {
	if err := m.Check(); err != nil {
		return err
	}
	if levelOfMigration(&m) == level11 {
		if err := w.needLevel(level11, "a migration with ML-DSA keys"); err != nil {
			return err
		}
	}
	return w.do(ctx, putMigration, time.Time{}, m)
}

func (a *applier) putMigration(m *identity.Migration) (any, error) {
	if err := m.Check(); err != nil {
		return nil, err
	}
	before, err := a.trust()
	if err != nil {
		return nil, err
	}
	var stored uint64
	if before.migration != nil {
		stored = before.migration.Revision
	}
	if m.Revision != stored {
		return nil, fmt.Errorf("%w: someone else changed the migration at the same time. Try again",
			identity.ErrPrecondition)
	}
	if m.Active() && before.hasUpstream() {
		return nil, errUpstreamDuringMigration
	}
	m.Revision = a.index
	if err := migrationTable.put(a, m); err != nil {
		return nil, err
	}
	return nil, a.trustChanged(before)
}

// errUpstreamDuringMigration refuses whichever comes second: an active migration, or an upstream's root in the bundle.
// If SPIRE's authority chained to that root, it could sign a member's certificate. Comparing roots would not rule that
// out, because a CA can be cross-signed, and SPIRE can change its upstream without asking.
var errUpstreamDuringMigration = fmt.Errorf("%w: an upstream CA cannot be used during a migration from SPIRE. "+
	"Remove ca.upstream from every member (docs/migrate/from-spire.md)", identity.ErrPrecondition)

// hasUpstream reports whether the bundle has a key of an upstream.
func (v *trust) hasUpstream() bool {
	below := func(r *identity.Authority) bool { return len(r.Roots) > 0 && r.State.Vouched() }
	above := func(f *identity.Foreign) bool { return f.Source == identity.SourceUpstream }
	return slices.ContainsFunc(v.authorities, below) || slices.ContainsFunc(v.foreign, above)
}

// spireKeys returns the keys of an active migration that the bundle lacks; nil: none.
func spireKeys(b *identity.Bundle, m *identity.Migration) *identity.SPIREKeys {
	if !m.Active() {
		return nil
	}
	keys := &identity.SPIREKeys{JWT: map[string][]byte{}}
	for _, r := range m.Roots {
		if !slices.ContainsFunc(b.X509, func(own []byte) bool { return bytes.Equal(own, r.Cert) }) {
			keys.X509 = append(keys.X509, r.Cert)
		}
	}
	for _, k := range m.JWT {
		if b.JWT[k.ID] == nil {
			keys.JWT[k.ID] = k.PublicKey
		}
	}
	if len(keys.X509)+len(keys.JWT) == 0 {
		return nil
	}
	return keys
}

// Migration returns the current or last migration from SPIRE; nil: there never was one.
func (s *Store) Migration() *identity.Migration {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.trusted().migration
}

// WorkloadBundle returns Bundle().ForWorkloads(). The same pointer means the same content.
func (s *Store) WorkloadBundle() *identity.Bundle {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.trusted().forWorkloads
}

// CheckNoPowerInSPIRE refuses, with ErrDenied, an X.509-SVID that would have power over SPIRE. Whoever may write
// entries here could otherwise add a root to SPIRE's bundle, which all workloads would trust. That lasts after an
// abort, for as long as SPIRE has one of our current roots.
func (s *Store) CheckNoPowerInSPIRE(id spiffeid.ID) error {
	s.mu.RLock()
	t := s.view.trusted()
	s.mu.RUnlock()
	switch m := t.migration; {
	case m == nil || m.Phase == identity.MigrationFinished || !m.EmpowersInSPIRE(id):
	case m.Active():
		return fmt.Errorf("%w: cannot issue this SPIFFE ID, because it has server, agent or admin privileges in "+
			"SPIRE. SPIRE trusts this cluster during the migration. Remove the privileges in SPIRE, or finish the "+
			"migration (docs/migrate/from-spire.md)",
			identity.ErrDenied)
	case slices.ContainsFunc(t.bundle.X509, func(der []byte) bool { return m.GivenIndex(der) >= 0 }):
		return fmt.Errorf("%w: this SPIFFE ID has privileges in SPIRE, and SPIRE still trusts this cluster's root. "+
			"To issue the ID, first rotate the root (docs/operate/rotation.md). If SPIRE is gone, run instead: "+
			"`countersign migrate spire finish --force`", identity.ErrDenied)
	}
	return nil
}
