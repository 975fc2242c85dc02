package backups

import (
	"context"
	"errors"
	"io/fs"
	"slices"
)

// Owned lists the backups that a member may delete. It is kept in the data directory.
//
// A file's name and header do not show whose backup it is. A member that starts on an empty disk has the same name and
// trust domain as before, and so has one whose disk was put back to a snapshot. The backups that they find may be the
// only copy of a CA or of its latest changes. The list is lost or put back together with the data, so it never names
// those backups.
type Owned struct {
	Names []string // in the order of their creation
	// Adopting says that a release without this list has made backups from the data directory, and that they have yet
	// to be added.
	Adopting bool
}

// Owner is the member whose backups a Schedule makes and deletes.
type Owner struct {
	Owned       Owned
	SaveOwned   func(Owned) error // replaces the list atomically
	TrustDomain string
	// Revision waits until the state is as complete as before the member's start, and returns its revision.
	Revision func(context.Context) (uint64, error)
}

// spareNames is how many names of absent files stay in the list, beyond the number of backups to keep.
const spareNames = 100

// saveOwned replaces the names in the list. A failure must not prevent a backup, which matters most when the data
// directory's disk is failing. At worst, some backups are never deleted.
func (s *Schedule) saveOwned(names []string) {
	s.owner.Owned.Names = names
	if err := s.owner.SaveOwned(s.owner.Owned); err != nil {
		s.log.Warn("the list of this member's backups could not be saved; trying again with the next backup",
			"error", err)
	}
}

// forget drops the removed backups from the list. Names that were not found stay up to a limit, because their volume
// may only be unmounted.
func (s *Schedule) forget(removed, found []dated) {
	present := setOf(namesOf(found))
	absent := slices.DeleteFunc(slices.Clone(s.owner.Owned.Names), func(name string) bool { return present[name] })
	drop := setOf(slices.Concat(namesOf(removed), allButLast(absent, s.keep+spareNames)))
	if len(drop) == 0 {
		return
	}
	for name := range drop {
		delete(s.read, name)
	}
	s.saveOwned(slices.DeleteFunc(slices.Clone(s.owner.Owned.Names), func(name string) bool { return drop[name] }))
}

// prepareAdoption notes the state's revision at the start, which no backup of this data directory exceeds.
func (s *Schedule) prepareAdoption(ctx context.Context) {
	if !s.owner.Owned.Adopting {
		return
	}
	revision, err := s.owner.Revision(ctx)
	if err != nil {
		s.log.Warn("backups from before the upgrade are not deleted until the member restarts", "error", err)
		return
	}
	s.adoptUpTo = &revision
}

// adopt adds the backups from before the upgrade to the list, once. If the storage is unavailable, it changes nothing.
//
// The revisions of one data directory only grow. So adopt goes back in time, and stops at the first backup with a
// higher revision than its successor. That one is of an earlier CA, or of a history that a snapshot has discarded.
func (s *Schedule) adopt(ctx context.Context) {
	if s.adoptUpTo == nil {
		return
	}
	_, unlisted, err := s.listComplete(ctx)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return
	}
	unlisted = ofKind(unlisted, kindScheduled)
	headers, err := s.headers(ctx, unlisted)
	if err != nil {
		return
	}

	var adopted []string
	limit := *s.adoptUpTo
	for _, b := range slices.Backward(unlisted) {
		h := headers[b.name]
		readable := h.TrustDomain != ""
		if readable && h.TrustDomain != s.owner.TrustDomain {
			continue // pods have the same names everywhere, and may have the same share
		}
		if h.Revision > limit {
			break
		}
		if readable {
			limit = h.Revision
		}
		adopted = append(adopted, b.name)
	}
	slices.Reverse(adopted)

	s.adoptUpTo, s.owner.Owned.Adopting = nil, false
	s.saveOwned(append(adopted, s.owner.Owned.Names...))
	s.log.Info("adopted the backups from before the upgrade", "count", len(adopted))
}

func namesOf(list []dated) []string {
	names := make([]string, len(list))
	for i, b := range list {
		names[i] = b.name
	}
	return names
}

func setOf(names []string) map[string]bool {
	set := make(map[string]bool, len(names))
	for _, name := range names {
		set[name] = true
	}
	return set
}
