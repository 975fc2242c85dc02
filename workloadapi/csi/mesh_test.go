package csi

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	csispec "github.com/container-storage-interface/spec/lib/go/csi"

	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/capture"
)

func TestMeshVolume(t *testing.T) {
	w := newWorld(t)
	withCapture := func(d *Driver) {
		s := capture.NewServer(slog.New(slog.DiscardHandler))
		d.cfg.Capture = func(path, uid, name string) (io.Closer, error) {
			if uid != uidOf(1) {
				t.Errorf("a socket for pod %s (%s)", uid, name)
			}
			return s.Open(path, uid, name)
		}
	}
	meshed, plain := w.request(1), w.request(2)
	meshed.VolumeContext[mesh.VolumeAttribute] = "true"

	n := w.start()
	if err := n.publish(meshed); err == nil || !strings.Contains(err.Error(), "does not support the mesh") {
		t.Errorf("without the hook: %v", err)
	}
	serves := func(r *csispec.NodePublishVolumeRequest) bool {
		conn, err := net.Dial("unix", filepath.Join(n.folder(r), mesh.CaptureSocket))
		return err == nil && conn.Close() == nil
	}
	for _, when := range []string{"at first", "after a restart"} {
		if err := n.stop(); err != nil {
			t.Fatal(err)
		}
		n = w.start(withCapture)
		if when == "at first" {
			if err := errors.Join(n.publish(meshed), n.publish(plain)); err != nil {
				t.Fatal(err)
			}
		}
		eventually(t, "both volumes are served", func() bool { return n.d.Volumes() == 2 })
		if !serves(meshed) || serves(plain) {
			t.Errorf("%s: the mesh's volume has the socket: %v, the other: %v", when, serves(meshed), serves(plain))
		}
	}
	if err := n.publish(w.request(1)); err == nil {
		t.Error("the attribute was dropped from a mounted volume")
	}
	// The second publication shows that the first one's socket was closed.
	if err := errors.Join(n.unpublish(meshed), n.publish(meshed)); err != nil || !serves(meshed) {
		t.Errorf("mounting it again: %v", err)
	}
}

func TestMeshRecordFile(t *testing.T) {
	data := must(os.ReadFile("testdata/record-mesh.json"))
	w, err := parseRecord(data)
	if err != nil || !w.Mesh {
		t.Fatalf("%+v, %v", w, err)
	}
	if again := must(json.Marshal(record{w.version(), *w})); !bytes.Equal(again, data) {
		t.Errorf("it is written as %s", again)
	}
	if _, err := parseRecord(bytes.Replace(data, []byte(`"version":2`), []byte(`"version":1`), 1)); err == nil {
		t.Error("version 1 with the field of version 2 was read")
	}
}
