package member

import (
	"testing"

	"countersign.io/countersign/internal/keys/fips/fipstest"
)

func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	t.Run("a released folder", TestFirstReleaseFolder)
	t.Run("a released backup", TestFirstReleaseBackup)
	t.Run("issue, save and restore", TestRestoreReusesNothing)
}
