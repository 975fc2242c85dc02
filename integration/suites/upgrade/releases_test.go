//go:build integration

package upgrade

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/store"
)

// fromRecentReleases runs a test with the programs and the level of the last release. While the working tree has that
// level too, such an upgrade neither raises nor holds a level, so the test then also runs with 0.4.0.
func fromRecentReleases(t *testing.T, test func(t *testing.T, old string, oldLevel int)) {
	run := func(name, commit string, level int) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, harness.BuildRelease(t, commit), level)
		})
	}
	run("the last release", harness.LastCommit, harness.LastLevel)
	if harness.LastLevel == store.Level {
		run("0.4.0", harness.FourthCommit, 5)
	}
}
