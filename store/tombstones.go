package store

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"slices"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/secretdb"
)

// Tombstones tell a secret that was destroyed from one that a restore has lost, whose copies must stay.

// Replicas must agree on these.
const (
	// At maxTombstones, all but the newest keptTombstones are dropped.
	maxTombstones, keptTombstones = 1152, 1024
	// droppedTombstones names the record that stands for all names without one. No secret has that name.
	droppedTombstones = secret.Root
)

// secretTombstone records the last destruction of a secret or of one of its versions.
type secretTombstone struct {
	Name     string `json:"name"` // see tombstoneName
	Revision uint64 `json:"revision"`
	Whole    uint64 `json:"whole,omitempty"` // the log index of the last destruction of all versions
	Put      uint64 `json:"put,omitempty"`   // the log index of the last put, if versions remain
}

// tombstoneName is a hash, so that a destroyed secret's name leaves the disk with its value.
func tombstoneName(name string) string {
	sum := sha256.Sum256([]byte(name))
	return hex.EncodeToString(sum[:])
}

var tombstoneTable = table[secretTombstone]{
	tableInfo: tableInfo{kind: kindTombstone, bucket: "secret_tombstones", level: level6},
	key:       func(r *secretTombstone) string { return r.Name },
	sample:    `{"name":"a","revision":1}`,
	revision:  func(r *secretTombstone) uint64 { return r.Revision },
}

// SecretEvents returns the log indexes of a name's last put, if the secret exists, and of its last destruction as a
// whole. Zero means never. If its tombstone may have been dropped, destroyed is an upper bound.
func (s *Store) SecretEvents(name string) (put, destroyed uint64, err error) {
	err = s.db.View(func(tx *bbolt.Tx) error {
		put, destroyed, err = state{tx}.secretEvents(name)
		return err
	})
	return put, destroyed, err
}

func (t state) secretEvents(name string) (put, destroyed uint64, _ error) {
	last, err := tombstoneTable.get(t, tombstoneName(name))
	if err == nil && last == nil {
		last, err = tombstoneTable.get(t, droppedTombstones)
	}
	if err != nil {
		return 0, 0, err
	}
	found, err := secretdb.In(t.tx).Get(name)
	if err == nil {
		put = found.Revision
	} else if !errors.Is(err, identity.ErrNotFound) {
		return 0, 0, err
	}
	if last == nil {
		return put, 0, nil
	}
	if last.Put != 0 && last.Revision == put { // the destruction of a version has raised the secret's revision
		put = last.Put
	}
	return put, last.Whole, nil
}

// countTombstones takes the count from the bucket's sequence, where putTombstone caches it. That is no part of the
// replicated state: it is zero after a snapshot is restored, and the records are then counted once.
func (t state) countTombstones() (uint64, error) {
	bucket := tombstoneTable.in(t)
	count := bucket.Sequence()
	if count > 0 {
		return count, nil
	}
	err := bucket.ForEach(func(_, _ []byte) error {
		count++
		return nil
	})
	return count, err
}

func (a *applier) putTombstone(r *secretTombstone) error {
	count, err := a.countTombstones()
	if err != nil {
		return err
	}
	if !tombstoneTable.has(a.state, r.Name) {
		count++
	}
	if err := tombstoneTable.put(a, r); err != nil {
		return err
	}
	if count < maxTombstones {
		return tombstoneTable.in(a.state).SetSequence(count)
	}
	if err := tombstoneTable.in(a.state).SetSequence(0); err != nil {
		return err
	}
	all, err := tombstoneTable.all(a.state)
	if err != nil {
		return err
	}
	slices.SortStableFunc(all, func(x, y *secretTombstone) int { return cmp.Compare(x.Revision, y.Revision) })
	dropped := secretTombstone{Name: droppedTombstones}
	for _, old := range all[:len(all)-keptTombstones] {
		dropped.Revision, dropped.Whole = old.Revision, max(dropped.Whole, old.Whole)
		if err := tombstoneTable.delete(a, old.Name); err != nil {
			return err
		}
	}
	return tombstoneTable.put(a, &dropped)
}

// destroyVersions destroys, and from level 6 on leaves a tombstone.
func (a *applier) destroyVersions(d *secretdb.Destroy) ([]secret.Version, error) {
	if a.level < level6 || secret.Reserved(d.Name) {
		return a.secrets().Destroy(d, a.index)
	}
	old, err := a.secrets().Get(d.Name)
	if err != nil {
		return nil, err
	}
	r := secretTombstone{Name: tombstoneName(d.Name), Revision: a.index, Whole: a.index}
	if d.Version != 0 && len(old.Versions) > 1 {
		if r.Put, r.Whole, err = a.secretEvents(d.Name); err != nil {
			return nil, err
		}
	}
	gone, err := a.secrets().Destroy(d, a.index)
	if err != nil {
		return nil, err
	}
	return gone, a.putTombstone(&r)
}

type destroyCopiesData struct {
	Name string `json:"name"`
}

// DestroySecretCopies records the destruction of a name that has no secret, which withdraws the copies from a lost
// history. It returns secret.ErrConflict if there is such a secret.
func (w *Writer) DestroySecretCopies(ctx context.Context, name string) error {
	_, err := propose[secretTombstone](ctx, w, destroySecretCopies, time.Time{}, destroyCopiesData{name})
	return err
}

func (a *applier) destroySecretCopies(d *destroyCopiesData) (any, error) {
	if err := secret.CheckName(d.Name); err != nil {
		return nil, err
	}
	if _, err := a.secrets().Get(d.Name); err == nil {
		return nil, secret.ErrConflict
	} else if !errors.Is(err, identity.ErrNotFound) {
		return nil, err
	}
	r := secretTombstone{Name: tombstoneName(d.Name), Revision: a.index, Whole: a.index}
	a.changed(change{secret: d.Name})
	return r, a.putTombstone(&r)
}
