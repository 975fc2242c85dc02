package raft

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"countersign.io/countersign/internal/durable"
)

// A service manager starts a refused copy again and again, and so also while the member itself restarts.
func TestRefusedCopyStaysOut(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	m := c.follower()
	m.duplicates.answered(status{ID: c.others(m)[0].name, Incumbent: "elsewhere:8443"})
	if err := m.Run(within(t)); !errors.Is(err, errDuplicate) {
		t.Fatalf("Run = %v, want it to end as a duplicate", err)
	}
	m.crash()
	if err := c.tryStart(m, false); !errors.Is(err, durable.ErrFenced) {
		t.Fatalf("the next start: %v, want a refusal", err)
	}
	if err := Recover(RecoverConfig{Dir: m.dir, ID: m.name, Address: m.address}); !errors.Is(err, durable.ErrFenced) {
		t.Fatalf("Recover = %v, want a refusal", err)
	}
	if err := os.Remove(filepath.Join(m.dir, "fenced")); err != nil {
		t.Fatal(err)
	}
	c.start(m, false)
	c.propose(m, "chosen by the operator")
}
