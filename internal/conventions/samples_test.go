package conventions

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// The samples of released formats (docs/dev/FORMATS.md) may move with their package, but their bytes never change.
func TestReleasedSamplesAreFrozen(t *testing.T) {
	present := map[string]bool{}
	err := filepath.WalkDir(".", func(path string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() || !strings.Contains(path, "/testdata/") {
			return err
		}
		raw, err := os.ReadFile(path)
		present[fmt.Sprintf("%x  %s", sha256.Sum256(raw), path[strings.Index(path, "testdata/"):])] = true
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	list, err := os.ReadFile("internal/conventions/testdata/released-samples.sha256")
	if err != nil {
		t.Fatal(err)
	}
	for _, line := range strings.Split(strings.TrimSpace(string(list)), "\n") {
		if !present[line] {
			t.Errorf("a released sample was changed or removed; put it back and add a new one beside it: %s", line)
		}
	}
}
