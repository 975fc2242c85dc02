package server

import (
	"fmt"
	"maps"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/cluster/backupkeys"
)

func (s *Server) backupKeys() backupkeys.Service {
	return backupkeys.Service{
		TrustDomain: s.cfg.TrustDomain, State: s.cfg.State, Seal: s.cfg.Sealing.Seal, IsSealKey: s.cfg.IsSealKey,
		Save: s.cfg.BackupWithKey, Stream: s.export.StreamBackup,
	}
}

// examineBackupKeys finds members whose backups open only with a file that is lost together with them, and members
// whose key file overrides the cluster's backup key. A schedule without any backup key fails the check, except in a CA
// for development. The rest are only notices, because a cluster may save all its backups at one member, and an admin
// who names a file may have a copy of it.
func examineBackupKeys(x *checks.Report, clusterHasKey, development bool) {
	members := slices.Sorted(maps.Keys(x.Infos))
	safe := slices.IndexFunc(members, func(id string) bool {
		return x.Infos[id].BackupKeyInData != nil && !backupKeyDiesWith(x.Infos[id])
	})

	for _, id := range members {
		var problem string
		severity := checks.Notice
		remedy := "give the cluster a backup key with \"countersign backup key set FILE\", or set the same " +
			"backup.key on every member (docs/operate/backup.md#the-backup-key)"
		switch info := x.Infos[id]; {
		case clusterHasKey && info.BackupKeyFile:
			problem = "this member encrypts its backups with the readable file in backup.key, although the cluster " +
				"has a backup key"
			remedy = "remove the setting backup.key, and restart the member " +
				"(docs/operate/backup.md#convert-a-cluster-with-key-files)"
		case !backupKeyDiesWith(info):
			continue
		case info.BackupEvery > 0:
			problem = "this member's scheduled backups can only be decrypted with a key file on its own disk. " +
				"If that file is lost, the backups are useless"
			if info.BackupsUseSealFile && !clusterHasKey && !development {
				severity = checks.Warning
			}
		case safe >= 0: // as after init join
			problem = "this member encrypts its backups with a different key than " + members[safe] +
				". The key is a file that would be lost together with the member"
		default:
			continue
		}
		x.Put(finding.Finding{Severity: severity, Subject: place.Member(id), Problem: problem, Remedy: remedy})
	}
}

func backupKeyDiesWith(member peers.MemberInfo) bool {
	return member.BackupsUseSealFile || (member.BackupKeyInData != nil && *member.BackupKeyInData)
}

// examineUnsavedAuthorities finds authorities that sign, and that have changed since the newest backup. A scheduled
// rotation brings that about without any command. Members forget a requested backup when they restart, so nothing is
// said unless they report one.
func examineUnsavedAuthorities(x *checks.Report, all []identity.Authority) {
	var saved uint64
	for _, info := range x.Infos {
		saved = max(saved, info.BackupRevision)
	}
	for _, a := range all {
		if saved == 0 || a.State != identity.AuthorityActive || a.Revision <= saved {
			continue
		}
		x.PutNeedingBackup(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Authority(a.Kind, a.ID),
			Problem: "this active authority has changed since the newest backup. After a restore, its SVIDs may no " +
				"longer be trusted",
			Remedy:  "save a new backup",
			Command: fmt.Sprintf("countersign backup save ca-%d.backup", a.Revision), // no earlier one has that name
		})
	}
}
