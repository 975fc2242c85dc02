package main

import (
	"os"
	"strings"
	"testing"
	"testing/fstest"
)

func TestFindsALinuxCallInADependency(t *testing.T) {
	dir := t.TempDir()
	if err := os.CopyFS(dir, fstest.MapFS{
		"go.mod":       {Data: []byte("module example.org/m\ngo 1.26\n")},
		"a.go":         {Data: []byte("package a\nimport _ \"example.org/m/b\"\n")},
		"b/b.go":       {Data: []byte("package b\nfunc F() { onlyLinux() }\n")},
		"b/b_linux.go": {Data: []byte("package b\nfunc onlyLinux() {}\n")},
	}); err != nil {
		t.Fatal(err)
	}
	if err := check(dir, "linux/arm64", []string{"."}); err != nil {
		t.Errorf("for Linux: got %v, want no error", err)
	}
	if err := check(dir, "windows/amd64", []string{"."}); err == nil || !strings.Contains(err.Error(), "onlyLinux") {
		t.Errorf("for Windows: got %v, want an error that names onlyLinux", err)
	}
}
