package store

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/times"
)

var revocationTable = table[revocation.Record]{
	tableInfo: tableInfo{kind: kindRevocation, bucket: "revocations", level: level5},
	key:       (*revocation.Record).Key,
	sample: `{"id":"spiffe://example.org/a","holders":[7],"before":"2030-01-01T01:00:00Z",` +
		`"block_until":"2030-01-01T01:00:00Z","expires_at":"2030-01-02T01:00:00Z","reason":"key leaked",` +
		`"by":"local","created_at":"2030-01-01T00:00:00Z"}`,
	check:    (*revocation.Record).Check,
	needs:    levelOfRevocation,
	revision: revocationIndex,
	notify:   func(c *identity.Change, key string) { c.Revocation = key },
	reindex: func(l *loader, r *revocation.Record) error {
		l.expiry[string(revocationExpiryKey(r))] = ""
		return l.countRevocation(r, 1)
	},
}

func levelOfRevocation(r *revocation.Record) uint32 {
	if r.NamesCluster() || len(r.People) > 0 {
		return level6
	}
	return level5
}

// revocationIndex is not the record's Revision, which is a mark.
func revocationIndex(r *revocation.Record) uint64 {
	if r.ID == revocation.FloorID {
		return 0
	}
	return r.LogIndex()
}

func revocationExpiryKey(r *revocation.Record) []byte {
	return expiryKey(r.ExpiresAt, kindRevocation, r.Key())
}

// quota is a limit on records, with the counter of bucketMeta that it applies to.
type quota struct {
	counter, whose string
	most           uint64
}

// quotasOf returns the limits that a record counts against. A ban has none, because nothing may keep it from working.
// Nor has the removal of a kube cluster, and the upstream's records have counted there.
func quotasOf(r *revocation.Record) []quota {
	_, ofKubeCluster := r.KubeCluster()
	switch {
	case r.Account != "":
		return []quota{
			{metaRevocations + "/acme/" + r.Account, "the clients of ACME account " + r.Account,
				revocation.MaxPerAccount},
			{metaRevocations + "/acme", "ACME clients", revocation.MaxACME},
		}
	case r.Ban || r.Deleted || r.Upstream != nil || (ofKubeCluster && r.Cluster != 0):
		return nil
	}
	return []quota{{metaRevocations, "admins", revocation.Max}}
}

