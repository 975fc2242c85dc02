package csi

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"countersign.io/countersign/internal/durable"
)

// startIn starts a driver with these names for csi.dir and for the other directory, and waits until it has restored its
// volumes. A driver without another directory behaves as that of release 0.10.0.
func (w *world) startIn(dir, other string) *node {
	w.t.Helper()
	w.place = func(c *Config) {
		c.Dir = filepath.Join(w.dir, dir)
		if other != "" {
			c.OtherDir = filepath.Join(w.dir, other)
		}
	}
	n := w.start()
	eventually(w.t, "the driver answers", func() bool {
		_, err := n.node().NodeGetInfo(w.ctx(), nil)
		return err == nil
	})
	return n
}

// switchTo stops the driver, and starts the next.
func (n *node) switchTo(dir, other string) *node {
	n.t.Helper()
	if err := n.stop(); err != nil {
		n.t.Fatalf("stopping the driver: %v", err)
	}
	return n.startIn(dir, other)
}

// wantIn checks that the volume is served, and mounted from the given directory.
func (n *node) wantIn(dir string, r *csispec.NodePublishVolumeRequest) {
	n.t.Helper()
	v, _ := n.d.find(r.VolumeId)
	if v == nil {
		n.t.Errorf("volume %s is not served, want it in %s", r.VolumeId, dir)
		return
	}

	folder := filepath.Join(n.dir, dir, "volumes", nameOf(r.VolumeId))
	if at := must(n.mounts.mountedAt(folder, v.place())); at != ours {
		n.t.Errorf("%s is not mounted for its pod", folder)
	}
	if id, err := n.x509At(folder); err != nil || id != "spiffe://example.org/pod/"+v.Pod.UID {
		n.t.Errorf("the socket in %s gives %q (%v), want the pod's ID", folder, id, err)
	}
}

func (w *world) wantEntries(dir string, want int) {
	w.t.Helper()
	if entries, err := os.ReadDir(filepath.Join(w.dir, dir)); err != nil || len(entries) != want {
		w.t.Errorf("%s has %v (%v), want %d entries", dir, entries, err, want)
	}
}

func TestVolumesOfTheOtherDirStayInPlace(t *testing.T) {
	w := newWorld(t)
	running, gone, later := w.request(1, "files", "true"), w.request(2), w.request(3)
	n := w.startIn("old", "")
	n.mustPublish(running)
	n.mustPublish(gone)
	delete(w.mounts.at, place{uidOf(2), "identity"})

	for range 2 {
		n = n.switchTo("v", "old")
		n.wantIn("old", running)
		if got, want := n.evidence(running), token(uidOf(1), "first"); got != want {
			t.Errorf("the volume has the token %q, want %q", got, want)
		}
		w.wantEntries("old/volumes", 1)
		w.wantEntries("old/tokens", 0)
	}

	n.mustPublish(running)
	n.mustPublish(later)
	n.wantIn("old", running)
	n.wantIn("v", later)
	w.wantEntries("old/tokens", 0)
	w.wantEntries("v/tokens", 2)

	if err := errors.Join(n.unpublish(running), n.unpublish(later)); err != nil {
		t.Fatal(err)
	}
	w.wantNothing()
	w.wantEntries("old/volumes", 0)
	n.switchTo("v", "old")
	if _, err := os.Lstat(filepath.Join(w.dir, "old")); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("the other directory has no volume, but is still there (%v)", err)
	}
}

// A rollback mounts the newer volumes again from its own directory. The next upgrade must keep those mounts.
func TestUpgradeAfterRollback(t *testing.T) {
	w := newWorld(t)
	before, after := w.request(1), w.request(2)
	n := w.startIn("old", "")
	n.mustPublish(before)
	n = n.switchTo("v", "old")
	n.mustPublish(after)

	n = n.switchTo("old", "")
	newest := token(uidOf(1), "second")
	before.VolumeContext[tokensKey] = tokens("countersign", newest)
	n.mustPublish(before)
	n.mustPublish(after)

	n = n.switchTo("v", "old")
	n.wantIn("old", before)
	n.wantIn("old", after)
	w.wantEntries("v/volumes", 0)
	w.wantEntries("v/records", 0)
	w.wantEntries("v/tokens", 2)
	if got := n.evidence(before); got != newest {
		t.Errorf("the volume has the token %q, want the newest, %q", got, newest)
	}
}

