package main

import (
	"archive/tar"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	v1 "github.com/google/go-containerregistry/pkg/v1"
	"github.com/google/go-containerregistry/pkg/v1/empty"
	"github.com/google/go-containerregistry/pkg/v1/layout"
	"github.com/google/go-containerregistry/pkg/v1/mutate"
	"github.com/google/go-containerregistry/pkg/v1/tarball"
	"github.com/google/go-containerregistry/pkg/v1/types"
)

// writeArchive writes an OCI image layout as one tar file, whole or not at all. imported is the name that containerd
// gives the image, tag the one that other tools find it by.
func writeArchive(file string, idx v1.ImageIndex, imported, tag string, created time.Time) error {
	dir, err := os.MkdirTemp(filepath.Dir(file), ".layout-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	top := mutate.AppendManifests(mutate.IndexMediaType(empty.Index, types.OCIImageIndex),
		mutate.IndexAddendum{Add: idx, Descriptor: v1.Descriptor{
			Annotations: map[string]string{
				"org.opencontainers.image.ref.name": tag, "io.containerd.image.name": imported,
			},
		}})
	if _, err := layout.Write(dir, top); err != nil {
		return err
	}
	if err := writeDockerManifest(dir, idx, imported); err != nil {
		return err
	}
	out, err := os.CreateTemp(filepath.Dir(file), ".archive-")
	if err != nil {
		return err
	}
	defer os.Remove(out.Name())
	if err := errors.Join(tarOf(out, os.DirFS(dir), created), out.Chmod(0o644), out.Close()); err != nil {
		return err
	}
	return os.Rename(out.Name(), file)
}

// writeDockerManifest adds the file without which Docker's classic image store cannot load an archive. That store has
// one architecture for each name, so it gets the first.
func writeDockerManifest(dir string, idx v1.ImageIndex, name string) error {
	index, err := idx.IndexManifest()
	if err != nil {
		return err
	}
	image, err := idx.Image(index.Manifests[0].Digest)
	if err != nil {
		return err
	}
	manifest, err := image.Manifest()
	if err != nil {
		return err
	}

	blob := func(d v1.Descriptor) string { return "blobs/" + d.Digest.Algorithm + "/" + d.Digest.Hex }
	entry := tarball.Descriptor{Config: blob(manifest.Config), RepoTags: []string{name}}
	for _, layer := range manifest.Layers {
		entry.Layers = append(entry.Layers, blob(layer))
	}
	text, err := json.Marshal(tarball.Manifest{entry})
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, "manifest.json"), text, 0o644)
}

// tarOf archives a folder in name order, without any metadata of the build machine.
func tarOf(out io.Writer, dir fs.FS, created time.Time) error {
	w := tar.NewWriter(out)
	err := fs.WalkDir(dir, ".", func(path string, d fs.DirEntry, err error) error {
		if err != nil || path == "." {
			return err
		}
		info, err := d.Info()
		if err != nil {
			return err
		}
		h := &tar.Header{
			Typeflag: tar.TypeReg, Name: path, Mode: 0o644, Size: info.Size(), ModTime: created,
			Format: tar.FormatUSTAR,
		}
		switch {
		case d.IsDir():
			h.Typeflag, h.Name, h.Mode, h.Size = tar.TypeDir, path+"/", 0o755, 0
		case !info.Mode().IsRegular():
			return fmt.Errorf("%s is neither a file nor a directory", path)
		}
		if err := w.WriteHeader(h); err != nil || d.IsDir() {
			return err
		}
		f, err := dir.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		_, err = io.Copy(w, f)
		return err
	})
	return errors.Join(err, w.Close())
}
