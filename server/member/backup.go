package member

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"time"

	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/server/cluster/backup"
	"countersign.io/countersign/server/member/sealkey"
	"countersign.io/countersign/store/seal"
)

// confirmTimeout is how long a backup waits for a leader to confirm that this member's state is current; meanwhile the
// state gets back what it had before a restart, and in a new cluster its authorities.
const confirmTimeout = 5 * time.Second

// saveRequested writes a backup for an admin, with this member's backup key.
func (m *member) saveRequested(ctx context.Context, w io.Writer) error {
	err := m.saveForAdmin(ctx, w, func(ctx context.Context) (seal.KEK, func(), error) {
		if err := m.checkBackupKeySurvives(); err != nil {
			return nil, nil, err
		}
		if sealkey.InFolder(m.backupKeyURI(), m.c.DataDir) {
			callmeta.MarkKeyInData(ctx)
		}
		return m.openBackupKey(ctx)
	})
	if err == nil {
		m.backupKeyWorked(ctx)
	}
	return err
}

// saveWithKey writes a backup for the local admin, with their key.
func (m *member) saveWithKey(ctx context.Context, w io.Writer, key []byte) error {
	return m.saveForAdmin(ctx, w, func(context.Context) (seal.KEK, func(), error) {
		if err := m.checkLacksBackupKey(); err != nil {
			return nil, nil, err
		}
		kek, err := sealkey.BackupKEK(key)
		return kek, func() {}, err
	})
}

// saveForAdmin writes a backup, and notes for countersign check which revision it includes.
func (m *member) saveForAdmin(ctx context.Context, w io.Writer, openKey backupKeyOpener) error {
	revision, err := m.writeBackup(ctx, w, openKey)
	if err == nil && !callmeta.ReceiptPromised(ctx) {
		m.noteBackup(revision)
	}
	return err
}

// backupStored notes a backup that a client confirms. Its word cannot cover changes that are yet to come.
func (m *member) backupStored(revision uint64) { m.noteBackup(min(revision, m.store.Revision())) }

// noteBackup records that a backup of the present history includes the revision.
func (m *member) noteBackup(revision uint64) {
	m.notingBackup.Lock()
	defer m.notingBackup.Unlock()
	if revision <= m.backedUp.Load() {
		return
	}
	m.backedUp.Store(revision)
	if err := m.data.SaveBackupRevision(revision); err != nil {
		m.log.Warn("the backup is complete, but its revision could not be recorded in the data directory", "error", err)
	}
}

// saveBackup writes a backup of this member's state as of now.
func (m *member) saveBackup(ctx context.Context, w io.Writer) error {
	_, err := m.writeBackup(ctx, w, m.openBackupKey)
	if err == nil {
		m.backupKeyWorked(ctx)
	}
	return err
}

// backupKeyOpener opens the key that encrypts a backup, or refuses the backup.
type backupKeyOpener func(context.Context) (kek seal.KEK, closeKEK func(), err error)

// writeBackup is saveBackup, and also returns the revision in the backup's header.
func (m *member) writeBackup(ctx context.Context, w io.Writer, openKey backupKeyOpener) (uint64, error) {
	confirmed, err := m.checkStateComplete(ctx)
	if err != nil {
		return 0, err
	}
	return m.encodeBackup(ctx, w, confirmed, openKey)
}

func (m *member) encodeBackup(ctx context.Context, w io.Writer, confirmed bool,
	openKey backupKeyOpener) (uint64, error) {
	revision := m.store.Revision() // before the snapshot, so that the header never claims too much
	snap, keyring, err := m.snapshotWithKeyring()
	if err != nil {
		return 0, err
	}
	defer snap.Release()

	// The key is chosen after the snapshot. Otherwise a key that was replaced in between, because it was stolen, would
	// encrypt a state that holds its successor. Likewise an admin's key could encrypt a state that has a backup key.
	kek, closeKEK, err := openKey(ctx)
	if err != nil {
		return 0, err
	}
	defer closeKEK()

	h := backup.Header{
		TrustDomain: m.td.Name(), Member: m.c.Name, Version: m.version, Level: m.store.Level(),
		CreatedAt: m.hooks.now().UTC().Truncate(time.Second), Revision: revision, Confirmed: confirmed,
	}
	// The header states the length, so that a reader notices a truncated backup.
	n, err := snap.WriteTo(contextWriter{ctx, io.Discard})
	if err != nil {
		return 0, err
	}
	return revision, backup.Save(ctx, w, kek, h, keyring, n, func(w io.Writer) error {
		_, err := snap.WriteTo(contextWriter{ctx, w})
		return err
	})
}

