package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/server/member/backups"
)

// ownBackupsFile holds backups.Owned. It is written before member.json, so only a data directory of release 0.10.0 or
// earlier lacks it. It is not part of backup.json, because those releases would drop it from there after a rollback.
const ownBackupsFile = "own-backups.json"

// maxOwnBackupsFile has room for as many names as a bucket may list, in case the member may not delete any.
const maxOwnBackupsFile = 32 << 20

type ownBackups struct {
	Version  int      `json:"version"`
	Names    []string `json:"names,omitempty"`
	Adopting bool     `json:"adopting,omitempty"`
}

// SaveOwnBackups records which backups the member may delete.
func (d *Dir) SaveOwnBackups(o backups.Owned) error {
	raw, err := json.Marshal(ownBackups{Version: 1, Names: o.Names, Adopting: o.Adopting})
	if err != nil {
		return fmt.Errorf("encoding %s: %w", ownBackupsFile, err)
	}
	return durable.WriteFile(d.File(ownBackupsFile), raw, 0o600)
}

// OwnBackups returns the value given to SaveOwnBackups. With an error it returns an empty list, which is safe to use.
func (d *Dir) OwnBackups() (backups.Owned, error) {
	path := d.File(ownBackupsFile)
	raw, err := durable.ReadPrivateFile(path, maxOwnBackupsFile)
	if errors.Is(err, fs.ErrNotExist) {
		return backups.Owned{Adopting: true}, nil
	}
	if err != nil {
		return backups.Owned{}, err
	}

	var f ownBackups
	if err := json.Unmarshal(raw, &f); err != nil {
		return backups.Owned{}, fmt.Errorf("%s is damaged: %w", path, err)
	}
	if f.Version != 1 {
		return backups.Owned{}, fmt.Errorf("%s has format version %d, but this release reads version 1",
			path, f.Version)
	}
	return backups.Owned{Names: f.Names, Adopting: f.Adopting}, nil
}
