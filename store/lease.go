package store

import (
	"context"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

var databaseTable = table[secret.Database]{
	tableInfo: tableInfo{kind: kindDatabase, bucket: "databases", level: level3},
	name:      "database",
	key:       func(r *secret.Database) string { return r.Name },
	sample:    `{"name":"shop"}`,
	check:     (*secret.Database).Check,
	stamp:     func(r *secret.Database) *uint64 { return &r.Revision },
	notify:    func(c *identity.Change, name string) { c.Database = name },
	rewrite: func(r *secret.Database, _ time.Time) (changed bool) {
		changed, r.Restored = !r.Restored, true
		return changed
	},
}

var leaseTable = table[secret.Lease]{
	tableInfo: tableInfo{kind: kindLease, bucket: "leases", level: level3},
	name:      "lease",
	key:       (*secret.Lease).Key,
	sample: `{"id":"aaaaaaaaaaaaaaaaaaaaaaaaaa","database":"shop","identity":"spiffe://example.org/a",` +
		`"created_at":"2026-01-01T00:00:00Z","expires_at":"2026-01-01T01:00:00Z"}`,
	check: (*secret.Lease).Check,
	needs: func(r *secret.Lease) uint32 {
		if r.Roots != 0 {
			return level11
		}
		if r.RenewOnly || r.Refusal != "" || r.Failure != "" || r.Dropped || r.RoleOID != "" {
			return level10
		}
		if !r.ExtendedAt.IsZero() || r.ExtendedBy != "" {
			return level6
		}
		if r.Serial != "" || r.Mark != 0 {
			return level5
		}
		return level3
	},
	stamp:  func(r *secret.Lease) *uint64 { return &r.Revision },
	notify: func(c *identity.Change, key string) { c.Database, c.Lease, _ = strings.Cut(key, "/") },
}

// Database returns a database's record.
func (s *Store) Database(name string) (*secret.Database, bool) { return databaseTable.read(s, name) }

// Databases returns all, ordered by name.
func (s *Store) Databases() []secret.Database { return databaseTable.readAll(s) }

// Lease returns one lease of a database.
func (s *Store) Lease(database, id string) (*secret.Lease, bool) {
	return leaseTable.read(s, database+"/"+id)
}

// Leases returns the leases of a database, or of all for an empty name, ordered by key.
func (s *Store) Leases(database string) (out []*secret.Lease) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if database != "" {
		database += "/"
	}
	rows := s.view.cached[kindLease]
	for i, _ := leaseTable.search(s.view, database); i < len(rows) && strings.HasPrefix(rows[i].key, database); i++ {
		out = append(out, rows[i].record.(*secret.Lease))
	}
	return out
}

// PutDatabase creates a record that has no revision, and otherwise replaces the one with that revision.
func (w *Writer) PutDatabase(ctx context.Context, d secret.Database) (secret.Database, error) {
	return databaseTable.proposePut(ctx, w, d, d.Revision != 0, d.Revision)
}

// DeleteDatabase removes a database's record, but neither its leases nor its settings.
func (w *Writer) DeleteDatabase(ctx context.Context, name string) error {
	return databaseTable.proposeDelete(ctx, w, name)
}

// PutLease creates a lease that has no revision, and otherwise replaces the one with that revision.
func (w *Writer) PutLease(ctx context.Context, l secret.Lease) (secret.Lease, error) {
	return leaseTable.proposePut(ctx, w, l, l.Revision != 0, l.Revision)
}

// DeleteLease removes a lease by its key.
func (w *Writer) DeleteLease(ctx context.Context, key string) error {
	return leaseTable.proposeDelete(ctx, w, key)
}
