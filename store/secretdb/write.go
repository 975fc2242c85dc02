package secretdb

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// Put adds a version. Repeating the last put changes nothing, because its proposer may have missed the result.
func (d DB) Put(p *secret.Put, revision uint64) (out secret.Written, _ error) {
	if err := p.Check(); err != nil {
		return out, err
	}
	old, err := d.find(p.Name)
	if err != nil {
		return out, err
	}
	s := secret.Secret{Name: p.Name, WrappedKey: p.WrappedKey}
	if old != nil {
		s = *old
	}
	if out.Version = p.Version; s.LastID == p.ID {
		return out, nil
	}
	if s.LastID != p.After || s.Last+1 != p.Number {
		return out, fmt.Errorf("%w: secret %s changed while version %d was being written. "+
			"Review the change and try again", secret.ErrConflict, p.Name, p.Number)
	}
	keep := secret.MaxVersions
	if secret.Reserved(p.Name) { // old passwords and trimmed keys must not linger
		keep = 1
	}
	all := append(slices.Clone(s.Versions), p.Version)
	cut := max(0, len(all)-keep)
	if err := d.admit(p, old == nil, size(all[:cut])); err != nil {
		return out, err
	}
	if cut > 0 {
		out.Dropped = all[0].Number
	}
	s.Last, s.LastID, s.Versions, s.Revision = p.Number, p.ID, all[cut:], revision
	return out, errors.Join(d.replace(old, &s, all[:cut]), d.values.Put(valueKey(p.Name, p.Number), p.Ciphertext))
}

// admit enforces the limits. A reserved record may always be replaced, so that keys and passwords can be rotated in a
// full store.
func (d DB) admit(p *secret.Put, isNew bool, freed int64) error {
	u, growth := d.Usage(), int64(p.Size)-freed
	switch {
	case !isNew && secret.Reserved(p.Name):
	case isNew && u.Secrets >= secret.MaxSecrets:
		return fmt.Errorf("%w: secret %s cannot be created, because the limit of %d secrets is reached. "+
			"Destroy unused secrets first", identity.ErrExhausted, p.Name, secret.MaxSecrets)
	case growth > 0 && u.Bytes+growth > secret.MaxTotalBytes:
		return fmt.Errorf("%w: cannot store %s, because all secrets together would exceed the limit of %d GiB. "+
			"Destroy some secrets or old versions first", identity.ErrExhausted, p.Name, secret.MaxTotalBytes>>30)
	}
	return nil
}

// replace writes s in the place of old, which may be nil, and deletes the values of gone. A secret without versions is
// deleted, and its data key with it.
func (d DB) replace(old, s *secret.Secret, gone []secret.Version) (err error) {
	if old != nil {
		err = d.count(old, -1)
	}
	for _, v := range gone {
		err = errors.Join(err, d.values.Delete(valueKey(s.Name, v.Number)))
	}
	var head []byte
	if len(s.Versions) > 0 {
		head = appendHead(nil, s)
	}
	if d.observer != nil {
		(*d.observer)([]byte(s.Name), d.heads.Get([]byte(s.Name)), head)
	}
	if head == nil {
		return errors.Join(err, d.heads.Delete([]byte(s.Name)))
	}
	return errors.Join(err, d.count(s, 1), d.heads.Put([]byte(s.Name), head))
}

// Destroy is the command that removes versions.
type Destroy struct {
	Name     string `json:"name"`
	Version  uint64 `json:"version,omitempty"` // 0: all
	IfLastID string `json:"if_last_id,omitempty"`
}

// Destroy returns the versions that it removed. It refuses to remove only the newest of several, because every reader
// would then get a value that was replaced, perhaps after a leak.
func (d DB) Destroy(c *Destroy, revision uint64) ([]secret.Version, error) {
	old, err := d.Get(c.Name)
	if err != nil {
		return nil, err
	}
	if c.IfLastID != "" && c.IfLastID != old.LastID {
		return nil, fmt.Errorf("%w: secret %s got a new version during this request. Review the change and try again",
			secret.ErrConflict, c.Name)
	}
	if n := len(old.Versions); n > 1 && c.Version == old.Newest().Number {
		return nil, fmt.Errorf("%w: version %d is the newest version of secret %s. If it were destroyed, workloads "+
			"would get the older version %d. Put a new version first, or destroy the whole secret",
			identity.ErrPrecondition, c.Version, c.Name, old.Versions[n-2].Number)
	}
	s := *old
	s.Versions, s.Revision = nil, revision
	var gone []secret.Version
	for _, v := range old.Versions {
		if c.Version == 0 || c.Version == v.Number {
			gone = append(gone, v)
		} else {
			s.Versions = append(s.Versions, v)
		}
	}
	if len(gone) == 0 {
		return nil, noVersion(old, c.Version)
	}
	return gone, d.replace(old, &s, gone)
}

// Rewrap replaces wrapped keys and returns how many. It skips those that have changed or are gone. checkTerm must
// refuse a key under a term that was dropped.
func (d DB) Rewrap(batch []secret.Rewrap, checkTerm func(key []byte) error) (done int, _ error) {
	if len(batch) > secret.MaxRewraps {
		return 0, fmt.Errorf("%w: too many secrets to re-encrypt in one batch (%d, the limit is %d). "+
			"This is a bug in Countersign", identity.ErrInvalid, len(batch), secret.MaxRewraps)
	}
	checked := map[uint32]bool{}
	for _, r := range batch {
		err := secret.CheckWrappedKey(r.Name, r.New)
		if term, _ := identity.SealedUnder(r.New); err == nil && !checked[term] {
			checked[term], err = true, checkTerm(r.New)
		}
		if err != nil {
			return 0, err
		}
	}
	for _, r := range batch {
		old, err := d.find(r.Name)
		if err != nil {
			return 0, err
		}
		if old == nil {
			continue
		}
		if sum := sha256.Sum256(old.WrappedKey); !bytes.Equal(sum[:], r.Old) {
			continue
		}
		s := *old
		s.WrappedKey = r.New
		if err := d.replace(old, &s, nil); err != nil {
			return 0, err
		}
		done++
	}
	return done, nil
}
