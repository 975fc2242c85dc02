//go:build integration

package manual

import (
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/server/cluster/backup/bucket/standin"
)

// TestManualOnMachines runs the plans that need machines of their own. Each plan has its own network, with no route
// out, and its own PID namespace, so that none of its processes outlives it.
func TestManualOnMachines(t *testing.T) {
	harness.NeedRoot(t)
	files, err := filepath.Glob(filepath.Join(harness.Plans, "*.plan"))
	if err != nil || len(files) == 0 {
		t.Fatalf("found no plans: %v", err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".plan"), func(t *testing.T) {
			t.Parallel()
			harness.RunPlan(t, file, "unshare", "--net", "--pid", "--mount-proc", "--kill-child")
		})
	}
}

// TestManualBucket restores from a stand-in for S3.
func TestManualBucket(t *testing.T) {
	t.Parallel()
	s := standin.New(t)
	harness.RunPlan(t, filepath.Join(harness.Plans, "bucket.bash"), "env", "BUCKET="+standin.Name, "KEY_ID="+standin.ID,
		"HOST="+strings.TrimPrefix(s.URL, "https://"), "CA_FILE="+s.CAFile,
		"LISTEN="+harness.FreeAddress(t), "HEALTH="+harness.FreeAddress(t))
}

// TestLoadBalancer puts a real HAProxy in front of the members.
func TestLoadBalancer(t *testing.T) {
	harness.Slow(t, "proxies")
	harness.NeedRoot(t)
	harness.RunPlan(t, filepath.Join(harness.Plans, "load-balancer.bash"),
		"unshare", "--net", "--pid", "--mount-proc", "--kill-child",
		"env", "HAPROXY="+cluster.Tool("proxies/usr/sbin/haproxy"))
}

// TestDeviceCSR submits a device's certificate request with a real lego.
func TestDeviceCSR(t *testing.T) {
	harness.Slow(t, "acmeclients")
	harness.NeedRoot(t)
	harness.RunPlan(t, filepath.Join(harness.Plans, "device-csr.bash"),
		"unshare", "--net", "--pid", "--mount-proc", "--kill-child",
		"env", "LEGO="+cluster.Tool("acmeclients/usr/bin/lego"))
}

// TestMoveFromStepCA moves a real certbot from another ACME server.
func TestMoveFromStepCA(t *testing.T) {
	harness.Slow(t, "acmeclients")
	harness.NeedRoot(t)
	harness.RunPlan(t, filepath.Join(harness.Plans, "step-ca.bash"),
		"unshare", "--net", "--pid", "--mount-proc", "--kill-child",
		"env", "CERTBOT="+cluster.Tool("acmeclients/python"))
}
