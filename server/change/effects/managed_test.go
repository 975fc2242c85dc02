package effects

import (
	"testing"

	"countersign.io/countersign/internal/testing/oldtext"
)

func TestManagedWarningKeepsItsText(t *testing.T) {
	oldtext.Managed.Check(t, ManagedWarning("shop"))
}
