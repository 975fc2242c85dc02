package relay

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/internal/durable"
)

const (
	fileVersion  = 1
	maxFileBytes = 16 << 20 // of a JSON file
)

// files is the relay's folder. It holds no key. HEX stands for a destination:
//
//	HEX.rules.json    which set counts, until when, and the proofs to subscribe with
//	HEX.DIGEST.rules  the parts of that set; a renewal does not write them again
//	HEX.counts.json   the traffic that no member has recorded
//	HEX.rereads.json  the same for its rereads of secrets
//	revoked.json      the revoked authorities, if there are any
//	revocations.json  the revoked SVIDs, likewise
//
// A destination's file that cannot be replaced is removed: old rules might open a door, and old counts would be
// recorded twice.
type files struct {
	dir     string // empty: nothing is kept
	log     *slog.Logger
	write   func(path string, data []byte, perm os.FileMode) error
	failing atomic.Bool // the last write failed
}

type header struct {
	Version int    `json:"version"`
	ID      string `json:"spiffe_id"`
	Proofs  proofs `json:"proofs"`
}

type rulesFile struct {
	header
	api.Position
	Digest     []byte    `json:"digest"`
	Parts      []int     `json:"parts"` // their lengths
	ValidUntil time.Time `json:"valid_until"`
}

type countsFile struct {
	header
	Reporters []origin           `json:"reporters"`
	Denials   []identity.Traffic `json:"denials"`
	Sums      []savedSum         `json:"sums"`
	Pending   *report            `json:"pending"`
	FlushTo   int64              `json:"flush_to"`
}

type savedSum struct {
	identity.Traffic
	Minute int64 `json:"minute"`
}

const rulesSuffix, countsSuffix, rereadsSuffix = ".rules.json", ".counts.json", ".rereads.json"

func stem(id string) string       { return fmt.Sprintf("%.16x", sha256.Sum256([]byte(id))) }
func rulesName(id string) string  { return stem(id) + rulesSuffix }
func countsName(id string) string { return stem(id) + countsSuffix }
func partsName(id string, digest []byte) string {
	return fmt.Sprintf("%s.%.16x.rules", stem(id), digest)
}

func (f *files) saveJSON(name string, v any) bool {
	data, err := json.Marshal(v)
	return f.save(name, data, err)
}

// save writes data unless encoding it failed, and reports whether it did.
func (f *files) save(name string, data []byte, err error) bool {
	if err = cmp.Or(err, durable.PrivateDir(f.dir)); err == nil {
		err = f.write(filepath.Join(f.dir, name), data, 0o600)
	}
	if failed := f.failing.Swap(err != nil); err != nil {
		f.remove(name)
		if !failed {
			f.log.Error("could not write intentions or audit counts to the state directory: trying again. Until "+
				"then, a restart loses them", "error", err)
		}
	}
	return err == nil
}