// An operator returns to the earlier directory by a setting, either directly or after a rollback.
func TestReturnToTheEarlierDir(t *testing.T) {
	w := newWorld(t)
	before, after := w.request(1), w.request(2)
	n := w.startIn("old", "")
	n.mustPublish(before)
	n = n.switchTo("v", "old")
	n.mustPublish(after)

	n = n.switchTo("old", "v")
	n.wantIn("old", before)
	n.wantIn("v", after)
	w.wantEntries("old/tokens", 2)

	n = n.switchTo("v", "old").switchTo("old", "")
	newest := token(uidOf(1), "second", func(claims map[string]any) { claims["exp"] = 4.1e9 })
	before.VolumeContext[tokensKey] = tokens("countersign", newest)
	n.mustPublish(before)
	if got := n.switchTo("old", "v").evidence(before); got != newest {
		t.Errorf("the volume has the token %q, want the newest, %q", got, newest)
	}
}

// A crash can leave a token in both directories, and the earlier copy may already be wiped.
func TestInterruptedMoveOfAToken(t *testing.T) {
	first := token(uidOf(1), "first")
	for _, left := range [][]byte{[]byte(first), make([]byte, len(first))} {
		w := newWorld(t)
		r := w.request(1)
		n := w.startIn("old", "")
		n.mustPublish(r)
		n = n.switchTo("v", "old")
		if err := os.WriteFile(n.d.other.tokenFile(nameOf(r.VolumeId)), left, 0o600); err != nil {
			t.Fatal(err)
		}

		n = n.switchTo("v", "old")
		if got := n.evidence(r); got != first {
			t.Errorf("the volume has the token %q, want %q", got, first)
		}
		w.wantEntries("old/tokens", 0)
	}
}

func TestDamagedRecordInTheOtherDir(t *testing.T) {
	w := newWorld(t)
	r := w.request(1)
	n := w.startIn("old", "")
	n.mustPublish(r)
	if err := os.WriteFile(n.d.dir.recordFile(nameOf(r.VolumeId)), []byte("{"), 0o600); err != nil {
		t.Fatal(err)
	}

	n = n.switchTo("v", "old")
	w.wantEntries("old/tokens", 0)
	n.mustPublish(r)
	n.switchTo("v", "old").wantIn("old", r)
}

func TestPlantedRecordLeavesOtherVolumesAlone(t *testing.T) {
	for name, c := range map[string]struct {
		idSuffix string
		lookErr  error
	}{
		"a volume's place":                     {idSuffix: "-planted"},
		"a volume's ID, if mounts are unknown": {lookErr: errors.New("not a directory")},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorld(t)
			r := w.request(1)
			n := w.startIn("v", "old")
			n.mustPublish(r)

			v, _ := n.d.find(r.VolumeId)
			planted := v.wanted
			planted.ID += c.idSuffix
			exposed := must(openDir(filepath.Join(w.dir, "old"), func(string) (bool, error) { return true, nil }))
			if err := errors.Join(exposed.write(&planted), n.stop()); err != nil {
				t.Fatal(err)
			}

			w.mounts.failLookups(c.lookErr)
			n = w.startIn("v", "old")
			w.mounts.failLookups(nil)
			n.wantIn("v", r)
			if served, _ := os.ReadDir(exposed.volumes()); len(served) > 0 {
				t.Errorf("the other directory has the volumes %v, want none", served)
			}
		})
	}
}

func TestOtherDirOfARunningAgent(t *testing.T) {
	w := newWorld(t)
	n := w.startIn("old", "")
	n.mustPublish(w.request(1))

	c := w.config(n.api)
	c.Dir, c.OtherDir = filepath.Join(w.dir, "v"), c.Dir
	_, err := newDriver(c, hooks{memory: func(string) (bool, error) { return true, nil }, mounts: w.mounts})
	if !errors.Is(err, durable.ErrLocked) {
		t.Errorf("a second driver started with the error %v, want %v", err, durable.ErrLocked)
	}
	w.wantEntries("old/tokens", 1)
}
