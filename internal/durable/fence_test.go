package durable

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFenceLastsUntilItsFileIsRemoved(t *testing.T) {
	dir, reason := t.TempDir(), errors.New("it runs elsewhere")
	path := filepath.Join(dir, "fenced")
	if err := Fence(dir, reason); !errors.Is(err, reason) || !strings.HasSuffix(err.Error(), path) {
		t.Errorf("Set = %v, want the reason and the file to remove", err)
	}
	if err := CheckFence(dir); !errors.Is(err, ErrFenced) || !strings.HasSuffix(err.Error(), path) {
		t.Errorf("Check = %v, want a refusal with the file to remove", err)
	}
	if err := errors.Join(os.Remove(path), CheckFence(dir)); err != nil {
		t.Errorf("after the file's removal: %v", err)
	}
}

func TestFailedFenceIsReported(t *testing.T) {
	reason := errors.New("it runs elsewhere")
	err := Fence(filepath.Join(t.TempDir(), "absent"), reason)
	if !errors.Is(err, reason) || !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Set = %v, want the reason and the failed write", err)
	}
}
