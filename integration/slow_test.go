//go:build integration

package integration

import (
	"os"
	"testing"
)

// needSlow keeps a test that is slow and rarely breaks out of CI. make slow finds such tests by this call.
func needSlow(t *testing.T) {
	t.Helper()
	if os.Getenv("SLOW") == "" {
		t.Skip("make slow runs it")
	}
}
