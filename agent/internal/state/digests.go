package state

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"path/filepath"
	"slices"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/identity"
)

// digestsFile holds the entry digests of the saved SVIDs, so that a member can recognize a harmless edit after the
// agent's restart. It is a file of its own, because released agents refuse a new field in a workload's file. An SVID
// without a digest is restored all the same, and only an edit that is pending then counts as a change of its rights.
type digestsFile struct {
	Version int          `json:"version"`
	Entries []digestJSON `json:"entries"`
}

type digestJSON struct {
	ID       string `json:"id"`
	Revision uint64 `json:"revision"`
	Digest   []byte `json:"digest"`
}

type entryDigests map[cache.EntryVersion][]byte

func (d *Dir) digestsPath() string { return filepath.Join(d.path, "digests.json") }

// encodeDigests and parseDigests are each other's inverse.
func encodeDigests(digests entryDigests) ([]byte, error) {
	f := digestsFile{Version: stateVersion}
	for entry, digest := range digests {
		f.Entries = append(f.Entries, digestJSON{ID: entry.ID, Revision: entry.Revision, Digest: digest})
	}
	return json.Marshal(f)
}

func parseDigests(data []byte) (entryDigests, error) {
	var f digestsFile
	if err := decode(data, &f); err != nil {
		return nil, err
	}

	digests := entryDigests{}
	for _, e := range f.Entries {
		if len(e.Digest) != sha256.Size {
			return nil, fmt.Errorf("%w: the digest of entry %.80q has %d bytes, expected %d",
				identity.ErrInvalid, e.ID, len(e.Digest), sha256.Size)
		}
		digests[cache.EntryVersion{ID: e.ID, Revision: e.Revision}] = e.Digest
	}
	return digests, nil
}

// lacksAny reports whether one of the SVIDs has a digest that d does not. A routine renewal brings none.
func (d entryDigests) lacksAny(svids []identity.X509SVID) bool {
	return slices.ContainsFunc(svids, func(s identity.X509SVID) bool {
		return len(s.EntryDigest) > 0 && !bytes.Equal(d[cache.VersionOf(&s)], s.EntryDigest)
	})
}

func (s *Store) restoreDigests() {
	data, err := readState(s.cfg.Dir.digestsPath(), maxStateFile)
	if data != nil {
		s.restoredDigests, err = parseDigests(data)
	}
	if err != nil {
		s.ignoreFile(s.cfg.Dir.digestsPath(), err)
	}
}

// saveDigests runs after the workloads' files are written. A crash in between leaves new SVIDs without a digest, which
// a member computes itself for as long as their entries have not changed again.
func (s *Store) saveDigests() {
	s.savedDigests = s.cfg.Cache.EntryDigests()
	data, err := encodeDigests(s.savedDigests)
	s.saveFile(s.cfg.Dir.digestsPath(), data, err, func(u *unsaved) { u.digests = true })
}
