package revocations

import (
	"context"
	"fmt"
	"slices"
	"sync"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/authn/scope"
)

const (
	maxListed = 1000
	// maxServed bounds the workloads that are told apart for counting.
	maxServed = 100_000
)

// siblingAction says what is done with the siblings that the search for a report finds.
type siblingAction int

const (
	listSiblings siblingAction = iota
	revokeSiblings
)

// report says who enforces a revocation, who must act, and which secrets to replace. It has three steps: search,
// remove what the caller may not see, and put the rest into words (wording.go).
func (s *Service) report(ctx context.Context, r *revocation.Record, issued *audit.Record,
	action siblingAction) (*adminv1.RevocationReport, []string) {
	f := s.investigate(ctx, r, issued, action)
	if set, limited := scope.From(ctx); limited {
		f.restrictTo(set, s.cfg.State.Agent)
	}
	return f.toWire(), f.warnings()
}

// findings are the facts of a report. A scoped caller sees all of them, except those that restrictTo removes.
type findings struct {
	record    *revocation.Record
	limits    []string // which SVIDs the record leaves valid
	nameAlone bool     // it blocks a person only by name

	enforcers   livesvids.Enforcers
	downstreams []rollout.Status
	upstream    []rollout.Status // at most one
	outsiders   []rollout.Status // others who trust the roots, and whom no revocation reaches

	people  []string
	history *history
	exposed exposure
	// readable has the further secrets that the policies allow, if the logs cannot show that they were not read.
	readable []string
	gaps     []string // what any of the searches may have missed
	cutOff   bool     // a list has reached maxListed

	sameKey       []string // the IDs of the siblings that are not revoked
	sameKeyErr    error    // why one of them could not be revoked
	sameKeyMissed bool     // there may be siblings that were not found

	hiddenSecrets, hiddenReadable, hiddenIDs int // how many restrictTo has removed from exposed, readable and sameKey
}

// investigate searches the audit logs, and meanwhile asks the members and the other clusters.
func (s *Service) investigate(ctx context.Context, r *revocation.Record, issued *audit.Record,
	action siblingAction) *findings {
	// The last step must end before the call does, or the caller would get a timeout in place of a report with gaps.
	ctx, cancel := context.WithTimeout(ctx, timeLeft(ctx)/10*9)
	defer cancel()

	f := &findings{record: r}
	var asking sync.WaitGroup
	var peopleGaps []string
	if kindOf(r) == ofPerson { // only members accept a person's SVID
		asking.Go(func() { f.people, peopleGaps = s.coveredPeople(ctx, r) })
	} else {
		asking.Go(func() { f.enforcers = s.cfg.Enforcers(ctx, r.LogIndex()) })
		asking.Go(func() { f.downstreams = s.judgeDownstreams(ctx, r) })
		f.upstream, f.outsiders = s.judgeUpstream(r), s.cfg.Holders.OfRevocation()
	}
	f.history = s.history(ctx, r, issued)
	var siblingGaps []string
	asking.Go(func() {
		var found []sibling
		found, siblingGaps, f.sameKeyErr = s.siblings(ctx, r, f.history, action)
		f.sameKey = idsOf(slices.DeleteFunc(found, func(c sibling) bool { return s.isRevoked(c.certificate) }))
		f.sameKeyMissed = mayHaveSiblings(r) && len(f.history.gaps)+len(siblingGaps) > 0
	})
	f.exposed = s.exposure(ctx, r, f.history)
	asking.Wait()

	f.limits, f.nameAlone = s.limits(r), s.blocksNameAlone(r)
	f.gaps = slices.Concat(peopleGaps, f.history.gaps, f.exposed.gaps, siblingGaps)
	if len(f.gaps) > 0 && r.ID != "" {
		var gaps []string
		f.readable, gaps = s.readable(ctx, append([]string{r.ID}, f.exposed.ids...), f.exposed.secrets)
		f.gaps = append(f.gaps, gaps...)
	}
	f.cutOff = len(f.exposed.secrets) == maxListed || len(f.history.holders) == maxListed
	return f
}

// restrictTo removes the names that a scoped caller may not learn, because they belong to other scopes or to the
// infrastructure. The caller still learns that something is left to do, and so can tell a cluster-wide operator.
func (f *findings) restrictTo(set scope.Set, agents scope.FindAgent) {
	f.enforcers.Behind = slices.DeleteFunc(f.enforcers.Behind, func(l livesvids.Laggard) bool {
		if l.Agent != "" { // a proxy, whose name is its workload's ID
			return !set.SeesAgent(agents, l.Agent) || !set.HasID(l.Name)
		}
		return !set.SeesAgent(agents, l.Name)
	})
	f.outsiders = nil
	f.hiddenIDs, f.sameKey = len(f.sameKey), nil

	f.exposed.secrets, f.hiddenSecrets = secretsWithin(set, f.exposed.secrets)
	f.readable, f.hiddenReadable = secretsWithin(set, f.readable)

	for i := range f.downstreams {
		f.downstreams[i].Name = fmt.Sprintf("%d of %d", i+1, len(f.downstreams))
	}
}

func secretsWithin(set scope.Set, names []string) (visible []string, hidden int) {
	for _, name := range names {
		if set.HasSecret(name) {
			visible = append(visible, name)
		}
	}
	return visible, len(names) - len(visible)
}
