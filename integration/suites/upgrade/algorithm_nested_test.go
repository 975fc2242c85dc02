//go:build integration

package upgrade

import (
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// A downstream cluster of the last release cannot follow a change to ML-DSA. The change must wait for it, and the
// rotations of the other kind of authority must still reach it.
func TestOnlyAChangeWaitsForTheLastReleaseBelow(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	last := harness.BuildRelease(t, harness.LastCommit)
	waitsForSite := func(s harness.RotationStatus) bool {
		return s.Phase == "activate" && len(s.Gate.Waiting) == 1 &&
			strings.Contains(s.Gate.Waiting[0].Because, "has not changed to ML-DSA")
	}
	activated := func(s harness.RotationStatus) bool { return s.Phase == "revoke" || s.Phase == "done" }

	for kind, other := range map[string]string{"x509": "jwt", "jwt": "x509"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			main, _ := nestedClusters(t, harness.Bin, last)
			up := &harness.Rotation{World: main}

			main.MustAdmin("bundle", "rotate", "--kind", kind, "--algorithm", "ml-dsa-65", "--accept")
			up.Reaches(kind, "the change waits for the cluster below", waitsForSite)
			main.MustAdmin("bundle", "rotate", "--kind", other)
			up.Reaches(other, "the next classical authority signs", activated)
			up.Reaches(kind, "the change still waits", waitsForSite)
		})
	}
}
