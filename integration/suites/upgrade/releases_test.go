//go:build integration

package upgrade

import (
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

var allReleases = []string{
	harness.OldCommit, harness.SecondCommit, harness.ThirdCommit, harness.FourthCommit, harness.FifthCommit,
	harness.SixthCommit, harness.SeventhCommit, harness.EighthCommit, harness.LastCommit,
}

// fromRecentReleases runs a test with the programs and the level of the last release, and as a slow test with those of
// the newest release that has a lower level. While the working tree has the last release's level, only the slow run
// raises or holds a level.
func fromRecentReleases(t *testing.T, test func(t *testing.T, old string, oldLevel int)) {
	run := func(name, commit string, level int) {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, harness.BuildRelease(t, commit), level)
		})
	}
	run("the last release", harness.LastCommit, harness.LastLevel)
	run("0.7.0", harness.SeventhCommit, 8)
}
