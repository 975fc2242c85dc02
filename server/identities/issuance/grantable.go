package issuance

import (
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// maxGrantable bounds the entries that select on facts, and are read for one pod whose facts are unknown.
const maxGrantable = 128

// Grantable returns the entries that issuance would use for a pod with some labels and owner, for package push. Each
// may need other labels. Unless only is nil, it leaves out the entries that select on facts and have none of those IDs.
// decided is false if there are too many entries, or they kept changing.
func (s *Service) Grantable(sel []identity.Selector, only []string) (entries []*identity.Entry, decided bool) {
	for range maxReads { // a transaction may replace one entry with another, so the reads must be of one revision
		revision := s.cfg.State.Revision()
		labelled, complete := s.cfg.State.MatchWithoutFacts(sel, only, maxGrantable)
		if !complete {
			break
		}

		entries = s.readGrantable(sel, labelled, s.cfg.Now())
		if s.cfg.State.Revision() == revision {
			return entries, true
		}
	}
	return nil, false
}

// readGrantable is readGrants for a pod that each of the labelled entries may match or not.
func (s *Service) readGrantable(sel []identity.Selector, labelled []*identity.Entry, now time.Time) []*identity.Entry {
	cluster, known := s.clusterOf(sel)
	if !known || s.checkProvided(sel) != nil {
		return nil
	}

	unfit := func(e *identity.Entry) bool { return e.Expired(now) || (cluster != "" && e.ProcessesOnly()) }
	certain := slices.DeleteFunc(s.cfg.State.Match(sel), unfit)
	labelled = slices.DeleteFunc(labelled, unfit)

	entries, _ := s.withinLimit(cluster, certain)
	for _, e := range labelled {
		if e.KeepDefault != "" && !slices.ContainsFunc(entries, (*identity.Entry).IsDefault) {
			entries = s.withDefault(cluster, append(entries, e))
		} else {
			entries = append(entries, e)
		}
	}

	revocations := s.cfg.State.Revocations()
	return slices.DeleteFunc(entries, func(e *identity.Entry) bool {
		g, err := s.expandEntry(e, sel)
		return err != nil || revocations.Blocks(g.ID, now) != nil || s.cfg.CA.CheckNames(g.issuance()) != nil
	})
}
