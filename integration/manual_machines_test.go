//go:build integration

package integration

import (
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/backup/bucket/standin"
)

// TestManualOnMachines runs the plans that need machines of their own. Each plan has its own network, with no route
// out, and its own PID namespace, so that none of its processes outlives it.
func TestManualOnMachines(t *testing.T) {
	needRoot(t)
	files, err := filepath.Glob(filepath.Join(plans, "*.plan"))
	if err != nil || len(files) == 0 {
		t.Fatalf("found no plans: %v", err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".plan"), func(t *testing.T) {
			t.Parallel()
			runPlan(t, file, "unshare", "--net", "--pid", "--mount-proc", "--kill-child")
		})
	}
}

// TestManualBucket restores from a stand-in for S3.
func TestManualBucket(t *testing.T) {
	t.Parallel()
	s := standin.New(t)
	runPlan(t, filepath.Join(plans, "bucket.bash"), "env", "BUCKET="+standin.Name, "KEY_ID="+standin.ID,
		"HOST="+strings.TrimPrefix(s.URL, "https://"), "CA_FILE="+s.CAFile,
		"LISTEN="+freeAddress(t), "HEALTH="+freeAddress(t))
}
