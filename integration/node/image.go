package node

import (
	"archive/tar"
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"runtime"
	"slices"
	"strings"
	"time"
)

// Image is a container image of programs and nothing else.
type Image struct {
	Name       string            // with a tag
	Programs   []string          // files of this machine, each put into the root folder
	Files      map[string]string // files of this machine, by their paths in the image: a program with its libraries
	Entrypoint []string
	User       string // "uid:gid"; empty: root
	StopSignal string // empty: SIGTERM
}

type descriptor struct {
	MediaType   string            `json:"mediaType"`
	Digest      string            `json:"digest"`
	Size        int               `json:"size"`
	Annotations map[string]string `json:"annotations,omitempty"`
}

// Write writes the image as an OCI image layout in a tar archive (OCI image specification 1.1), as containerd imports
// it.
func (i Image) Write(w io.Writer) error {
	layer, err := i.Layer()
	if err != nil {
		return fmt.Errorf("making image %s: %w", i.Name, err)
	}
	out := tar.NewWriter(w)
	blob := func(kind string, data []byte) descriptor {
		sum := fmt.Sprintf("%x", sha256.Sum256(data))
		if err == nil {
			err = addFile(out, "blobs/sha256/"+sum, 0o644, data)
		}
		return descriptor{MediaType: kind, Digest: "sha256:" + sum, Size: len(data)}
	}
	object := func(kind string, v any) descriptor {
		data, e := json.Marshal(v)
		if e != nil && err == nil {
			err = e
		}
		return blob(kind, data)
	}
	const oci = "application/vnd.oci.image."
	l := blob(oci+"layer.v1.tar", layer)
	config := object(oci+"config.v1+json", map[string]any{
		"architecture": runtime.GOARCH, "os": "linux",
		"config": map[string]any{
			"Entrypoint": i.Entrypoint, "User": i.User, "Env": []string{"PATH=/"}, "StopSignal": i.StopSignal,
		},
		"rootfs": map[string]any{"type": "layers", "diff_ids": []string{l.Digest}},
		// Podman builds on an image only if its history lists every layer.
		"history": []map[string]any{{"created": time.Unix(0, 0).UTC()}},
	})
	manifest := object(oci+"manifest.v1+json", map[string]any{
		"schemaVersion": 2, "mediaType": oci + "manifest.v1+json", "config": config, "layers": []descriptor{l},
	})
	manifest.Annotations = map[string]string{
		"io.containerd.image.name": i.Name, "org.opencontainers.image.ref.name": i.Name,
	}
	index, e := json.Marshal(map[string]any{
		"schemaVersion": 2, "mediaType": oci + "index.v1+json", "manifests": []descriptor{manifest},
	})
	if e != nil && err == nil {
		err = e
	}
	if err != nil {
		return fmt.Errorf("making image %s: %w", i.Name, err)
	}
	if err := addFile(out, "index.json", 0o644, index); err != nil {
		return err
	}
	if err := addFile(out, "oci-layout", 0o644, []byte(`{"imageLayoutVersion":"1.0.0"}`)); err != nil {
		return err
	}
	return out.Close()
}

// Layer returns the files of the image as a tar archive.
func (i Image) Layer() ([]byte, error) {
	var buf bytes.Buffer
	w := tar.NewWriter(&buf)
	for _, dir := range []string{"dev/", "etc/", "proc/", "run/", "sys/", "tmp/", "var/"} {
		mode := int64(0o755)
		if dir == "tmp/" {
			mode = 0o1777
		}
		if err := w.WriteHeader(&tar.Header{
			Name: dir, Mode: mode, Typeflag: tar.TypeDir, ModTime: time.Unix(0, 0),
		}); err != nil {
			return nil, err
		}
	}
	all := maps.Clone(i.Files)
	if all == nil {
		all = map[string]string{}
	}
	for _, p := range i.Programs {
		all[path.Base(p)] = p
	}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		data, err := os.ReadFile(all[name])
		if err != nil {
			return nil, err
		}
		if err := addFile(w, strings.TrimPrefix(name, "/"), 0o755, data); err != nil {
			return nil, err
		}
	}
	if err := w.Close(); err != nil {
		return nil, err
	}
	return buf.Bytes(), nil
}

func addFile(w *tar.Writer, name string, mode int64, data []byte) error {
	if err := w.WriteHeader(&tar.Header{
		Name: name, Mode: mode, Size: int64(len(data)), Typeflag: tar.TypeReg, ModTime: time.Unix(0, 0),
	}); err != nil {
		return err
	}
	_, err := w.Write(data)
	return err
}
