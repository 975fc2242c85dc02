package failures

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks/recentuse"
)

// maxIDs is how many of a workload's SPIFFE IDs are searched for the earlier reads of a secret.
const maxIDs = 4

// harm is a use that has only failed for failingTime.
type harm struct {
	*run
	since time.Time

	// precedent is the use that worked before, and success its last success. Both are zero if nothing did.
	precedent recentuse.Use
	success   recentuse.Success
	workedAt  time.Time
	change    change
}

func (h *harm) hasWorked() bool { return !h.success.Allowed.IsZero() }

func (h *harm) isWarning() bool { return h.hasWorked() && !h.change.kind.isDeliberate() }

// find returns what is failing in the whole cluster, the warnings first, and says what may be missing.
func (f *Failing) find(ctx context.Context) (all []*harm, gaps []string) {
	ctx = skipmembers.Ensure(ctx)
	e := f.gather(ctx)
	for _, r := range e.runs {
		if h := f.judge(r, e); h != nil {
			all = append(all, h)
		}
	}
	f.findDeletions(ctx, all)

	rank := func(h *harm) int {
		return slices.Index([]bool{h.isWarning(), h.hasWorked(), true}, true)
	}
	slices.SortStableFunc(all, func(a, b *harm) int { return rank(a) - rank(b) })

	listed := map[recentuse.Use]bool{}
	all = slices.DeleteFunc(all, func(h *harm) bool {
		isRepeated := listed[h.group()]
		listed[h.group()] = true
		return isRepeated
	})

	if len(e.runs) == 0 {
		return nil, nil
	}
	return all, e.gaps
}

// group is equal for the runs that share a finding: the requests to one port, and the replicas of one workload.
func (h *harm) group() recentuse.Use {
	switch h.use.Kind {
	case recentuse.Request:
		return recentuse.Use{Kind: recentuse.Port, By: h.use.By, Of: h.use.Of, Port: h.use.Port}
	case recentuse.Identity:
		workload := workloadTopic(h.agent, h.selectors)
		return recentuse.Use{Kind: recentuse.Identity, By: workload.source, Of: workload.detail, Detail: h.success.ID}
	}
	return h.use
}

// judge returns nil if the use has worked lately after all, or if another check reports it.
func (f *Failing) judge(r *run, e *evidence) *harm {
	h, now := &harm{run: r}, f.cfg.Now()
	var workedAt time.Time
	for _, u := range f.precedents(r) {
		s := e.successes[u]
		at := s.Allowed
		if r.cause == causeProgram {
			at = s.Answered
		}

		// A caller that goes on calling one port has never had to get through to another.
		triesOtherPort := r.use.Kind == recentuse.Port && u.Kind == recentuse.Pair && at.After(r.times[0])
		if at.IsZero() || triesOtherPort {
			continue
		}
		if workedAt.IsZero() || (r.use.Kind == recentuse.Secret && at.After(workedAt)) {
			h.precedent, h.success, workedAt = u, s, at
		}
	}

	since, isFailing := r.failingSince(workedAt, now)
	if !isFailing {
		return nil
	}
	h.since, h.workedAt = since, workedAt

	// A workload that waits has held the secret until the refusal, however long ago it read it.
	if r.waiting && !workedAt.IsZero() {
		workedAt = since
	}
	if now.Sub(workedAt) > recentuse.Window {
		h.precedent, h.success = recentuse.Use{}, recentuse.Success{}
	}

	// The check refused-workloads has the identities and secrets that never worked. The name of a caller without a
	// proxy proves nothing.
	if !h.hasWorked() && (!h.isCall() || !isID(r.use.By)) {
		return nil
	}
	h.change = f.changeBefore(h, e)
	return h
}

func (r *run) isCall() bool {
	return r.use.Kind != recentuse.Identity && r.use.Kind != recentuse.Secret
}

// precedents returns the uses whose success shows that a run's use has worked, the most similar one first. A mistake
// often changes what tells uses apart, such as the port or the caller's ID.
func (f *Failing) precedents(r *run) (all []recentuse.Use) {
	u := r.use
	switch u.Kind {
	case recentuse.Identity:
		return []recentuse.Use{u}
	case recentuse.Secret:
		ids := strings.Fields(u.By)
		for _, id := range ids[:min(len(ids), maxIDs)] {
			all = append(all, recentuse.Use{Kind: recentuse.Secret, By: id, Of: u.Of})
		}
	case recentuse.Request:
		all = []recentuse.Use{u, {Kind: recentuse.Connection, By: u.By, Of: u.Of, Port: u.Port}}
	case recentuse.Pair:
		all = []recentuse.Use{u.Pair()}
		if r.otherID != "" {
			all = append(all, recentuse.Use{Kind: recentuse.Pair, By: u.By, Of: r.otherID})
		}
	default:
		all = []recentuse.Use{u, u.Pair()}
	}

	for _, earlier := range slices.Clone(all) {
		if c := f.changes.renaming(earlier.By); c != nil {
			earlier.By = c.OldEntry.SPIFFEID
			all = append(all, earlier)
		}
	}
	return all
}

// isRepaired reports whether the state shows that the next attempt will work, so that no finding has to wait for it.
func (f *Failing) isRepaired(r *run) bool {
	switch u := r.use; {
	case r.cause == causeNoEntry:
		return f.cfg.HasIdentity(r.selectors)
	case r.blocked:
		return f.cfg.HasSecret(strings.Fields(u.By), u.Of)
	case r.cause == causeDenied && isID(u.By) && isID(u.Of) && r.reason == intention.ReasonNoRule:
		q := intention.Query{From: u.By, To: u.Of, Port: u.Port}
		if u.Kind == recentuse.Request {
			method, path, _ := strings.Cut(u.Detail, " ")
			q.Request = new(intention.NewRequest(method, path, "", nil))
		}
		return intention.NewSet(f.cfg.State.IntentionsTo(u.Of)).Decide(q, f.cfg.Now()).Verdict != intention.Denied
	}
	return false
}

func compareRuns(a, b *run) int {
	x, y := a.use, b.use
	return cmp.Or(cmp.Compare(x.By, y.By), cmp.Compare(x.Of, y.Of), cmp.Compare(x.Port, y.Port),
		cmp.Compare(x.Kind, y.Kind), cmp.Compare(x.Detail, y.Detail))
}

func isID(text string) bool {
	_, err := spiffeid.FromString(text)
	return err == nil
}

// isBlocked reports whether a revocation blocks one of the SPIFFE IDs.
func (f *Failing) isBlocked(ids ...string) bool {
	set := f.cfg.State.Revocations()
	return set != nil && slices.ContainsFunc(ids, func(text string) bool {
		id, err := spiffeid.FromString(text)
		return err == nil && set.Blocks(id, f.cfg.Now()) != nil
	})
}

// policyOf splits the key of a secret policy.
func policyOf(key string) (prefix string, id identity.Pattern) {
	prefix, pattern, _ := strings.Cut(key, " ")
	return prefix, identity.Pattern(pattern)
}
