package store

import (
	"bytes"
	"fmt"
	"maps"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/ruleindex"
	"countersign.io/countersign/store/secretdb"
)

// loader fills the tables of an empty state from a snapshot's records. It writes the derived buckets last and in key
// order, because within one transaction bbolt needs quadratic time for unordered keys.
type loader struct {
	state
	recordChecker
	rules    ruleindex.Index
	tokenIDs map[string]string
	expiry   map[string]string
	twins    map[string]string
}

func newLoader(t state) *loader {
	return &loader{
		state: t, rules: ruleindex.Index{}, tokenIDs: make(map[string]string), expiry: make(map[string]string),
		twins: make(map[string]string),
	}
}

// load stores a record as it is.
func (l *loader) load(k kind, key string, value []byte) error {
	v, err := l.decode(k, key, value)
	if err != nil {
		return err
	}
	if err := v.reindex(l); err != nil {
		return err
	}
	return l.table(k).Put([]byte(key), bytes.Clone(value)) // bbolt keeps it until the transaction ends
}

// recordChecker decodes a snapshot's records and tracks the level that they need.
type recordChecker struct {
	level  uint32 // from the cluster record; 0 if there is none, which means level 1
	needed uint32
}

// decode parses a record and notes the level that it needs.
func (c *recordChecker) decode(k kind, key string, value []byte) (anyRecord, error) {
	if k == kindSecret {
		r, err := secretdb.Parse(key, value)
		c.needed = max(c.needed, level3)
		return secretRecord{r}, err
	}
	tb := tableOf(k)
	if tb == nil {
		return nil, fmt.Errorf("unknown kind of record %d, possibly written by a newer version", k)
	}
	r, err := tb.parse(key, value)
	if err != nil {
		return nil, err
	}
	c.needed = max(c.needed, r.level())
	if cluster, ok := r.(parsed[clusterRecord]); ok {
		c.level = cluster.record.Level
	}
	return r, nil
}

// end is called after the last record.
func (c *recordChecker) end() error {
	if have := max(c.level, 1); c.needed > have {
		return fmt.Errorf("%w: the snapshot has feature level %d, but contains records that need level %d. The "+
			"snapshot is damaged",
			identity.ErrInvalid, have, c.needed)
	}
	return nil
}

func (l *loader) finish() error {
	for bucket, rows := range map[string]map[string]string{
		bucketTokenIDs: l.tokenIDs, bucketExpiry: l.expiry, bucketTwins: l.twins,
	} {
		for _, key := range slices.Sorted(maps.Keys(rows)) {
			if err := l.tx.Bucket([]byte(bucket)).Put([]byte(key), []byte(rows[key])); err != nil {
				return fmt.Errorf("restoring %s: %w", bucket, err)
			}
		}
	}
	return nil
}
