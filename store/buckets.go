package store

import (
	"encoding/binary"
	"encoding/json"
	"fmt"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/secretdb"
)

// These buckets are derived from the tables, so snapshots omit them.
const (
	bucketTokenIDs = "join_tokens_by_id"
	bucketExpiry   = "expiry"                // see expiryKey -> nothing
	bucketTwins    = "intentions_by_content" // see twinKey -> nothing
)

// bucketMeta holds counters, 8 bytes big-endian each.
const (
	bucketMeta   = "meta"
	metaApplied  = "applied"
	metaSequence = "bundle_sequence"
	// These are derived from the table of intentions.
	metaIntentions     = "intentions"
	metaIntentionBytes = "intention_bytes"

	metaPolicies = "secret_policies"     // derived from their table
	metaRevoking = "revoking_identities" // derived from the table of revoked tokens

	metaRevocations = "revocations" // derived from their table; see quotasOf
)

// maxKeyBytes lies between the Writer's limit (a SPIFFE ID of 2048 bytes) and bbolt's.
const maxKeyBytes = 4096

func createBuckets(tx *bbolt.Tx) error {
	names := [][]byte{
		[]byte(bucketMeta), []byte(bucketTokenIDs), []byte(bucketExpiry), []byte(bucketTwins),
	}
	for _, tb := range tables {
		names = append(names, []byte(tb.info().bucket))
	}
	for _, name := range names {
		if _, err := tx.CreateBucketIfNotExists(name); err != nil {
			return err
		}
	}
	return secretdb.Create(tx)
}

// state is one transaction, seen as typed tables. An error of its methods that wraps no identity sentinel means
// that the file is damaged or the disk fails.
type state struct{ tx *bbolt.Tx }

func (t state) table(k kind) *bbolt.Bucket { return tableOf(k).info().in(t) }

// storable checks that v can be encoded. A command that writes two records checks both before it writes the first.
func storable(v any) error {
	if _, err := json.Marshal(v); err != nil {
		return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	return nil
}

func checkKey(what, key string) error {
	if key == "" || len(key) > maxKeyBytes {
		return fmt.Errorf("%w: %s must be 1 to %d bytes long, not %d", identity.ErrInvalid, what, maxKeyBytes, len(key))
	}
	return nil
}

func (t state) counter(name string) uint64 {
	if raw := t.tx.Bucket([]byte(bucketMeta)).Get([]byte(name)); len(raw) == 8 {
		return binary.BigEndian.Uint64(raw)
	}
	return 0
}

func (t state) setCounter(name string, v uint64) error {
	return t.tx.Bucket([]byte(bucketMeta)).Put([]byte(name), binary.BigEndian.AppendUint64(nil, v))
}
