package agent

import (
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestSecondReleaseState opens testdata/release2, the state folder and the key file of an agent of commit 457e2a63
// that was stopped on 28 December 2026. Its keys are used nowhere else.
func TestSecondReleaseState(t *testing.T) {
	const id = "spiffe://example.org/countersign/agent/join/UX7UH6GGQUORVX6CRM5MS23TFG"
	dir := filepath.Join(memoryDir(t), "agent")
	if err := os.CopyFS(dir, os.DirFS("testdata/release2")); err != nil {
		t.Fatal(err)
	}
	if err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, _ error) error {
		if d.IsDir() {
			return os.Chmod(path, 0o700)
		}
		return os.Chmod(path, 0o600)
	}); err != nil {
		t.Fatal(err)
	}
	// The pin and the members come from the key file.
	a := must(New(Config{Credential: JoinToken("spent"), StateDir: dir + "/state", KeyFile: dir + "/key.json"}))
	a.keyFile.Open()
	defer a.keyFile.Close()
	now := time.Date(2026, 12, 28, 12, 0, 0, 0, time.UTC)
	a.restore(now)
	if s := a.Status(); s.ID != id || s.BundleSequence != 4 || s.Workloads != 1 || !*s.LastingKey {
		t.Errorf("%+v", s)
	}
	if len(a.link.Members()) != 1 || a.before.Load() == nil || a.cache.UsesUnknown(now) {
		t.Error("the members, the key file's bundle or the uses are lost")
	}
}
