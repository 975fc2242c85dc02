package input

import (
	"testing"

	"countersign.io/countersign/internal/keys/fips/fipstest"
)

func TestFIPS(t *testing.T) {
	if !fipstest.Strict(t) {
		return
	}
	t.Run("ParseRoots", TestParseRoots)
}
