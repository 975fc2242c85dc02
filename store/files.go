package store

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"path/filepath"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// The files of the state folder.
const (
	headerFile = "format.json" // the trust domain and the format; synced before anything else
	dbFile     = "state.db"
	markerFile = "clean.json" // says that state.db is complete; exists only between a clean shutdown and the next start
)

// formatVersion is the folder's version; Open refuses a newer one. The format of state.db is the level of its contents.
// A version that does not know that level rebuilds the file, and stops at the first command that it does not
// understand.
const formatVersion = 1

type header struct {
	Format      int    `json:"format"`
	TrustDomain string `json:"trust_domain"`
}

// checkHeader checks or creates the header. Unlike state.db, the header survives crashes, so a folder of another trust
// domain is never mistaken for an empty one.
func checkHeader(dir string, td spiffeid.TrustDomain) error {
	path := filepath.Join(dir, headerFile)
	want := header{Format: formatVersion, TrustDomain: td.Name()}
	raw, err := durable.ReadPrivateFile(path, 4096)
	if errors.Is(err, os.ErrNotExist) {
		return writeJSON(path, want)
	}
	if err != nil {
		return fmt.Errorf("reading the state's header: %w", err)
	}
	var have header
	if err := json.Unmarshal(raw, &have); err != nil {
		return fmt.Errorf("%w: %s is damaged (%v). Empty the directory that contains this file, and the member will "+
			"rebuild its state from the Raft log",
			identity.ErrInvalid, path, err)
	}
	switch {
	case have.TrustDomain != want.TrustDomain:
		return fmt.Errorf("%w: %s belongs to trust domain %q according to its %s, but this member is configured for "+
			"%q. Use another data directory, or correct trust_domain",
			identity.ErrInvalid, dir, have.TrustDomain, headerFile, want.TrustDomain)
	case have.Format > formatVersion:
		return fmt.Errorf("%w: %s has format %d, but this version only reads formats up to %d. Run the newer version "+
			"that wrote the file",
			identity.ErrInvalid, path, have.Format, formatVersion)
	}
	if same, err := canonical(raw, have); err != nil || !same || have.Format < formatVersion {
		return errors.Join(err, fmt.Errorf("%w: %s is damaged or was edited. Empty the directory that contains this "+
			"file, and the member will rebuild its state from the Raft log", identity.ErrInvalid, path))
	}
	return nil
}

// canonical reports whether raw is exactly the encoding of v. Decoding alone would accept a flipped bit in a field's
// name.
func canonical(raw []byte, v any) (bool, error) {
	want, err := encodeJSON(v)
	return bytes.Equal(raw, want), err
}

func encodeJSON(v any) ([]byte, error) {
	raw, err := json.Marshal(v)
	return append(raw, '\n'), err
}

// marker describes state.db as a clean shutdown left it. The checksum detects accidental damage to the marker or to any
// part of the file (bbolt has none over its pages). It is no defence against an attacker with write access. For 1 GiB
// it takes under half a second if the file is cached, and otherwise the time to read the file.
type marker struct {
	Format int    `json:"format"` // the level
	Size   int64  `json:"size"`
	CRC32C uint32 `json:"crc32c"` // of the file and, from format 2 on, of the format in a byte
}

func verifyMarker(dir string) (ok bool, why string) {
	raw, err := durable.ReadPrivateFile(filepath.Join(dir, markerFile), 4096)
	if errors.Is(err, os.ErrNotExist) {
		return false, "the state file was not closed cleanly"
	}
	if err != nil {
		return false, "the clean-shutdown marker cannot be read: " + err.Error()
	}
	var want marker
	if err := json.Unmarshal(raw, &want); err != nil {
		return false, "the clean-shutdown marker is damaged"
	}
	if want.Format < 1 || want.Format > Level {
		return false, fmt.Sprintf("the state file has format %d, but this version supports 1 to %d. Either a newer "+
			"version wrote it, or the clean-shutdown marker is damaged", want.Format, Level)
	}
	if same, err := canonical(raw, want); err != nil || !same {
		return false, "the clean-shutdown marker is damaged"
	}
	have, err := measure(filepath.Join(dir, dbFile), want.Format)
	switch {
	case err != nil:
		return false, "the state file cannot be read: " + err.Error()
	case want.Size != have.Size:
		return false, fmt.Sprintf("the state file is %d bytes long, not %d, so the file or its clean-shutdown marker "+
			"is damaged",
			have.Size, want.Size)
	case want.CRC32C != have.CRC32C:
		return false, "the state file's checksum does not match, so the file or its clean-shutdown marker is damaged"
	}
	return true, ""
}

func writeMarker(dir string, level uint32) error {
	m, err := measure(filepath.Join(dir, dbFile), int(level))
	if err != nil {
		return fmt.Errorf("writing the clean-shutdown marker: %w", err)
	}
	return writeJSON(filepath.Join(dir, markerFile), m)
}

func measure(path string, format int) (marker, error) {
	f, err := os.Open(path)
	if err != nil {
		return marker{}, err
	}
	defer f.Close()
	h := crc32.New(crc32.MakeTable(crc32.Castagnoli))
	n, err := io.CopyBuffer(struct{ io.Writer }{h}, struct{ io.Reader }{f}, make([]byte, 1<<20))
	if format >= level2 {
		h.Write([]byte{byte(format)})
	}
	return marker{Format: format, Size: n, CRC32C: h.Sum32()}, err
}

func writeJSON(path string, v any) error {
	raw, err := encodeJSON(v)
	if err != nil {
		return err
	}
	if err := durable.WriteFile(path, raw, 0o600); err != nil {
		return fmt.Errorf("writing %s: %w", path, err)
	}
	return nil
}
