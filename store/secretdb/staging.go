package secretdb

import (
	"bytes"
	"errors"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/secrets/secret"
)

// StagingBucket holds the secrets of a snapshot until the rest of it is verified. Nothing reads it.
const StagingBucket = "restoring"

// stagingBytes bounds a transaction, which bbolt holds in memory until it commits.
const stagingBytes = 4 << 20

// Staging takes the secrets of a snapshot in many small transactions, and then makes them the state's in one. Its user
// must be the file's only writer.
type Staging struct {
	db      *bbolt.DB
	waiting []Record
	bytes   int
	begun   bool
}

// NewStaging writes nothing yet.
func NewStaging(db *bbolt.DB) *Staging { return &Staging{db: db} }

// Add takes the next record.
func (g *Staging) Add(r Record) error {
	r.ciphertexts = bytes.Clone(r.ciphertexts)
	g.waiting = append(g.waiting, r)
	if g.bytes += len(r.ciphertexts) + 1024; g.bytes < stagingBytes { // a head takes memory too
		return nil
	}
	return g.Flush()
}

// Flush commits the records that Add has taken.
func (g *Staging) Flush() error {
	if len(g.waiting) == 0 {
		return nil
	}
	return g.db.Update(func(tx *bbolt.Tx) error {
		if !g.begun {
			if err := beginStaging(tx); err != nil {
				return err
			}
			g.begun = true
		}
		d := open(tx.Bucket([]byte(StagingBucket)).Bucket([]byte(bucketRoot)))
		d.heads.FillPercent, d.values.FillPercent = 0.9, 0.9 // the keys come in order
		for _, r := range g.waiting {
			err := d.replace(nil, r.Secret, nil)
			for _, v := range r.Versions {
				n := v.Size + secret.Overhead
				err = errors.Join(err, d.values.Put(valueKey(r.Name, v.Number), r.ciphertexts[:n]))
				r.ciphertexts = r.ciphertexts[n:]
			}
			if err != nil {
				return err
			}
		}
		g.waiting, g.bytes = nil, 0
		return nil
	})
}

func beginStaging(tx *bbolt.Tx) error {
	if err := dropStaging(tx); err != nil {
		return err
	}
	staging, err := tx.CreateBucket([]byte(StagingBucket))
	if err != nil {
		return err
	}
	root, err := staging.CreateBucket([]byte(bucketRoot))
	if err != nil {
		return err
	}
	return createIn(root)
}

func dropStaging(tx *bbolt.Tx) error {
	if tx.Bucket([]byte(StagingBucket)) == nil {
		return nil
	}
	return tx.DeleteBucket([]byte(StagingBucket))
}

// Install puts the flushed records in the place of the transaction's secrets, which the caller has emptied.
func (g *Staging) Install(tx *bbolt.Tx) error {
	if g.begun {
		if err := tx.DeleteBucket([]byte(bucketRoot)); err != nil {
			return err
		}
		if err := tx.MoveBucket([]byte(bucketRoot), tx.Bucket([]byte(StagingBucket)), nil); err != nil {
			return err
		}
	}
	return dropStaging(tx)
}

// Abandon removes what was flushed and not installed.
func (g *Staging) Abandon() error {
	if !g.begun {
		return nil
	}
	return g.db.Update(dropStaging)
}
