package integration

import (
	"fmt"
	"os"
	"slices"
	"testing"
)

// TestSocketRemoved takes the agent's socket away, as a cleaner of temporary files does: it comes back, and the stream
// that is open never ends. While something else is in its place /ready says so, and it is left alone.
func TestSocketRemoved(t *testing.T) {
	t.Parallel()
	w := worldOf(t, 1, "")
	a := w.agent()
	w.createEntry(append(uidSelectors(), "--id", "spiffe://"+trustDomain+"/one")...)
	s := w.watch(a)
	w.until(s, "the identity", func(ids []string) bool { return len(ids) == 1 })
	before, err := os.Lstat(a.Socket)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(a.Socket); err != nil {
		t.Fatal(err)
	}
	w.eventually("a new connection", func() error { _, err := w.fetch(a); return err })
	if now, err := os.Lstat(a.Socket); err != nil || now.Mode() != before.Mode() {
		t.Errorf("the socket's mode: %v, %v; before %v", now, err, before.Mode())
	}

	writeFile(t, a.Socket+".new", []byte("somebody's"))
	if err := os.Rename(a.Socket+".new", a.Socket); err != nil {
		t.Fatal(err)
	}
	w.notReady(a.Health, a.Socket, "cannot be made again", "is not a socket")
	if data, err := os.ReadFile(a.Socket); err != nil || string(data) != "somebody's" {
		t.Errorf("what was in the way: %q, %v", data, err)
	}
	if err := os.Remove(a.Socket); err != nil {
		t.Fatal(err)
	}
	w.eventually("a new connection once the way is free", func() error { _, err := w.fetch(a); return err })
	untilReady(t, w.ctx, a.Process, a.Health)

	id := "spiffe://" + trustDomain + "/two"
	w.createEntry(append(uidSelectors(), "--id", id)...)
	w.until(s, fmt.Sprint(id, " on the stream from before"), func(ids []string) bool {
		return slices.Contains(ids, id)
	})
	s.unbroken(t)
}
