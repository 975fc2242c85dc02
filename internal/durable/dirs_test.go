package durable

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

func TestMakeDirsIgnoresTheUmask(t *testing.T) {
	defer unix.Umask(unix.Umask(0o077))
	base := filepath.Join(t.TempDir(), "private")
	if err := errors.Join(os.Mkdir(base, 0o700), os.WriteFile(base+"/file", nil, 0o600),
		os.Symlink(base, base+"/link"), os.Symlink("absent", base+"/dangling")); err != nil {
		t.Fatal(err)
	}
	for _, path := range []string{"/a/b/", "/a/b", "", "/link"} {
		if err := MakeDirs(base+path, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	for path, want := range map[string]fs.FileMode{"": 0o700, "/a": 0o755, "/a/b": 0o755} {
		if info, err := os.Stat(base + path); err != nil || info.Mode().Perm() != want {
			t.Errorf("%q: %v, %v; want %v", path, info, err, want)
		}
	}
	for _, path := range []string{"/file", "/file/below", "/dangling", "/dangling/below"} {
		if err := MakeDirs(base+path, 0o755); err == nil || !strings.Contains(err.Error(), base) {
			t.Errorf("%s: %v", path, err)
		}
	}
}

func TestReadStdin(t *testing.T) {
	pipe := func(text string) (r, w *os.File) {
		r, w, err := os.Pipe()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { w.Close(); r.Close() })
		if _, err := w.WriteString(text); err != nil {
			t.Fatal(err)
		}
		return r, w
	}
	for text, fault := range map[string]string{"token\n": "", "": "is empty", "token\n\n": "more than 6 bytes"} {
		r, w := pipe(text)
		w.Close()
		got, err := readStdin(t.Context(), r, 6)
		if fault == "" && string(got) != text || fault != "" && (err == nil || !strings.Contains(err.Error(), fault)) {
			t.Errorf("%q: got %q, %v", text, got, err)
		}
	}
	open, _ := pipe("tok")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := readStdin(ctx, open, 6); !errors.Is(err, context.Canceled) {
		t.Errorf("a pipe that stays open: %v", err)
	}
	terminal, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		t.Skip(err)
	}
	defer terminal.Close()
	if _, err := readStdin(t.Context(), terminal, 6); err == nil || !strings.Contains(err.Error(), "terminal") {
		t.Errorf("a terminal: %v", err)
	}
}
