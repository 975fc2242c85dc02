package failures

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks/recentuse"
)

const (
	// maxIDs is how many of a workload's SPIFFE IDs are searched for the earlier reads of a secret.
	maxIDs = 4
	// minDistantFailures is how many failures it takes if only a similar use has worked, such as a call to another
	// port. A few denied calls of a known caller are somebody's test.
	minDistantFailures = 5
)

// excuse is a fact that keeps a lasting failure from being a warning.
type excuse int

const (
	noExcuse excuse = iota
	denied
	revoked
	stopped    // no proxy of the destination is running, has crashed or fails to start
	recovering // one of those has ended less than failingTime ago, and the next success may not be reported yet
	ordinary   // a proxy refuses a local user, or files waits for an owner that may be a dynamic user
)

// harm is a use that has only failed for failingTime.
type harm struct {
	*run
	since time.Time

	// precedent is the use that worked before, and success its last success. Both are zero if nothing did.
	precedent recentuse.Use
	success   recentuse.Success
	workedAt  time.Time

	excuse     excuse
	isReported bool  // by one of our own programs
	detail     *harm // that report, if the member has seen the same failure
}

func (h *harm) hasWorked() bool { return !h.success.Allowed.IsZero() }

// isWarning is the rule.
func (h *harm) isWarning() bool { return (h.hasWorked() || h.isReported) && h.excuse == noExcuse }

// find returns what is failing in the whole cluster, the warnings first, and says what may be missing.
func (f *Failing) find(ctx context.Context) (all []*harm, e *evidence) {
	e = f.gather(skipmembers.Ensure(ctx))
	for _, r := range e.runs {
		if h := f.judge(r, e); h != nil {
			all = append(all, h)
		}
	}

	// The check refused-workloads has the identities and secrets that never worked. The name of a caller without a
	// proxy proves nothing.
	all = slices.DeleteFunc(joinReports(all), func(h *harm) bool {
		return !h.hasWorked() && !h.isReported && (!h.isCall() || !isID(h.use.By))
	})

	rank := func(h *harm) int {
		return slices.Index([]bool{h.isWarning(), h.hasWorked(), true}, true)
	}
	slices.SortStableFunc(all, func(a, b *harm) int { return rank(a) - rank(b) })

	listed := map[recentuse.Use]bool{}
	return slices.DeleteFunc(all, func(h *harm) bool {
		isRepeated := listed[h.group()]
		listed[h.group()] = true
		return isRepeated
	}), e
}

// joinReports makes one harm of a report and of the failing read or call that it is about.
func joinReports(all []*harm) []*harm {
	seen := map[recentuse.Use]*harm{}
	for _, h := range all {
		switch u := h.use; u.Kind {
		case recentuse.Pair:
			seen[u.Pair()] = h
		case recentuse.Secret:
			for id := range strings.FieldsSeq(u.By) {
				seen[recentuse.Use{Kind: recentuse.Secret, By: id, Of: u.Of}] = h
			}
		}
	}

	return slices.DeleteFunc(all, func(h *harm) bool {
		same := seen[h.attempt()]
		if h.use.Kind != recentuse.Report || same == nil {
			return false
		}
		if same.detail != nil { // other replicas may report the same
			return same.detail.group() == h.group()
		}
		same.isReported, same.detail = true, h
		return true
	})
}

// group is equal for the runs that share a finding: the requests to one port, and the replicas of one workload.
func (h *harm) group() recentuse.Use {
	switch h.use.Kind {
	case recentuse.Request:
		return recentuse.Use{Kind: recentuse.Port, By: h.use.By, Of: h.use.Of, Port: h.use.Port}
	case recentuse.Identity:
		workload := workloadTopic(h.agent, h.selectors)
		return recentuse.Use{Kind: recentuse.Identity, By: workload.source, Of: workload.detail, Detail: h.success.ID}
	case recentuse.Report:
		return recentuse.Use{Kind: recentuse.Report, By: h.use.By, Detail: h.use.Detail}
	}
	return h.use
}

