package admin

import (
	"testing"

	"countersign.io/countersign/cmd/internal/clitest/clidoc"
)

func TestEmptyValuesWidenNothing(t *testing.T) {
	clidoc.CheckEmptyValues(t, newRoot, "admin-id agent-account audience claim dns federates-with ignore ip member "+
		"remove-selector secrets server subjects")
}
