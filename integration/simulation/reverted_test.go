package simulation

import (
	"os/exec"
	"path/filepath"
	"testing"
)

// TestRevertedPatchesApply keeps "simulate reverted" usable, which is too slow for CI. It allows no fuzz, with which
// a patch may change the wrong place.
func TestRevertedPatchesApply(t *testing.T) {
	patches, err := filepath.Glob("testdata/reverted/*.patch")
	if err != nil || len(patches) == 0 {
		t.Fatalf("no patches: %v", err)
	}
	for _, patch := range patches {
		cmd := exec.CommandContext(t.Context(), "patch", "--dry-run", "--force", "--fuzz=0", "-p1", "-d", "../..",
			"-i", filepath.Join("integration/simulation", patch))
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("%s no longer applies, so update it: %v\n%s", patch, err, out)
		}
	}
}
