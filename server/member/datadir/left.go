package datadir

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/durable/dryrun"
)

// leftFile marks the folder of a member that has left its cluster and can no longer use its data.
const leftFile = "left"

// MarkLeft records that the member has left its cluster and that its data is obsolete.
func (d *Dir) MarkLeft() error {
	return durable.WriteFile(d.File(leftFile), []byte("this member is none of the cluster's any more\n"), 0o600)
}

// clearIfLeft empties the folder of a member that has left, so that it joins again. It keeps the audit log and the
// seal key. It removes the mark last, so that the next start finishes the work after a crash.
func (d *Dir) clearIfLeft(ctx context.Context) error {
	if _, err := os.Stat(d.File(leftFile)); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if dryrun.Active(ctx) {
		return dryrun.ErrStopped
	}
	for _, name := range []string{"member.json", "raft", "state", "keyring", "member.key", "authorities.json",
		damagedAuthorities, "issued.json", "clock.json", "backup.json", "acme.journal", "applied", ownBackupsFile,
		leftFile} {
		if err := os.RemoveAll(d.File(name)); err != nil {
			return fmt.Errorf("emptying the data directory after this member left the cluster: %w", err)
		}
	}
	return nil
}
