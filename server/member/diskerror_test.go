package member

import (
	"errors"
	"fmt"
	"path/filepath"
	"syscall"
	"testing"

	"countersign.io/countersign/server/checks"
)

func TestOnlyAnIOErrorIsNoted(t *testing.T) {
	for cause, want := range map[error]int{
		nil:                                    0,
		syscall.ENOSPC:                         0,
		fmt.Errorf("syncing: %w", syscall.EIO): 1,
		errors.New("file sync error: " + syscall.EIO.Error()): 1, // from bbolt
	} {
		file := filepath.Join(t.TempDir(), "note")
		if err := noteDiskError(file, cause); !errors.Is(err, cause) {
			t.Errorf("%v became %v", cause, err)
		}
		var x checks.Report
		examineDiskError(&x, "ca-1", file)
		if len(x.Findings) != want {
			t.Errorf("after %v: found %v, want %d findings", cause, x.Findings, want)
		}
	}
	if err := noteDiskError(filepath.Join(t.TempDir(), "gone", "note"), syscall.EIO); !errors.Is(err, syscall.EIO) {
		t.Errorf("without room for the note, the cause became %v", err)
	}
}