// judge returns nil if the use has worked lately after all.
func (f *Failing) judge(r *run, e *evidence) *harm {
	h, now := &harm{run: r, isReported: r.use.Kind == recentuse.Report}, f.cfg.Now()
	var workedAt time.Time
	for _, p := range precedents(r, e.formerID) {
		s := e.successes[p.Use]
		at := s.Allowed
		if r.cause == causeProgram {
			at = s.Answered
		}

		// A caller that goes on calling one port has never had to get through to another.
		if at.IsZero() || (p.isDistant && (at.After(r.times[0]) || r.isSparse())) {
			continue
		}
		if workedAt.IsZero() || (p.Kind == recentuse.Secret && at.After(workedAt)) {
			h.precedent, h.success, workedAt = p.Use, s, at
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
	h.excuse = f.excuseOf(h, e)
	return h
}

func (r *run) isSparse() bool { return !r.waiting && len(r.times) < minDistantFailures }

func (r *run) isCall() bool {
	calls := []recentuse.Kind{recentuse.Connection, recentuse.Request, recentuse.Port, recentuse.Pair}
	return slices.Contains(calls, r.use.Kind)
}

// unansweredBy returns the destination of a call whose failure a stopped destination would explain, or nothing.
func (r *run) unansweredBy() string {
	u := r.attempt()
	if u.Kind != recentuse.Pair || r.cause == causeOtherID || r.report().Cause == selfreport.RouteOtherID {
		return ""
	}
	return u.Of
}

// excuseOf counts only the failures since the last excuse has ended. Otherwise a notice would turn into a warning just
// when somebody lifts the deny or starts the destination, because the success is reported up to a minute later.
func (f *Failing) excuseOf(h *harm, e *evidence) excuse {
	u := h.attempt()
	if x := f.prohibition(h.run); x != noExcuse {
		return x
	}
	switch {
	case f.isBlocked(h.success.ID):
		return revoked
	case f.denyOf(u) != nil:
		return denied
	case h.report().Cause == selfreport.OtherUser, h.report().Cause == selfreport.AwaitOwner:
		return ordinary
	}

	if id := h.unansweredBy(); id != "" && !e.running[id] {
		return stopped
	}
	if _, hasLasted := h.failingSince(h.excusedAt, f.cfg.Now()); !hasLasted {
		return recovering
	}
	return noExcuse
}

// prohibition returns denied or revoked if the latest failure of a run has such a cause. It is cheap enough to ask at
// every failure.
func (f *Failing) prohibition(r *run) excuse {
	u := r.attempt()
	ids := strings.Fields(u.By)
	switch {
	case f.isBlocked(append(ids, u.Of)...) || (r.isCall() && isRevocation(r.reason)):
		return revoked
	case r.isCall() && r.reason == intention.ReasonDenied:
		return denied
	case u.Kind == recentuse.Secret:
		if d := f.cfg.State.DecideSecret(ids, u.Of, secret.Read); !d.Allowed && d.Policy != nil && d.Policy.Deny {
			return denied
		}
	}
	return noExcuse
}

// isRevocation recognizes the reasons of proxies. They are in signed audit logs, so they cannot change.
func isRevocation(reason string) bool {
	reason = strings.TrimPrefix(reason, identity.FailedHandshake+": ")
	return reason == "the peer's SVID is revoked" || reason == "the peer's authority is revoked"
}

// denyOf returns the deny intention that matches a call now, or nil.
func (f *Failing) denyOf(u recentuse.Use) *identity.Intention {
	if d, ok := f.decide(u); ok && d.Verdict == intention.Denied {
		return d.Rule
	}
	return nil
}

// decide applies the present intentions to a use, and returns false unless that is a call between two SPIFFE IDs.
func (f *Failing) decide(u recentuse.Use) (intention.Decision, bool) {
	if u.Kind == recentuse.Report || !isID(u.By) || !isID(u.Of) {
		return intention.Decision{}, false
	}

	q := intention.Query{From: u.By, To: u.Of, Port: u.Port}
	if u.Kind == recentuse.Request {
		method, path, _ := strings.Cut(u.Detail, " ")
		q.Request = new(intention.NewRequest(method, path, "", nil))
	}
	return intention.NewSet(f.cfg.State.IntentionsTo(u.Of)).Decide(q, f.cfg.Now()), true
}

// precedent is a use whose success shows that a failing one has worked.
type precedent struct {
	recentuse.Use
	// isDistant is set if it may well work although the failing use never has.
	isDistant bool
}

// precedents returns the most similar use first. A mistake often changes what tells uses apart, such as the port or the
// caller's ID. formerID returns the SPIFFE ID that a workload had before the given one, or nothing.
func precedents(r *run, formerID func(id string) string) (all []precedent) {
	add := func(u recentuse.Use, isDistant bool) { all = append(all, precedent{u, isDistant}) }
	switch u := r.use; u.Kind {
	case recentuse.Report:
		// A job exits with its failure, and cannot report that its next run has got the secret or made the call.
		if r.report().Cause == selfreport.SecretUnavailable || (r.attempt().Kind == recentuse.Pair && r.hasPaused()) {
			add(r.attempt(), false)
		}
		return all
	case recentuse.Tokens:
		add(u, false)
		return all
	case recentuse.Identity:
		add(u, false)
		for _, similar := range recentuse.IdentitiesOf(r.selectors, r.agent, u.Detail) {
			add(similar, false)
		}
		return all
	case recentuse.Secret:
		for _, id := range r.ids() {
			add(recentuse.Use{Kind: recentuse.Secret, By: id, Of: u.Of}, false)
		}
	case recentuse.Request:
		add(u, false)
		add(recentuse.Use{Kind: recentuse.Connection, By: u.By, Of: u.Of, Port: u.Port}, false)
	case recentuse.Pair:
		add(u.Pair(), false)
		if r.otherID != "" {
			add(recentuse.Use{Kind: recentuse.Pair, By: u.By, Of: r.otherID}, false)
		}
	default:
		add(u, false)
		add(u.Pair(), true)
	}

	for _, p := range slices.Clone(all) {
		if p.By = formerID(p.By); p.By != "" {
			add(p.Use, true)
		}
	}
	return all
}

// ids returns the caller's SPIFFE ID, or the first ones of a workload that asks for a secret.
func (r *run) ids() []string {
	ids := strings.Fields(r.use.By)
	return ids[:min(len(ids), maxIDs)]
}

// isRepaired reports whether the state shows that the next attempt will work, so that no finding has to wait for it.
func (f *Failing) isRepaired(r *run) bool {
	switch u := r.use; {
	case r.cause == causeNoEntry:
		return f.cfg.HasIdentity(r.selectors)
	case r.cause == causeReported:
		return f.isReportRepaired(r)
	case r.blocked:
		return f.cfg.HasSecret(strings.Fields(u.By), u.Of)
	case r.cause == causeDenied && r.reason == intention.ReasonNoRule:
		d, ok := f.decide(u)
		return ok && d.Verdict != intention.Denied
	}
	return false
}

// inTurns sorts runs so that their sources take turns. A limit on their number then costs each source the same.
func inTurns(runs []*run) {
	slices.SortFunc(runs, func(a, b *run) int {
		x, y := a.use, b.use
		return cmp.Or(cmp.Compare(x.By, y.By), cmp.Compare(x.Of, y.Of), cmp.Compare(x.Port, y.Port),
			cmp.Compare(x.Kind, y.Kind), cmp.Compare(x.Detail, y.Detail))
	})
	recentuse.TakeTurns(runs, (*run).source)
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
