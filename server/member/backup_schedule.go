package member

import (
	"context"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/member/backups"
)

// newBackupSchedule returns nil if the member has no backup.dir.
func (m *member) newBackupSchedule() (*backups.Schedule, error) {
	owned, err := m.data.OwnBackups()
	if err != nil {
		m.log.Warn("cannot read the list of this member's backups, so it will not delete the existing ones",
			"error", err)
	}
	c := m.c.Backup
	if c.Dir == "" {
		if !owned.Adopting {
			return nil, nil
		}
		// The member had no schedule at the upgrade. What it finds in a later backup.dir is not its own.
		owned.Adopting = false
		return nil, m.data.SaveOwnBackups(owned)
	}

	at, err := backups.Locate(c)
	if err != nil {
		return nil, err
	}
	return backups.NewSchedule(backups.ScheduleConfig{
		Location: at, Member: m.c.Name, Every: c.Every, Keep: c.Keep, MaxCovered: m.backedUp.Load(),
		Owner: backups.Owner{
			Owned: owned, SaveOwned: m.data.SaveOwnBackups, TrustDomain: m.td.Name(), Revision: m.completeRevision,
		},
		Save: m.saveBackup, Record: m.recordBackup, RisksCredential: m.backupRisksCredential, Log: m.log,
	}), nil
}

// completeRevision returns the state's revision, once the state has all that it had before the member's start.
func (m *member) completeRevision(ctx context.Context) (uint64, error) {
	if err := m.node.WaitComplete(ctx); err != nil {
		return 0, err
	}
	return m.store.Revision(), nil
}

// backUpKeys triggers a backup if an authority or a transit key has changed since the newest one. Restoring that one
// would lose a new key for good, or bring a revoked authority back.
func (m *member) backUpKeys(ctx context.Context) {
	_ = m.store.Watch(ctx, func(changes []identity.Change) { // it ends only when the member stops
		var revision uint64
		for _, c := range changes {
			if c.Reset || c.Bundle || c.Rotation {
				revision = max(revision, m.authoritiesRevision())
			}
			if c.Reset {
				revision = max(revision, m.transitRevision())
			}
			// A deletion triggers nothing, because that backup could replace the last one that has the key.
			if strings.HasPrefix(c.Secret, secret.TransitPrefix) {
				if key, err := m.store.Secret(c.Secret); err == nil {
					revision = max(revision, key.Revision)
				}
			}
		}
		m.backups.Require(revision)
	})
}

// authoritiesRevision returns the revision of the latest change to an authority.
func (m *member) authoritiesRevision() (revision uint64) {
	for _, a := range m.store.Authorities() {
		revision = max(revision, a.Revision)
	}
	return revision
}

// transitRevision returns the revision of the latest change to a transit key.
func (m *member) transitRevision() (revision uint64) {
	for after := ""; ; {
		keys, next, err := m.store.Secrets(secret.TransitPrefix, after, 0)
		if err != nil {
			return m.store.Revision() // any change may have been one to a key
		}
		for _, key := range keys {
			revision = max(revision, key.Revision)
		}
		if next == "" {
			return revision
		}
		after = next
	}
}
