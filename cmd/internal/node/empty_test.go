package node

import (
	"testing"

	"countersign.io/countersign/cmd/internal/clitest/clidoc"
)

func TestEmptyValuesWidenNothing(t *testing.T) {
	clidoc.CheckEmptyValues(t, newRoot, "audience metrics-reader server servers")
}
