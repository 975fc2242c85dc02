package rulefile

import (
	"strings"
	"testing"

	"countersign.io/countersign/internal/testing/oldtext"
)

func TestManagedWarningKeepsItsText(t *testing.T) {
	oldtext.Managed.Check(t, strings.Join(ManagedWarning("shop"), "\n"))
}
