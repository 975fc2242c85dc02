package input

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"countersign.io/countersign/identity"
)

func TestReadFile(t *testing.T) {
	dir := t.TempDir()
	file, fifo := filepath.Join(dir, "file"), filepath.Join(dir, "fifo")
	if err := os.WriteFile(file, []byte("12345678"), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Mkfifo(fifo, 0o600); err != nil {
		t.Fatal(err)
	}
	if got, err := ReadFile(file, 8); err != nil || string(got) != "12345678" {
		t.Errorf("%q, %v", got, err)
	}
	if _, err := ReadFile(file, 7); !errors.Is(err, identity.ErrInvalid) ||
		!strings.Contains(err.Error(), "larger than 7 bytes") {
		t.Errorf("too large: %v", err)
	}
	for _, path := range []string{fifo, dir, "/dev/zero"} {
		if _, err := ReadFile(path, 8); !errors.Is(err, identity.ErrInvalid) ||
			!strings.Contains(err.Error(), "not a regular file") {
			t.Errorf("%s: %v", path, err)
		}
	}
	if _, err := ReadFile(filepath.Join(dir, "absent"), 8); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("absent: %v", err)
	}
}
