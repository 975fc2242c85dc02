package datadir

import (
	"errors"
	"io/fs"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/server/member/backups"
)

// ownBackupsFile holds backups.Owned. It is written before member.json, so a data directory lacks it only if that
// directory is older than this format. It is a file of its own beside backup.json.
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
	f := ownBackups{Version: 1, Names: o.Names, Adopting: o.Adopting}
	return durable.WriteJSON(d.File(ownBackupsFile), f, 0o600)
}

// OwnBackups returns the value given to SaveOwnBackups. With an error it returns an empty list, which is safe to use.
func (d *Dir) OwnBackups() (backups.Owned, error) {
	var f ownBackups
	err := durable.ReadJSON(d.File(ownBackupsFile), maxOwnBackupsFile, &f, 1)
	if errors.Is(err, fs.ErrNotExist) {
		return backups.Owned{Adopting: true}, nil
	}
	if err != nil {
		return backups.Owned{}, err
	}
	return backups.Owned{Names: f.Names, Adopting: f.Adopting}, nil
}
