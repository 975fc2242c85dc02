package datadir

import (
	"errors"
	"fmt"
	"io/fs"

	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/durable"
)

// maxRevocationsFile has room for the most records there can be, with the longest IDs.
const maxRevocationsFile = 256 << 20

// LoadRevocations returns the revocations that this member has kept outside the replicated state.
func (d *Dir) LoadRevocations() (set *revocation.Set, _ error) {
	path := d.File(revocation.FileName)
	raw, err := durable.ReadPrivateFile(path, maxRevocationsFile)
	if err == nil {
		set, err = revocation.Decode(raw)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("cannot read the revocations in %s (%w). This user must own the file, with mode 0600. "+
			"If the file is damaged, replace it with another member's copy. If you are not restoring a backup, you "+
			"can delete the damaged file instead", path, err)
	}
	return set, nil
}

// SaveRevocations replaces the file of LoadRevocations.
func (d *Dir) SaveRevocations(set *revocation.Set) error {
	raw, err := set.Encode()
	if err == nil {
		err = durable.WriteFile(d.File(revocation.FileName), raw, 0o600)
	}
	if err != nil {
		return fmt.Errorf("saving the revocations: %w", err)
	}
	return nil
}
