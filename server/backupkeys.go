package server

import (
	"slices"

	"countersign.io/countersign/server/checkup"
)

// examineBackupKeys finds members that lack the backup.key that others have, as after init join. That is only a notice,
// because a cluster may save all its backups at one member.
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
	if len(elsewhere) == 0 {
		return
	}
	for _, id := range inData {
		x.Add(checkup.Notice, "member "+id, "its backups have another key than those of "+slices.Min(elsewhere)+
			": a file in its data_dir, which is lost with the data",
			"set the same backup.key on every member (docs/BACKUP.md)")
	}
}
