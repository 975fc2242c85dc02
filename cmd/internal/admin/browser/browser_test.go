package browser

import (
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"
)

func TestOpenerGetsOnlyAPrivateFile(t *testing.T) {
	const link = "http://127.0.0.1:8200/enter/SECRET"
	dir := t.TempDir()
	t.Setenv("HOME", dir)
	opener := filepath.Join(dir, "opener")
	if err := syscall.Mkfifo(opener+".args", 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(opener, []byte("#!/bin/sh\nprintf %s \"$*\" >\"$0.args\"\n"), 0o700); err != nil {
		t.Fatal(err)
	}
	remove, err := openBrowser(opener, link)
	if err != nil {
		t.Fatal(err)
	}
	args, _ := os.ReadFile(opener + ".args")
	file := string(args)
	if page, err := os.ReadFile(file); strings.Contains(file, "SECRET") || !strings.Contains(string(page), link) {
		t.Errorf("arguments %q, page %q: %v", file, page, err)
	}
	if runtime.GOOS == "linux" && !strings.HasPrefix(file, dir+"/countersign-link-") {
		t.Errorf("a browser in a snap cannot read %s", file)
	}
	for _, path := range []string{file, filepath.Dir(file)} {
		if info, err := os.Stat(path); err != nil || info.Mode().Perm()&0o077 != 0 {
			t.Errorf("%s: %v, %v", path, info, err)
		}
	}
	remove()
	if _, err := os.Stat(filepath.Dir(file)); err == nil {
		t.Error("the file stays")
	}
}

func TestMissingOpenerLeavesNothing(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("TMPDIR", dir)
	t.Setenv("HOME", filepath.Join(dir, "absent"))
	_, err := openBrowser(filepath.Join(dir, "absent"), "link")
	if left, _ := os.ReadDir(dir); err == nil || !strings.Contains(err.Error(), "opening a browser") || len(left) > 0 {
		t.Errorf("%v, left %v", err, left)
	}
}
