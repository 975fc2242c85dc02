package server_test

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store/storetest"
)

// TestEmptyStateKeepsTheCA: a state that is being rebuilt does not take away what the CA had from before.
func TestEmptyStateKeepsTheCA(t *testing.T) {
	w := world.New(t).Start(t)
	w.State.Install(func(s *storetest.Snapshot) { clear(s.Authorities) })
	w.Server.ApplyChanges([]identity.Change{{Reset: true}})
	if err := w.Server.Ready(); err != nil {
		t.Fatal(err)
	}
}
