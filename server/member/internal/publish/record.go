package publish

import (
	"cmp"
	"errors"
	"time"
)

var errNotYet = errors.New("no write of the key has been confirmed yet")

// record holds since when one published copy of the keys has had each key. Its owner guards it with a lock.
type record struct {
	since map[string]time.Time // by key: since when the copy has had the key without a gap
	fault error                // of the last attempt to bring the copy up to date
}

// confirm notes that the copy has exactly these keys. Those that it did not have before count from at.
func (r *record) confirm(keys []string, at time.Time) {
	since := make(map[string]time.Time, len(keys))
	for _, key := range keys {
		first, known := r.since[key]
		if !known {
			first = at
		}
		since[key] = first
	}
	r.since, r.fault = since, nil
}

// age returns for how long the copy has had a key, or why it may not have it.
func (r *record) age(key string) (time.Duration, error) {
	if at, ok := r.since[key]; ok {
		return time.Since(at), nil
	}
	return 0, cmp.Or(r.fault, errNotYet)
}