// countRevocation adds 1 or -1 to the record's counters.
func (t state) countRevocation(r *revocation.Record, by int64) error {
	for _, q := range quotasOf(r) {
		var err error
		if n := int64(t.counter(q.counter)) + by; n > 0 {
			err = t.setCounter(q.counter, uint64(n))
		} else {
			err = t.tx.Bucket([]byte(bucketMeta)).Delete([]byte(q.counter))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// Revocation returns the record with the key, which may be a deleted one.
func (s *Store) Revocation(key string) (*revocation.Record, bool) {
	return revocationTable.read(s, key)
}

// AssumeRevocations has Revocations include records that the state may have lost, until it is called again.
func (s *Store) AssumeRevocations(set *revocation.Set) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.assumed, s.view.revoked = set, nil
}

// Revocations returns all records. It returns the same set until one changes.
func (s *Store) Revocations() *revocation.Set {
	s.mu.RLock()
	set, none := s.view.revoked, len(s.view.cached[kindRevocation]) == 0 && s.assumed == nil && s.view.mark == 0
	s.mu.RUnlock()
	if set != nil || none {
		return set
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.view.revoked == nil {
		s.view.revoked = s.assumed.With(revocationTable.list(s.view)...).WithFloor(s.view.mark)
	}
	return s.view.revoked
}

// reviseRevoked follows a change of the table. After a sweep, the next read builds the set again.
func (v *view) reviseRevoked(row cachedRow) {
	if r, saved := row.record.(*revocation.Record); saved && v.revoked != nil {
		v.revoked = v.revoked.With(*r)
	} else {
		v.revoked = nil
	}
}

// Revoke stores a revocation and returns it. Revoking an ID or an agent again also covers the SVIDs that were issued in
// between, and keeps the block unless r has a BlockUntil. Revoking a serial number again changes at most the revision.
// ErrExhausted: a quota is used up.
func (w *Writer) Revoke(ctx context.Context, r revocation.Record) (revocation.Record, error) {
	if err := w.checkRevocation(&r); err != nil {
		return revocation.Record{}, err
	}
	return propose[revocation.Record](ctx, w, putRevocation, time.Time{}, putData[revocation.Record]{Record: r})
}

// RestoreRevocation stores a record that the state has lost, with its revision, unless the state has a newer one.
func (w *Writer) RestoreRevocation(ctx context.Context, r revocation.Record) error {
	if w.store.Level() < level6 { // the backup is older than the file
		r.Cluster, r.At, r.Upstream, r.People = 0, time.Time{}, nil, nil
	}
	if err := w.checkRevocation(&r); err != nil {
		return err
	}
	return w.do(ctx, restoreRevocation, time.Time{}, putData[revocation.Record]{Record: r})
}

func (w *Writer) checkRevocation(r *revocation.Record) error {
	return revocationTable.checkPut(r, w.store.Level())
}

// DeleteRevocation marks a record as deleted, or returns ErrNotFound.
func (w *Writer) DeleteRevocation(ctx context.Context, key string) error {
	return w.do(ctx, deleteRevocation, time.Time{}, keyData{key})
}

// earlierRevocation checks a record, and returns the stored one with its key, or nil.
func (a *applier) earlierRevocation(r *revocation.Record) (*revocation.Record, error) {
	if err := revocationTable.checkPut(r, a.level); err != nil {
		return nil, err
	}
	if err := storable(r); err != nil {
		return nil, err
	}
	return revocationTable.get(a.state, r.Key())
}

func (a *applier) putRevocation(d *putData[revocation.Record]) (any, error) {
	r := &d.Record
	old, err := a.earlierRevocation(r)
	if err != nil {
		return nil, err
	}
	if r.ID == revocation.FloorID {
		return a.putFloor(old, r)
	}
	c, err := a.cluster()
	if err != nil {
		return nil, err
	}
	if c.Name != 0 && r.Serial.IsZero() {
		r.Cluster, r.At = c.Name, r.CreatedAt
	}
	switch r.Deleted = false; {
	case old == nil || old.Deleted:
		for _, q := range quotasOf(r) {
			if a.counter(q.counter) >= q.most {
				return nil, fmt.Errorf("%w: %s have reached the limit of %d unexpired revocations. An admin can "+
					"delete some revocations or rotate the CA. To need fewer revocations, revoke SPIFFE IDs or agents "+
					"instead of single certificates", identity.ErrExhausted, q.whose, q.most)
			}
		}
	case !r.Serial.IsZero():
		return a.repeatRevocation(old)
	default:
		r.Holders = slices.Compact(slices.Sorted(slices.Values(slices.Concat(r.Holders, old.Holders))))
		if r.BlockUntil.IsZero() || !old.Before.Equal(old.BlockUntil) { // else it goes with the block that it came from
			r.Before = times.Later(r.Before, old.Before)
		}
		if r.BlockUntil.IsZero() {
			r.BlockUntil = old.BlockUntil
		}
		r.Ban = r.Ban || old.Ban
		r.People = slices.Compact(slices.Sorted(slices.Values(slices.Concat(r.People, old.People))))
	}
	if old != nil { // it must outlast the copies of the old one
		r.ExpiresAt = times.Later(r.ExpiresAt, old.ExpiresAt)
	}
	return r, a.reviseRevocation(old, r)
}

// repeatRevocation gives a serial number's record a new revision, once in each epoch. Agents and downstream clusters
// may have seen a deletion that the state has lost, and would keep that otherwise.
func (a *applier) repeatRevocation(old *revocation.Record) (any, error) {
	if a.level < level6 {
		return old, nil
	}
	list, err := epochsTable.get(a.state, epochsKey)
	if err != nil {
		return nil, err
	}
	later := func(e epoch.Epoch) bool { return e.Start.Revision > old.LogIndex() }
	if list == nil || !slices.ContainsFunc(list.Epochs, later) {
		return old, nil
	}
	r := new(*old)
	return r, a.reviseRevocation(old, r)
}

// reviseRevocation is replaceRevocation with a revision above all marks so far.
func (a *applier) reviseRevocation(old, r *revocation.Record) error {
	if a.level < level6 {
		return a.reviseAtLevel5(old, r)
	}
	c, err := a.cluster()
	if err != nil {
		return err
	}
	c.Mark++
	if c.Untimed { // a doubtful clock is better than a mark that stolen SVIDs of a lost epoch outrank
		c.Mark = max(c.Mark, revocation.MarkOfSequence(revocation.SequenceAt(r.CreatedAt)))
	}
	r.Revision, r.Index = c.Mark, a.index
	if err := a.replaceRevocation(old, r); err != nil {
		return err
	}
	return a.saveMark(c)
}

func (a *applier) restoreRevocation(d *putData[revocation.Record]) (any, error) {
	r := &d.Record
	old, err := a.earlierRevocation(r)
	if err != nil || (old != nil && old.Revision >= r.Revision && !r.AddsPeopleTo(old)) {
		return nil, err
	}
	if a.level < level6 {
		return nil, a.restoreAtLevel5(old, r)
	}
	c, err := a.cluster()
	if err != nil {
		return nil, err
	}
	r.Revision, r.Index = min(r.Revision, revocation.MaxMark), a.index
	c.Mark = max(c.Mark, r.Revision) // or it would cover new SVIDs too
	if err := a.replaceRevocation(old, r); err != nil {
		return nil, err
	}
	return nil, a.saveMark(c)
}

func (a *applier) deleteRevocation(d *keyData) (any, error) {
	old, err := revocationTable.get(a.state, d.Key)
	if err != nil {
		return nil, err
	}
	if old == nil || old.Deleted {
		return nil, fmt.Errorf("%w: revocation of %.200q. To list the revocations, run: `countersign revocation list`",
			identity.ErrNotFound, d.Key)
	}
	r := *old
	r.Deleted = true
	return nil, a.reviseRevocation(old, &r)
}

// replaceRevocation stores r in place of old, which may be nil.
func (a *applier) replaceRevocation(old, r *revocation.Record) error {
	if old != nil {
		if err := a.unindexRevocation(old); err != nil {
			return err
		}
	}
	if err := a.expiry().Put(revocationExpiryKey(r), nil); err != nil {
		return err
	}
	if err := a.countRevocation(r, 1); err != nil {
		return err
	}
	return revocationTable.save(a, r)
}

func (a *applier) unindexRevocation(r *revocation.Record) error {
	if err := a.expiry().Delete(revocationExpiryKey(r)); err != nil {
		return err
	}
	return a.countRevocation(r, -1)
}

func (a *applier) sweepRevocation(key string) error {
	r, err := revocationTable.get(a.state, key)
	if err != nil || r == nil {
		return fmt.Errorf("the expiry index is damaged: revocation: %v", err)
	}
	if err := a.unindexRevocation(r); err != nil {
		return err
	}
	return revocationTable.remove(a, key)
}
