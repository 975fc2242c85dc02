package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/entryset"
)

func (v *view) loadEntry(r *entryRecord) {
	v.addEntry(r)
	v.rules.Add(&r.Entry)
}

func (v *view) addEntry(r *entryRecord) {
	v.entries.Add(r.Created, &r.Entry)
	v.longestX509, v.longestJWT = max(v.longestX509, r.X509TTL), max(v.longestJWT, r.JWTTTL)
	if r.Downstream {
		all := append(slices.Clone(v.downstream[r.SPIFFEID]), r)
		slices.SortFunc(all, compareExpiry)
		v.downstream[r.SPIFFEID] = all
	}
	if r.Power() != "" {
		v.admins[r.SPIFFEID] = append(slices.Clone(v.admins[r.SPIFFEID]), &r.Entry)
	}
}

// removeEntry returns the entry, or nil if there is none.
func (v *view) removeEntry(id string) *identity.Entry {
	old := v.entries.Remove(id)
	if old == nil {
		return nil
	}
	if old.Downstream {
		without(v.downstream, old.SPIFFEID, func(r *entryRecord) bool { return r.ID == id })
	}
	if old.Power() != "" {
		without(v.admins, old.SPIFFEID, func(e *identity.Entry) bool { return e.ID == id })
	}
	return old
}

// Entry returns the entry with the ID.
func (s *Store) Entry(id string) (*identity.Entry, bool) {
	s.mu.RLock()
	p, ok := s.view.entries.Get(id)
	s.mu.RUnlock()
	if ok {
		return p.Entry(), true
	}
	return nil, false
}

// Match returns the entries whose selectors are all among sel, the earliest created first: that one is the
// workload's default. Expired ones are among them until they are swept: see Entry.Expired. Those that the
// workload's Kubernetes cluster excludes are not.
func (s *Store) Match(sel []identity.Selector) []*identity.Entry {
	if !slices.IsSorted(sel) {
		sel = identity.SortSelectors(slices.Clone(sel))
	}
	s.mu.RLock()
	found := s.view.entries.Match(make([]entryset.Packed, 0, 8), sel)
	s.mu.RUnlock()
	return s.dropExcluded(entryset.OldestFirst(found), sel)
}

// MatchUnknownNames returns the entries that need something that may be unknown, and that may match a process with
// these selectors (sorted), some of which are marks for the unknown. Expired ones are among them, as for Match.
func (s *Store) MatchUnknownNames(sel []identity.Selector) []*identity.Entry {
	s.mu.RLock()
	found := s.view.entries.MatchUnknownNames(sel)
	s.mu.RUnlock()
	return entryset.OldestFirst(found)
}

// FactsMatter reports whether an entry could match a workload with these selectors, if its labels or owner were known.
func (s *Store) FactsMatter(sel []identity.Selector) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.entries.FactsMatter(sel)
}

// Interests returns the facts that entries select on, by kube cluster. It omits clusters that have none.
func (s *Store) Interests() map[string]identity.Interest {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.entries.Interests()
}

// LongestEntryTTLs returns the longest SVID lifetimes that any entry has had since the state was opened or restored.
func (s *Store) LongestEntryTTLs() (x509, jwt time.Duration) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.longestX509, s.view.longestJWT
}

// DownstreamIDs returns the SPIFFE IDs that downstream entries have, sorted.
func (s *Store) DownstreamIDs() []string {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return slices.Sorted(maps.Keys(s.view.downstream))
}

// Downstream returns the first of DownstreamEntries.
func (s *Store) Downstream(id string) (*identity.Entry, bool) {
	if all := s.DownstreamEntries(id); len(all) > 0 {
		return all[0], true
	}
	return nil, false
}

// DownstreamEntries returns the downstream entries with exactly this SPIFFE ID, the one that lasts longest first. They
// may have expired and not be swept yet: see Entry.Expired.
func (s *Store) DownstreamEntries(id string) []*identity.Entry {
	s.mu.RLock()
	defer s.mu.RUnlock()
	var out []*identity.Entry
	for _, r := range s.view.downstream[id] {
		out = append(out, &r.Entry)
	}
	return out
}

// AdminEntries returns the entries that give an admin role to exactly this SPIFFE ID, in a slice that never changes.
// Some may have expired and not be swept yet: see Entry.Expired.
func (s *Store) AdminEntries(id string) []*identity.Entry {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.admins[id]
}

// compareExpiry orders entries by latest expiry, and then oldest first.
func compareExpiry(a, b *entryRecord) int {
	switch {
	case a.ExpiresAt.Equal(b.ExpiresAt):
		return cmp.Or(cmp.Compare(a.Created, b.Created), cmp.Compare(a.ID, b.ID))
	case a.ExpiresAt.IsZero():
		return -1
	case b.ExpiresAt.IsZero():
		return 1
	}
	return b.ExpiresAt.Compare(a.ExpiresAt)
}

// Entries returns up to limit entries (0: DefaultPage) with IDs above after, in order. next is the after of the next
// page, or empty at the end. Paging returns each entry that exists throughout exactly once, despite concurrent writes.
func (s *Store) Entries(after string, limit int) (page []*identity.Entry, next string) {
	keys, next := s.keys(kindEntry, after, limit)
	for _, k := range keys {
		if e, ok := s.Entry(k); ok {
			page = append(page, e)
		}
	}
	return page, next
}

// checkEntry checks an entry and sorts its selectors. old is the entry that it replaces, or nil.
func (w *Writer) checkEntry(old, e *identity.Entry) error {
	e.Selectors = identity.SortSelectors(slices.Clone(e.Selectors))
	if err := errors.Join(checkName("entry ID", e.ID), identity.CheckChange(w.store.td, old, e)); err != nil {
		return err
	}
	return w.needLevel(needOfEntry(e))
}

// CreateEntry stores a new entry under the ID that the caller chose, and returns it with its creation time and
// revision. ErrExists: the ID is taken, or another entry (named) has the same selectors and SPIFFE ID.
func (w *Writer) CreateEntry(ctx context.Context, now time.Time, e identity.Entry) (identity.Entry, error) {
	if err := w.checkEntry(nil, &e); err != nil {
		return identity.Entry{}, err
	}
	if e.Expired(now) {
		return identity.Entry{}, fmt.Errorf("%w: the entry's expiry time %s is in the past",
			identity.ErrInvalid, e.ExpiresAt.Format(time.RFC3339))
	}
	return propose[identity.Entry](ctx, w, createEntry, now, &e)
}

// UpdateEntry replaces all fields of an entry except its ID and creation time. It returns ErrPrecondition if ifRevision
// is neither zero nor current.
func (w *Writer) UpdateEntry(ctx context.Context, now time.Time, e identity.Entry,
	ifRevision uint64) (identity.Entry, error) {
	old, _ := w.store.Entry(e.ID)
	if err := w.checkEntry(old, &e); err != nil {
		return identity.Entry{}, err
	}
	return propose[identity.Entry](ctx, w, updateEntry, now, &updateEntryData{Entry: e, IfRevision: ifRevision})
}

// DeleteEntry removes an entry, or returns ErrNotFound.
func (w *Writer) DeleteEntry(ctx context.Context, id string) error {
	return w.do(ctx, deleteEntry, time.Time{}, keyData{id})
}
