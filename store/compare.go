package store

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/secretdb"
)

// Difference names a record that a saved copy and the present state do not share. It holds none of the record's
// contents.
type Difference struct {
	Table string `json:"table"`
	Name  string `json:"name"`
	// In is "copy" or "cluster" if only that side has the record, and "both" if its contents differ.
	In string `json:"in"`
	// Newer says that the cluster wrote the record at an index beyond the copy's, which may explain the difference.
	Newer bool `json:"newer,omitempty"`
	// Lost is "ban", "revocation", "key", "secret" or "rule" if the copy may hold one that the cluster lacks. A secret
	// may also have been destroyed on purpose, which leaves no trace in the state.
	Lost string `json:"lost,omitempty"`
}

// Comparison is the result of Compare.
type Comparison struct {
	CopyIndex    uint64       `json:"copy_index"`
	CopySequence uint64       `json:"copy_sequence"` // of the bundle
	ClusterIndex uint64       `json:"cluster_index"`
	Differences  []Difference `json:"differences"` // those with Lost come first
}

// Compare lists the records in which a snapshot differs from the present state.
func (s *Store) Compare(saved io.Reader) (Comparison, error) {
	var c Comparison
	if err := s.db.View(func(tx *bbolt.Tx) error { return c.fill(state{tx}, newSnapshotReader(saved)) }); err != nil {
		return Comparison{}, fmt.Errorf("comparing a snapshot with the state: %w", err)
	}
	slices.SortFunc(c.Differences, func(a, b Difference) int {
		return cmp.Or(cmp.Compare(b.Lost, a.Lost), cmp.Compare(a.Table, b.Table), cmp.Compare(a.Name, b.Name))
	})
	return c, nil
}

func (c *Comparison) fill(t state, in *snapshotReader) error {
	h, err := in.header()
	if err != nil {
		return err
	}
	c.CopyIndex, c.CopySequence, c.ClusterIndex = h.revision, h.sequence, t.counter(metaApplied)
	type recordID struct {
		kind kind
		key  string
	}
	inCopy := map[recordID]bool{}
	err = in.each(func(k kind, key string, value []byte) error {
		inCopy[recordID{k, key}] = true
		saved, err := new(recordChecker).decode(k, key, value)
		if err != nil {
			return err
		}
		return c.add(t, k, key, saved.value())
	})
	if err != nil {
		return err
	}
	return t.eachRecord(func(k kind, key, _ []byte) error {
		if inCopy[recordID{k, string(key)}] {
			return nil
		}
		return c.add(t, k, string(key), nil)
	})
}

// add compares a record of the copy, or nil, with the state's.
func (c *Comparison) add(t state, k kind, key string, saved any) error {
	r, err := t.record(k, key)
	if err != nil {
		return err
	}
	d := Difference{Table: "secrets", Name: key, In: "copy"}
	var live any
	if r != nil {
		live, d.In, d.Newer = r.value(), "both", r.summarize(new(Summary)) > c.CopyIndex
	}
	if reflect.DeepEqual(saved, live) {
		return nil
	}
	if saved == nil {
		d.In = "cluster"
	}
	if k != kindSecret {
		d.Table = tableOf(k).info().bucket
	}
	switch r := cmp.Or(saved, live).(type) {
	case *entryRecord:
		d.Name += " " + r.SPIFFEID
	case *identity.JoinToken:
		d.Name = r.ID // its key is the hash of a credential
	}
	d.Lost = lost(saved, live)
	c.Differences = append(c.Differences, d)
	return nil
}

// record returns nil if there is no such record.
func (t state) record(k kind, key string) (anyRecord, error) {
	if k == kindSecret {
		s, err := secretdb.In(t.tx).Get(key)
		if errors.Is(err, identity.ErrNotFound) {
			return nil, nil
		}
		return secretRecord{secretdb.Record{Secret: s}}, err
	}
	if raw := t.table(k).Get([]byte(key)); raw != nil {
		return tableOf(k).parse(key, raw)
	}
	return nil, nil
}

// lost computes Difference.Lost for two records that differ. Either may be nil.
func lost(saved, live any) string {
	switch s := saved.(type) {
	case *identity.Agent:
		if l, _ := live.(*identity.Agent); s.Banned && (l == nil || !l.Banned || s.BannedMachine && !l.BannedMachine) {
			return "ban"
		}
	case *identity.Authority:
		l, _ := live.(*identity.Authority)
		distrusted := s.State == identity.AuthorityTainted || s.State == identity.AuthorityRevoked
		if l == nil && !distrusted {
			return "key"
		}
		if l != nil && distrusted && l.State != s.State && l.State != identity.AuthorityRevoked {
			return "revocation"
		}
	case *identity.JoinToken:
		if l, _ := live.(*identity.JoinToken); l != nil && isOpen(l) && !isOpen(s) {
			return "revocation"
		}
	case *secret.RevokedTokens:
		l, _ := live.(*secret.RevokedTokens)
		if l == nil || l.Before < s.Before ||
			slices.ContainsFunc(s.Tokens, func(t secret.Token) bool { return !l.Has(t) }) {
			return "revocation"
		}
	case *identity.SealTerm:
		if l, _ := live.(*identity.SealTerm); l == nil || !bytes.Equal(l.KeyID, s.KeyID) {
			return "key"
		}
	case *secret.Secret: // transit keys and database passwords are secrets too
		l, _ := live.(*secret.Secret)
		if l == nil || !slices.ContainsFunc(l.Versions, func(v secret.Version) bool { return v.ID == s.Newest().ID }) {
			return "secret"
		}
	case *identity.Intention, *secret.Policy:
		return "rule"
	}
	return ""
}
