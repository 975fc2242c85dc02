package server

import (
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/checks/finding"
	"countersign.io/countersign/internal/checks/place"
	"countersign.io/countersign/server/checkup"
)

// examineBackupKeys finds members whose backups open only with a file in their data_dir. These are only notices,
// because a cluster may save all its backups at one member, and the operator may have a copy of the file.
func examineBackupKeys(x *checkup.Report) {
	var inData, elsewhere []string
	for id, info := range x.Infos {
		switch {
		case info.BackupKeyInData == nil:
		case *info.BackupKeyInData:
			inData = append(inData, id)
		default:
			elsewhere = append(elsewhere, id)
		}
	}
	slices.Sort(inData)
	for _, id := range inData {
		switch {
		case len(elsewhere) > 0: // as after init join
			x.Put(finding.Finding{
				Severity: checkup.Notice,
				Subject:  place.Member(id),
				Problem: "this member encrypts its backups with a different key than " + slices.Min(elsewhere) +
					". The key is a file in data_dir, so it would be lost together with the data",
				Remedy: "set the same backup.key on every member (docs/operate/backup.md)",
			})
		case x.Infos[id].BackupEvery > 0:
			x.Put(finding.Finding{
				Severity: checkup.Notice,
				Subject:  place.Member(id),
				Problem: "this member's scheduled backups can only be decrypted with a key file in its data_dir. " +
					"If that file is lost, the backups are useless",
				Remedy: "set backup.key, or keep a copy of that file in a safe place (docs/operate/backup.md)",
			})
		}
	}
}

// examineUnsavedAuthorities finds authorities that sign, and that have changed since the newest backup. A scheduled
// rotation brings that about without any command. Members forget a requested backup when they restart, so nothing is
// said unless they report one.
func examineUnsavedAuthorities(x *checkup.Report, all []identity.Authority) {
	var saved uint64
	for _, info := range x.Infos {
		saved = max(saved, info.BackupRevision)
	}
	for _, a := range all {
		if saved == 0 || a.State != identity.AuthorityActive || a.Revision <= saved {
			continue
		}
		x.Put(finding.Finding{
			Severity: checkup.Notice,
			Subject:  place.Authority(a.Kind, a.ID),
			Problem: "this active authority has changed since the newest backup. After a restore, its SVIDs may no " +
				"longer be trusted",
			Remedy:  "save a new backup",
			Command: fmt.Sprintf("countersign backup save ca-%d.backup", a.Revision), // no earlier one has that name
		})
	}
}
