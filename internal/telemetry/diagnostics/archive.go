package diagnostics

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
)

// indexFile lists an archive's parts, and those that are missing.
const indexFile = "index.json"

// Limits of what a client accepts from a process.
const (
	maxParts = 64
	maxBytes = 128 << 20
)

// allParts is what a complete archive holds.
var allParts = []string{
	processFile, settingsFile, goroutineBeforeFile, heapBeforeFile, metricsBeforeFile, cpuFile, goroutineFile,
	metricsFile, heapFile, StatusFile, FindingsFile,
}

// Archive gathers parts on the client's side. The zero value is empty.
type Archive struct {
	parts []Part
	bytes int
}

// Index says what an archive holds.
type Index struct {
	Parts   []string `json:"parts"`
	Missing []Gap    `json:"missing"`
}

// Gap is a part that is missing.
type Gap struct {
	Name   string `json:"name"`
	Reason string `json:"reason"`
}

// Add accepts names that this release does not know, but none that could leave the folder when it is unpacked.
func (a *Archive) Add(p Part) error {
	plain := p.Name != "" && len(p.Name) <= 64 && p.Name[0] >= 'a' &&
		strings.Trim(p.Name, "abcdefghijklmnopqrstuvwxyz0123456789.-") == ""
	if !plain || p.Name == indexFile || a.has(p.Name) {
		return fmt.Errorf("cannot add the file %.80q to the diagnostics archive, because it has an invalid or "+
			"duplicate name. This is probably a bug in Countersign",
			p.Name)
	}
	size := len(p.Data) + len(p.Error)
	if len(a.parts) >= maxParts || a.bytes+size > maxBytes {
		return fmt.Errorf("the inspected process sent too much diagnostic data (more than %d files or %d MiB)",
			maxParts, maxBytes>>20)
	}
	a.parts, a.bytes = append(a.parts, p), a.bytes+size
	return nil
}

func (a *Archive) has(name string) bool {
	return slices.ContainsFunc(a.parts, func(p Part) bool { return p.Name == name })
}

// Empty reports whether nothing but errors has arrived.
func (a *Archive) Empty() bool {
	return !slices.ContainsFunc(a.parts, func(p Part) bool { return p.Error == "" })
}

// Index gives each part that has not arrived the reason otherwise.
func (a *Archive) Index(otherwise string) Index {
	x := Index{Parts: []string{}, Missing: []Gap{}}
	for _, p := range a.parts {
		if p.Error != "" {
			x.Missing = append(x.Missing, Gap{p.Name, p.Error})
		} else {
			x.Parts = append(x.Parts, p.Name)
		}
	}
	for _, name := range allParts {
		if !a.has(name) {
			x.Missing = append(x.Missing, Gap{name, otherwise})
		}
	}
	return x
}

// Write writes a .tar.gz with the index and the parts, which only their owner can read once they are unpacked.
func (a *Archive) Write(w io.Writer, x Index) error {
	var index bytes.Buffer
	if err := writeJSON(&index, x); err != nil {
		return err
	}
	zipped := gzip.NewWriter(w)
	files, now := tar.NewWriter(zipped), time.Now().Truncate(time.Second)
	for _, p := range append([]Part{{Name: indexFile, Data: index.Bytes()}}, a.parts...) {
		if p.Error != "" {
			continue
		}
		h := &tar.Header{Name: "debug/" + p.Name, Mode: 0o600, Size: int64(len(p.Data)), ModTime: now}
		if err := files.WriteHeader(h); err != nil {
			return err
		}
		if _, err := files.Write(p.Data); err != nil {
			return err
		}
	}
	return errors.Join(files.Close(), zipped.Close())
}
