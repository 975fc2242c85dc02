package member

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"

	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// After a failed sync, the kernel may have dropped data without a further error. A supervisor starts the member again
// within seconds, and it then looks healthy. So the member leaves a note for countersign check.

// diskErrorFile is an empty file. It is in the Raft log's folder, so that it goes when the member is replaced.
const diskErrorFile = "raft/disk-error"

// noteDiskError creates the file if an I/O error has stopped the member. It returns that cause.
func noteDiskError(file string, cause error) error {
	// The text is compared because bbolt does not wrap the errors that it meets while it grows its file.
	if cause == nil || !strings.Contains(cause.Error(), syscall.EIO.Error()) {
		return cause
	}
	if err := os.WriteFile(file, nil, 0o600); err != nil { // without a sync, which would fail again
		return fmt.Errorf("%w. This disk error could not be recorded, so \"countersign check\" may not report it: %v",
			cause, err)
	}
	return cause
}

func examineDiskError(x *checks.Report, member, file string) {
	if info, err := os.Stat(file); err == nil {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Member(member),
			Problem: "a disk I/O error stopped this member at " + info.ModTime().UTC().Format(time.RFC3339) +
				", so it may have lost data without noticing",
			Remedy: "check the disk, and replace the member (docs/operate/cluster.md#a-members-disk-has-failed)",
		})
	}
}
