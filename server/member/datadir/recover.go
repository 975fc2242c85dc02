package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/raft"
)

// recoveredFile exists from before a recovery until the bundle's sequence exceeds any that the lost members may have
// published. Otherwise agents would keep refusing this cluster's bundles as older.
const recoveredFile = "recovered"

// Recover makes the stopped member a cluster of its own. It holds the folder's lock throughout, and changes nothing
// until confirm has accepted the plan. If the member is a cluster of its own already, confirm is not called.
func (d *Dir) Recover(c *config.Server, confirm func(raft.Recovery) error) (err error) {
	raw, err := durable.ReadPrivateFile(d.File("member.json"), maxStateFile)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%w: data_dir %s contains no member data. Use the configuration file of the member that "+
			"you want to recover",
			identity.ErrPrecondition, c.DataDir)
	}
	if err != nil {
		return fmt.Errorf("opening data_dir: %w", err)
	}
	if err := d.loadMember(raw, c); err != nil {
		return err
	}
	if d.lock, err = durable.Lock(d.File("lock")); err != nil {
		if c.Kubernetes.Forms() && errors.Is(err, durable.ErrLocked) {
			return fmt.Errorf("%w: cannot lock data_dir, probably because the member is running in this pod. On "+
				"Kubernetes, save a backup here and restore it instead (docs/operate/backup-kubernetes.md)",
				identity.ErrPrecondition)
		}
		return fmt.Errorf("cannot lock data_dir, probably because the member is running: %w", err)
	}
	defer func() { err = errors.Join(err, d.lock.Close()) }()
	return raft.Recover(raft.RecoverConfig{Dir: d.File("raft"), ID: c.Name, Address: c.Advertise,
		Confirm: func(r raft.Recovery) error {
			if err := confirm(r); err != nil {
				return err
			}
			if err := durable.WriteFile(d.File(recoveredFile),
				[]byte("This member was made a cluster of its own, and has yet to publish a bundle that counts.\n"),
				0o600); err != nil {
				return fmt.Errorf("recording the recovery: %w", err)
			}
			return d.SaveBackupRevision(0) // earlier backups may hold revisions that will be used again
		}})
}

// RecoveryPending reports whether the bundle's sequence still has to be raised after Recover.
func (d *Dir) RecoveryPending() bool { return exists(d.File(recoveredFile)) }

// FinishRecovery records that the bundle's sequence has been raised.
func (d *Dir) FinishRecovery() error { return os.Remove(d.File(recoveredFile)) }
