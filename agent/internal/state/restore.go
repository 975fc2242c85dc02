package state

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"runtime"
	"time"

	"golang.org/x/sync/errgroup"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
)

// Restored is the agent's own part of the saved state.
type Restored struct {
	Bundles *trust.Bundles // nil: nothing was restored
	Members []string
	Own     *trust.AgentSVID // nil: missing or invalid
}

// Restore loads the intact and still valid state of an earlier process. It verifies that state like a member's
// response. It puts the workloads into the cache, and returns the rest. If accept rejects the saved bundles, nothing
// is restored. Call it before Run.
func (s *Store) Restore(now time.Time, accept func(t *trust.Bundles, anchor string) error) (r Restored) {
	ignore := s.ignoreFile
	data, err := readState(s.cfg.Dir.TrustPath(), maxStateFile)
	if usesErr := s.restoreUses(now, data == nil && err == nil); usesErr != nil {
		ignore(s.cfg.Dir.UsesPath(), usesErr)
	}
	if data == nil {
		if err != nil {
			ignore(s.cfg.Dir.TrustPath(), err)
			s.cfg.Cache.MarkUsesUnknown(now)
		}
		return r // without a bundle nothing else can be checked
	}
	t, anchor, members, err := ParseTrust(data)
	if err == nil {
		t, err = trust.NewBundles(nil, t.Domain, s.cfg.Compromised.Filter(t.Own), t.Federated())
	}
	if err == nil {
		err = accept(t, anchor)
	}
	if err != nil {
		ignore(s.cfg.Dir.TrustPath(), err)
		s.cfg.Cache.MarkUsesUnknown(now)
		return r
	}
	r.Bundles, r.Members = t, members
	s.restorePosition(t.Own.Sequence)
	s.restoreDigests()
	if data, err = readState(s.cfg.Dir.OwnPath(), maxStateFile); data != nil {
		var o *trust.AgentSVID
		if o, err = parseOwn(data, t, now); err == nil {
			err = s.checkChain(o.Chain)
		}
		if err == nil {
			r.Own = o
			s.cfg.Log.Info("restored the agent's own SVID from before the restart, so node attestation is skipped",
				"id", o.ID, "expires", o.NotAfter)
		}
		clear(data)
	}
	if err != nil {
		ignore(s.cfg.Dir.OwnPath(), err)
	}
	paths, torn, err := s.cfg.Dir.Files()
	for _, path := range torn { // nobody writes yet
		err = errors.Join(err, os.Remove(path))
	}
	if err != nil {
		ignore(s.cfg.Dir.path, err)
		s.cfg.Cache.MarkUsesUnknown(now)
	}
	if len(paths) > maxRestored {
		s.cfg.Cache.MarkUsesUnknown(now)
		s.cfg.Log.Warn("the state directory has too many files: restoring only some, and the other workloads get new "+
			"SVIDs", "files", len(paths), "limit", maxRestored)
		paths = paths[:maxRestored]
	}
	var g errgroup.Group
	g.SetLimit(runtime.GOMAXPROCS(0))
	for _, path := range paths {
		g.Go(func() error {
			if err := s.restoreWorkload(path, t, now); err != nil {
				if info, err := os.Stat(path); err != nil || now.Sub(info.ModTime()) < identity.MaxX509TTL {
					s.cfg.Cache.MarkUsesUnknown(now) // a workload may still use that SVID
				}
				s.notRestored(path, err)
			}
			return nil
		})
	}
	_ = g.Wait()
	if n := s.cfg.Cache.Stats().Workloads; n > 0 {
		s.cfg.Log.Info("restored identities from before the restart", "workloads", n)
	}
	return r
}

// restoreUses loads the uses of an earlier process. If they are lost, the agent reports since when its list is
// complete. bare means that there is no other state, so a missing file means a first start.
func (s *Store) restoreUses(now time.Time, bare bool) error {
	data, err := readState(s.cfg.Dir.UsesPath(), maxStateFile)
	if err == nil && data == nil {
		if bare {
			return nil
		}
		err = fmt.Errorf("%w: the agent's list of SVIDs in use is missing, so a CA rotation may take longer. This "+
			"can happen right after an upgrade. Otherwise, check that the agent can write to its state directory",
			identity.ErrInvalid)
	}
	var detached map[string]time.Time
	if err == nil {
		detached, err = ParseUses(data)
	}
	if err != nil || bare {
		s.cfg.Cache.MarkUsesUnknown(now)
	}
	s.cfg.Cache.RestoreUses(detached)
	return err
}

func (s *Store) restoreWorkload(path string, t *trust.Bundles, now time.Time) error {
	data, err := durable.ReadPrivateFile(path, maxStateFile)
	if err != nil {
		return err
	}
	defer clear(data)
	w, err := parseWorkload(data, t, now)
	if err != nil {
		return err
	}
	for _, svid := range w.Served(now) {
		if err := s.checkChain(svid.Chain); err != nil {
			return err
		}
	}
	if s.cfg.Dir.SVIDPath(w.Key) != path {
		return fmt.Errorf("%w: the file with a workload's saved SVIDs was renamed or is damaged. The agent requests "+
			"new SVIDs when the workload needs them", identity.ErrInvalid)
	}
	for i := range w.SVIDs {
		chain := w.SVIDs[i].Chain
		w.SVIDs[i].Chain = append(chain[:1:1], s.cfg.Cache.Intern(chain[1:])...)
		w.SVIDs[i].EntryDigest = s.restoredDigests[cache.VersionOf(&w.SVIDs[i])]
	}
	for i := range w.SVIDs {
		s.cfg.SawRevision(w.SVIDs[i].EntryRevision, t.Own.Sequence)
	}
	s.cfg.Cache.Restore(w, now)
	return nil
}

// RestoreEarly retries the files whose SVIDs were not valid yet.
func (s *Store) RestoreEarly(t *trust.Bundles, now time.Time) {
	s.mu.Lock()
	paths := s.early
	s.early = nil
	s.mu.Unlock()
	for _, path := range paths {
		if err := s.restoreWorkload(path, t, now); err != nil && !errors.Is(err, fs.ErrNotExist) {
			s.notRestored(path, err)
		}
	}
}

// notRestored keeps a file that may become valid, and removes any other.
func (s *Store) notRestored(path string, err error) {
	if errors.Is(err, trust.ErrNotYetValid) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.early = append(s.early, path)
		return
	}
	s.ignoreFile(path, err)
	if err := os.Remove(path); err != nil { // it holds a key that nothing will use
		s.ignoreFile(path, err)
	}
}

func (s *Store) ignoreFile(path string, err error) {
	s.cfg.Log.Warn("ignoring an unusable file in the agent's state directory", "path", path, "error", err)
}

// checkChain refuses a chain with a compromised key. Below an upstream such a chain still leads to a trusted root.
func (s *Store) checkChain(chain [][]byte) error {
	if len(s.cfg.Compromised.Roots(chain)) < len(chain) {
		return fmt.Errorf("%w: the CA that signed the saved SVID was revoked as compromised", identity.ErrInvalid)
	}
	return nil
}
