package datadir

import (
	"strings"
	"testing"

	"countersign.io/countersign/backup"
	"countersign.io/countersign/internal/state/featurelevel"
	"countersign.io/countersign/store"
)

func TestRestorePromisesCopiesOnlyWithEpochs(t *testing.T) {
	for level, stay := range map[uint32]bool{featurelevel.Epochs - 1: false, featurelevel.Epochs: true} {
		steps := strings.Join(nextSteps(store.Summary{}, backup.Header{Level: level}), "\n")
		if strings.Contains(steps, "workloads still have") != stay ||
			strings.Contains(steps, "get its older value") == stay {
			t.Errorf("at level %d, want steps for copies that stay: %t, got\n%s", level, stay, steps)
		}
	}
}