func (f *files) remove(name string) {
	if f.dir == "" {
		return
	}
	if err := os.Remove(filepath.Join(f.dir, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		f.log.Error("could not remove an outdated file from the state directory. Remove the file before you restart "+
			"the agent", "error", err)
	}
}

// saveRules replaces the set with the digest old. It returns the digest of the set now on disk, or nil. A crash leaves
// the old set, or the new one.
func (f *files) saveRules(id string, set *api.Rules, ps proofs, old []byte) []byte {
	if f.dir == "" {
		return set.Digest
	}
	file := &rulesFile{
		header: header{Version: fileVersion, ID: id, Proofs: ps}, Position: set.Position, Digest: set.Digest,
		ValidUntil: set.ValidUntil,
	}
	for _, p := range set.Parts {
		file.Parts = append(file.Parts, len(p))
	}
	same := bytes.Equal(old, set.Digest)
	if !same {
		defer f.remove(partsName(id, old))
	}
	if (same || f.save(partsName(id, set.Digest), slices.Concat(set.Parts...), nil)) &&
		f.saveJSON(rulesName(id), file) {
		return set.Digest
	}
	f.removeRules(id, set.Digest)
	return nil
}

func (f *files) removeRules(id string, digest []byte) {
	f.remove(rulesName(id))
	f.remove(partsName(id, digest))
}

// Restore loads the files of an earlier process, and removes the unusable ones. Call it first, with the state folder
// locked. Without sameCluster the rules are dropped. Counts stay, because members verify their proofs.
func (r *Relay) Restore(sameCluster bool) {
	entries, err := os.ReadDir(r.files.dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		r.log.Warn("cannot read the saved intentions and audit counts from the state directory", "error", err)
	}
	used := map[string]bool{revokedName: sameCluster, revocation.FileName: sameCluster}
	if sameCluster {
		if err := r.restoreRevoked(); err != nil {
			r.log.Warn("cannot read the revoked authorities: new proxies wait until the agent reaches a member",
				"path", filepath.Join(r.files.dir, revokedName), "error", err)
		}
		if err := r.restoreRevocations(); err != nil {
			r.log.Warn("cannot read the revocations: new proxies wait until the agent reaches a member",
				"path", filepath.Join(r.files.dir, revocation.FileName), "error", err)
		}
	}
	for _, e := range entries {
		var parts string
		switch name := e.Name(); {
		case strings.HasSuffix(name, rulesSuffix) && sameCluster:
			parts, err = r.restoreRules(name)
		case strings.HasSuffix(name, countsSuffix):
			err = r.restoreCounts(name, countsSuffix, identity.NormalizeTraffic)
		case strings.HasSuffix(name, rereadsSuffix):
			err = r.restoreCounts(name, rereadsSuffix, identity.NormalizeReread)
		default:
			continue
		}
		if used[e.Name()], used[parts] = err == nil, err == nil; err != nil {
			r.log.Warn("ignoring an unusable file in the agent's state directory",
				"path", filepath.Join(r.files.dir, e.Name()),
				"error", err)
		}
	}
	for _, e := range entries {
		if !used[e.Name()] {
			r.files.remove(e.Name())
		}
	}
}

// readJSON parses a file into v, whose header is h.
func (r *Relay) readJSON(name, suffix string, v any, h *header) error {
	if err := durable.ReadJSON(filepath.Join(r.files.dir, name), maxFileBytes, v, fileVersion); err != nil {
		return err
	}
	if name != stem(h.ID)+suffix || len(h.Proofs) == 0 {
		return errors.New("the agent's state file is damaged. Its content is incomplete, or does not match its name")
	}
	r.holder.CompareAndSwap("", h.Proofs[len(h.Proofs)-1].Holder)
	return nil
}

// restoreRules returns the name of the file with the parts.
func (r *Relay) restoreRules(name string) (string, error) {
	var f rulesFile
	if err := r.readJSON(name, rulesSuffix, &f, &f.header); err != nil {
		return "", err
	}
	parts := partsName(f.ID, f.Digest)
	data, err := durable.ReadPrivateFile(filepath.Join(r.files.dir, parts), maxLargeBytes)
	if err != nil {
		return "", err
	}
	set := &api.Rules{Position: f.Position, Digest: f.Digest, ValidUntil: f.ValidUntil}
	sum := sha256.New()
	for _, n := range f.Parts {
		n = min(max(n, 0), len(data))
		sum.Write(data[:n])
		set.Parts, data = append(set.Parts, data[:n:n]), data[n:]
	}
	if !bytes.Equal(sum.Sum(nil), f.Digest) {
		return "", errors.New("the saved intentions are damaged (checksum mismatch)")
	}
	s, err := r.lockSubscription(f.ID)
	if err != nil {
		return "", err
	}
	defer s.mu.Unlock()
	s.proofs, s.newest, s.served, s.saved = f.Proofs, set, set, f.Digest
	s.book(sizeOf(set))
	return parts, nil
}

func (r *Relay) restoreCounts(name, suffix string,
	normalize func(identity.Traffic, time.Time) (identity.Traffic, error)) error {
	var f countsFile
	if err := r.readJSON(name, suffix, &f, &f.header); err != nil {
		return err
	}
	all := slices.Clone(f.Denials)
	for _, s := range f.Sums {
		all = append(all, s.Traffic)
	}
	if p := f.Pending; p != nil {
		if err := api.CheckReport(p.ID, len(p.Traffic)); err != nil {
			return err
		}
		all = append(all, p.Traffic...)
	}
	for _, t := range all {
		if normal, err := normalize(t, t.Last); err != nil || normal.Flow != t.Flow ||
			normal.Count != t.Count || t.To != f.ID {
			return errors.New("the saved audit counts are damaged")
		}
	}
	l, _, err := r.lockLedger(f.ID, suffix == rereadsSuffix, true)
	if err != nil {
		return err
	}
	defer l.mu.Unlock()
	l.proofs, l.reporters, l.denials, l.pending, l.flushTo = f.Proofs, f.Reporters, f.Denials, f.Pending, f.FlushTo
	for _, s := range f.Sums {
		l.tallyOf(&s.Flow).add(s.Traffic, s.Minute)
	}
	return nil
}
