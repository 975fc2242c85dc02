package secret

import (
	"fmt"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// The limits. Replicas must agree on them, so a change takes a new level of the store.
const (
	MaxValueBytes = 64 << 10
	MaxVersions   = 10 // a further put drops the oldest; a reserved name keeps only its newest
	MaxSecrets    = 100_000
	MaxTotalBytes = 2 << 30 // of the values of all versions
	MaxByBytes    = 512     // of Version.By; Envelope.Seal cuts a longer one
	MaxPage       = 10_000  // of a list
	MaxRewraps    = 500     // in one command
)

// ErrConflict says that another write came first. The caller may read the secret again and retry.
var ErrConflict = fmt.Errorf("%w: another write came first", identity.ErrPrecondition)

// Secret is what is known of a secret without its values.
type Secret struct {
	Name       string
	WrappedKey []byte // the data key, under the keyring
	// Last and LastID are of the last put, even if its version was destroyed. The next put has the number Last+1.
	Last     uint64
	LastID   string
	Versions []Version // oldest first; never empty
	Revision uint64    // of the last put or destruction
}

// Newest returns the newest version that was not destroyed. It may have expired.
func (s *Secret) Newest() Version { return s.Versions[len(s.Versions)-1] }

// Version finds a version by its number. 0 means the newest.
func (s *Secret) Version(number uint64) (Version, bool) {
	if number == 0 {
		return s.Newest(), true
	}
	for _, v := range s.Versions {
		if v.Number == number {
			return v, true
		}
	}
	return Version{}, false
}

// Version describes one value of a secret.
type Version struct {
	Number    uint64    `json:"number"`
	ID        string    `json:"id"` // random, so it differs even after the secret was destroyed and made again
	CreatedAt time.Time `json:"created_at"`
	ExpiresAt time.Time `json:"expires_at,omitzero"` // zero: never
	By        string    `json:"by,omitempty"`        // who wrote it
	Size      int       `json:"size"`                // of the value, in bytes
}

// Expired reports whether the version has ended at now.
func (v Version) Expired(now time.Time) bool {
	return !v.ExpiresAt.IsZero() && !now.Before(v.ExpiresAt)
}

// Sealed is one version with everything that Envelope.Open needs.
type Sealed struct {
	Name string `json:"name"`
	Version
	WrappedKey []byte `json:"wrapped_key,omitempty"`
	Ciphertext []byte `json:"ciphertext"`
}

// Put is a write, as Envelope.Seal prepares it. Only the first version carries the wrapped key.
type Put struct {
	Sealed
	After string `json:"after,omitempty"` // the LastID that the writer saw; empty if it saw no secret
}

// Written is the outcome of a Put.
type Written struct {
	Version Version `json:"version"`
	Dropped uint64  `json:"dropped,omitempty"` // the number of the version that made room, or 0
}

// Usage is what counts towards the limits. It includes the records under the reserved prefixes.
type Usage struct {
	Secrets int
	Bytes   int64
	ByTerm  map[uint32]int // the number of data keys under each term of the keyring
}

// WrappedKey is the data key of a secret, under the keyring. Its additional data is KeyAD.
type WrappedKey struct {
	Name string `json:"name"`
	Key  []byte `json:"key"`
}

// Rewrap replaces a wrapped key with another wrapping of the same key.
type Rewrap struct {
	Name string `json:"name"`
	Old  []byte `json:"old_sha256"` // a hash, so that the log gains no ciphertext under a retired term
	New  []byte `json:"new"`
}

// CheckValue checks the size of a value. The error wraps identity.ErrInvalid.
func CheckValue(name string, size int) error {
	switch {
	case size <= 0:
		return fmt.Errorf("%w: the value for secret %s is empty: give it at least one byte, or destroy the secret",
			identity.ErrInvalid, name)
	case size > MaxValueBytes:
		return fmt.Errorf("%w: the value for secret %s has %d bytes, and the limit is %d (64 KiB). Store large data "+
			"elsewhere in encrypted form, and keep only its encryption key as a secret",
			identity.ErrInvalid, name, size, MaxValueBytes)
	}
	return nil
}

const (
	maxIDBytes         = 64
	maxWrappedKeyBytes = 256
	maxSettingsBytes   = 1 << 20 // of a database, whose settings hold its CA bundle
)

// Check checks the invariants of a stored version. Like the other checks of records, it must not change after its
// release, because replicas run it.
func (v Version) Check(name string) error {
	inRange := func(t time.Time) bool { return t.Unix() > 0 && t.UTC().Year() <= 9999 }
	if v.Number == 0 || v.ID == "" || len(v.ID) > maxIDBytes || len(v.By) > MaxByBytes {
		return fmt.Errorf("%w: version %d of secret %s has an invalid number, ID or author. "+
			"Either the data is damaged, or this is a bug in Countersign", identity.ErrInvalid, v.Number, name)
	}
	if !inRange(v.CreatedAt) || !v.ExpiresAt.IsZero() && !inRange(v.ExpiresAt) {
		return fmt.Errorf("%w: version %d of secret %s has a time outside the years 1970 to 9999",
			identity.ErrInvalid, v.Number, name)
	}
	if strings.HasPrefix(name, DatabasePrefix) && v.Size > MaxValueBytes && v.Size <= maxSettingsBytes {
		return nil // the store demands level 5 for it
	}
	return CheckValue(name, v.Size)
}

// Check checks the invariants of a stored secret.
func (s *Secret) Check() error {
	if err := CheckName(s.Name); err != nil {
		return err
	}
	if n := len(s.Versions); n == 0 || n > MaxVersions || s.LastID == "" || len(s.LastID) > maxIDBytes {
		return fmt.Errorf("%w: the version history of secret %s is invalid (versions: %d). "+
			"Either the data is damaged, or this is a bug in Countersign", identity.ErrInvalid, s.Name, n)
	}
	for i, v := range s.Versions {
		if err := v.Check(s.Name); err != nil {
			return err
		}
		if v.Number > s.Last || i > 0 && v.Number <= s.Versions[i-1].Number {
			return fmt.Errorf("%w: the record of secret %s is damaged (its versions are out of order)",
				identity.ErrInvalid, s.Name)
		}
	}
	return CheckWrappedKey(s.Name, s.WrappedKey)
}

// CheckWrappedKey checks that a key has the form of the keyring's ciphertexts.
func CheckWrappedKey(name string, key []byte) error {
	if _, ok := identity.SealedUnder(key); !ok || len(key) > maxWrappedKeyBytes {
		return fmt.Errorf("%w: the encryption key of secret %s is malformed. "+
			"Either the data is damaged, or this is a bug in Countersign", identity.ErrInvalid, name)
	}
	return nil
}

// Check checks what can be known of a put without the state.
func (p *Put) Check() error {
	if err := CheckName(p.Name); err != nil {
		return err
	}
	if err := p.Version.Check(p.Name); err != nil {
		return err
	}
	first := p.Number == 1
	if len(p.Ciphertext) != p.Size+Overhead || first != (p.After == "") || first != (len(p.WrappedKey) > 0) {
		return fmt.Errorf("%w: cannot store secret %s, because its value was not encrypted correctly. "+
			"This is probably a bug in Countersign", identity.ErrInvalid, p.Name)
	}
	if first {
		return CheckWrappedKey(p.Name, p.WrappedKey)
	}
	return nil
}
