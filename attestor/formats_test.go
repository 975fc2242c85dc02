package attestor

import (
	"bytes"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// TestProgramsFile reads programs.json as it was written, and refuses that of a newer release.
func TestProgramsFile(t *testing.T) {
	data, err := os.ReadFile("testdata/programs.json")
	if err != nil {
		t.Fatal(err)
	}
	a := newAttestor(t, Config{Locate: at(Place{})})
	if err := a.Restore(data); err != nil {
		t.Fatal(err)
	}
	want := program{
		pod: "0f5c8c3e-0000-4000-8000-000000000001", path: "/usr/bin/web", alone: true,
		sha256: "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
		file:   uniqueFile{fileID{8, 1, 99}, unix.StatxTimestamp{Sec: 1766000000, Nsec: 7}},
	}
	if got, ok := a.programs.cache.Peek(process{4242, 123456}); !ok || *got != want {
		t.Errorf("%+v", got)
	}
	if err := a.Restore(bytes.Replace(data, []byte(`"version":1`), []byte(`"version":2,"new":1`), 1)); err == nil ||
		!strings.Contains(err.Error(), "Use the newer release") {
		t.Errorf("a newer one: %v", err)
	}
}
