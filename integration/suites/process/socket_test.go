//go:build integration

package process

import (
	"fmt"
	"os"
	"slices"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestSocketRemoved takes the agent's socket away, as a cleaner of temporary files does: it comes back, and the stream
// that is open never ends. While something else is in its place /ready says so, and it is left alone.
func TestSocketRemoved(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	a := w.Agent()
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/one")...)
	s := w.Watch(a)
	w.Until(s, "the identity", func(ids []string) bool { return len(ids) == 1 })
	before, err := os.Lstat(a.Socket)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(a.Socket); err != nil {
		t.Fatal(err)
	}
	w.Eventually("a new connection", func() error { _, err := w.Fetch(a); return err })
	if now, err := os.Lstat(a.Socket); err != nil || now.Mode() != before.Mode() {
		t.Errorf("the socket's mode: %v, %v; before %v", now, err, before.Mode())
	}

	harness.WriteFile(t, a.Socket+".new", []byte("somebody's"))
	if err := os.Rename(a.Socket+".new", a.Socket); err != nil {
		t.Fatal(err)
	}
	w.NotReady(a.Health, a.Socket, "cannot be recreated", "is not a socket")
	if data, err := os.ReadFile(a.Socket); err != nil || string(data) != "somebody's" {
		t.Errorf("what was in the way: %q, %v", data, err)
	}
	if err := os.Remove(a.Socket); err != nil {
		t.Fatal(err)
	}
	w.Eventually("a new connection once the way is free", func() error { _, err := w.Fetch(a); return err })
	harness.UntilReady(t, w.Ctx, a.Process, a.Health)

	id := "spiffe://" + harness.TrustDomain + "/two"
	w.CreateEntry(append(harness.UIDSelectors(), "--id", id)...)
	w.Until(s, fmt.Sprint(id, " on the stream from before"), func(ids []string) bool {
		return slices.Contains(ids, id)
	})
	unbroken(s, t)
}