// recordBackup notes and audits a scheduled backup. A requested backup is audited as the call that requested it.
func (m *member) recordBackup(file string, err error) {
	m.noteBackup(m.backups.Covered())
	m.probes.Retry(backupDirID())
	if err == nil {
		m.probes.Retry(backupKeyID())
	}
	e := audit.Event{
		Action: "backup.make", Outcome: audit.OK, Who: m.auditSelf(), Subjects: []string{file},
		Revision: m.store.Revision(),
	}
	if err != nil {
		e.Outcome, e.Reason = audit.Failed, err.Error()
	}
	m.audit.Note("", e)
}

// auditSelf names this member as the actor of an audit record.
func (m *member) auditSelf() audit.Who {
	who := audit.Who{Kind: "self"}
	if id, err := identity.MemberID(m.td, m.c.Name); err == nil {
		who.ID = id.String()
	}
	return who
}

// checkStateComplete reports whether a leader confirms that this member has every acknowledged write. Without a leader
// a backup matters even more, so it is made and marked as unconfirmed. But it is refused if the state lacks writes that
// this member once had, because a restore would lose them unnoticed.
func (m *member) checkStateComplete(ctx context.Context) (confirmed bool, err error) {
	if err := m.node.Agreement().Err(); err != nil {
		return false, raftError(err)
	}
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()
	if err := m.node.ReadBarrier(ctx); err != nil {
		if missing := m.node.WaitComplete(ctx); missing != nil {
			return false, fmt.Errorf("%w: cannot make a backup, because no leader is reachable and member %s may be "+
				"missing data (%w). Start the other members and try again. If they are permanently lost, first use "+
				"\"countersign cluster recover\" on this member, or on Kubernetes restore an earlier backup",
				identity.ErrUnavailable, m.c.Name, missing)
		}
		m.log.Warn("no leader confirmed this member's state, so the backup may lack the newest changes", "error", err)
	} else {
		confirmed = true
	}
	for len(m.store.Authorities()) == 0 || m.store.Behind() {
		if !retry.Sleep(ctx, 50*time.Millisecond) {
			return false, fmt.Errorf("%w: member %s has not loaded the CA's data yet, so a backup would be unusable. "+
				"Try again when \"countersign status\" shows that the member is issuing",
				identity.ErrUnavailable, m.c.Name)
		}
	}
	return confirmed, nil
}

// snapshotWithKeyring returns a snapshot and a keyring that opens every sealed value in it: the keyring did not change
// while the snapshot was taken.
func (m *member) snapshotWithKeyring() (raft.Snapshot, *seal.Keyring, error) {
	for range 10 {
		before := m.data.Keyring.Plain()
		snap, err := m.store.Snapshot()
		if err != nil {
			clear(before)
			return nil, nil, err
		}
		after := m.data.Keyring.Plain()
		same := bytes.Equal(before, after)
		clear(before)
		if same {
			keyring, err := seal.ParseKeyring(after)
			clear(after)
			if err != nil {
				snap.Release()
				return nil, nil, err
			}
			return snap, keyring, nil
		}
		clear(after)
		snap.Release()
	}
	return nil, nil, fmt.Errorf("%w: the data encryption keys kept changing during the backup. Try again",
		identity.ErrUnavailable)
}

// contextWriter is a writer that fails once ctx has ended.
type contextWriter struct {
	ctx context.Context
	w   io.Writer
}

func (e contextWriter) Write(p []byte) (int, error) {
	if err := e.ctx.Err(); err != nil {
		return 0, err
	}
	return e.w.Write(p)
}
