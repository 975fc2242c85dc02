package failures

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks/recentuse"
)

// A use may have worked at one member, and fail at another. It may also fail for one replica, and work for others
// whose agents are connected elsewhere. No member can therefore judge by what it knows itself.

const (
	// askTime is how long a member has for an answer. It may spend recallTime of that on reading its audit log.
	askTime, recallTime = 2 * time.Second, time.Second
	// batchSize is how many runs a message has. With the longest names, that stays below gRPC's limit.
	batchSize = 64
	// maxJudged is how many runs one check looks at, beginning with those that their member has seen work.
	maxJudged = 8 * batchSize

	gapRecall = "a member is still reading its audit log after a restart"
	gapFull   = "a member has run out of room, and has dropped successes of the identity that has most"
	gapSilent = "a member did not answer, or runs an older version"
	gapMany   = "too many different things are failing"
)

type answerPart = memberv1.OwnOutcomesResponse

// OwnOutcomes sends this member's failures, or its successes of the uses that the request names.
func (f *Failing) OwnOutcomes(req *memberv1.OwnOutcomesRequest, stream grpc.ServerStreamingServer[answerPart]) error {
	if len(req.Uses) > 0 {
		return stream.Send(f.ownSuccesses(stream.Context(), req.Uses))
	}

	runs := slices.DeleteFunc(f.ownRuns(), func(r *run) bool {
		return !req.TakesReports && (r.use.Kind == recentuse.Report || r.use.Kind == recentuse.Tokens)
	})
	for batch := range slices.Chunk(runs, batchSize) {
		part := &answerPart{}
		if f.hasDroppedRuns() {
			part.Gaps = []string{gapMany}
		}
		for _, r := range batch {
			o := runToWire(r)
			if s, ok := f.ownPrecedent(r); ok {
				o.Success = successToWire(s)
			}
			part.Outcomes = append(part.Outcomes, o)
		}
		if err := stream.Send(part); err != nil {
			return err
		}
	}
	return nil
}

// hasDroppedRuns reports whether a failure that could be a warning has lately found no room.
func (f *Failing) hasDroppedRuns() bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	recently := f.cfg.Now().Add(-failingTime)
	return f.known.dropped.After(recently) || f.reported.dropped.After(recently)
}

func (f *Failing) ownSuccesses(ctx context.Context, uses []*memberv1.Use) *answerPart {
	ctx, cancel := context.WithTimeout(ctx, recallTime)
	defer cancel()

	part := &answerPart{}
	if !f.cfg.Worked.Recall(ctx) {
		part.Gaps = append(part.Gaps, gapRecall)
	}
	if part.Crowded = f.cfg.Worked.Crowded(); len(part.Crowded) > 0 {
		part.Gaps = append(part.Gaps, gapFull)
	}
	for _, u := range uses {
		s, _ := f.cfg.Worked.Last(useFromWire(u))
		served := f.cfg.HasProxy(u.GetOf()) || f.failsToStart(u.GetOf())
		part.Outcomes = append(part.Outcomes, &memberv1.Outcome{Use: u, Success: successToWire(s), Served: served})
	}
	return part
}

// ownPrecedent returns a success that this member knows of a run's use.
func (f *Failing) ownPrecedent(r *run) (recentuse.Success, bool) {
	formerID := func(id string) string {
		s, _ := f.cfg.Worked.Last(recentuse.FormerIDOf(id))
		return s.ID
	}
	for _, p := range precedents(r, formerID) {
		if s, ok := f.cfg.Worked.Last(p.Use); ok {
			return s, true
		}
	}
	return recentuse.Success{}, false
}

// evidence is what all members know of the uses that keep failing.
type evidence struct {
	runs      []*run
	successes map[recentuse.Use]recentuse.Success
	running   map[string]bool // the destinations with a proxy that runs, has crashed or fails to start
	gaps      []string
	crowded   []string // see recentuse.Memory.Crowded
}

func newEvidence() *evidence {
	return &evidence{successes: map[recentuse.Use]recentuse.Success{}, running: map[string]bool{}}
}

func (e *evidence) formerID(id string) string { return e.successes[recentuse.FormerIDOf(id)].ID }

// gather asks for the failures, and then for the successes of those that have lasted.
func (f *Failing) gather(ctx context.Context) *evidence {
	e := newEvidence()
	runs, hasWorked := map[recentuse.Use]*run{}, map[recentuse.Use]bool{}
	f.askAll(ctx, e, nil, func(o *memberv1.Outcome) {
		r := runFromWire(o)
		if len(r.times) == 0 {
			return
		}
		if runs[r.use] == nil {
			runs[r.use] = &run{}
		}
		runs[r.use].merge(r)
		hasWorked[r.use] = hasWorked[r.use] || o.Success != nil || r.cause == causeReported
	})

	var strangers []*run
	for _, r := range runs {
		switch _, hasLasted := r.failingSince(time.Time{}, f.cfg.Now()); {
		case hasLasted && hasWorked[r.use]:
			e.runs = append(e.runs, r)
		case hasLasted:
			strangers = append(strangers, r)
		}
	}
	inTurns(e.runs)
	inTurns(strangers)
	e.runs = append(e.runs, strangers...)
	if len(e.runs) > maxJudged {
		e.runs, e.gaps = e.runs[:maxJudged], append(e.gaps, gapMany)
	}

	// Which uses count as precedents depends on the callers' former IDs.
	f.askSuccesses(ctx, e, func(r *run) (uses []recentuse.Use) {
		for _, id := range r.ids() {
			if isID(id) {
				uses = append(uses, recentuse.FormerIDOf(id))
			}
		}
		return uses
	})
	f.askSuccesses(ctx, e, func(r *run) []recentuse.Use {
		uses := []recentuse.Use{r.attempt()} // the answer says whether its destination has a proxy
		for _, p := range precedents(r, e.formerID) {
			uses = append(uses, p.Use)
		}
		return uses
	})

	slices.Sort(e.gaps)
	slices.Sort(e.crowded)
	e.gaps, e.crowded = slices.Compact(e.gaps), slices.Compact(e.crowded)
	return e
}

func (f *Failing) askSuccesses(ctx context.Context, e *evidence, usesOf func(*run) []recentuse.Use) {
	var uses []*memberv1.Use
	for _, r := range e.runs {
		for _, u := range usesOf(r) {
			uses = append(uses, useToWire(u))
		}
	}

	for batch := range slices.Chunk(uses, 4*batchSize) {
		f.askAll(ctx, e, batch, func(o *memberv1.Outcome) {
			u := useFromWire(o.Use)
			e.successes[u] = e.successes[u].Merge(successFromWire(o.Success))
			e.running[u.Of] = e.running[u.Of] || o.Served
		})
	}
}

func (f *Failing) askAll(ctx context.Context, e *evidence, uses []*memberv1.Use, take func(*memberv1.Outcome)) {
	req := &memberv1.OwnOutcomesRequest{Uses: uses, TakesReports: true}
	silent := peers.Question[memberv1.OwnOutcomesRequest, answerPart]{
		Method: memberv1.Outcomes_OwnOutcomes_FullMethodName, Handler: f.OwnOutcomes, Limit: askTime,
	}.AskAll(ctx, f.cfg.Self, f.cfg.Cluster, req, func(_ string, part *answerPart) {
		e.gaps, e.crowded = append(e.gaps, part.Gaps...), append(e.crowded, part.Crowded...)
		for _, o := range part.Outcomes {
			take(o)
		}
	})
	if len(silent) > 0 {
		e.gaps = append(e.gaps, gapSilent)
	}
}

func useToWire(u recentuse.Use) *memberv1.Use {
	return &memberv1.Use{Kind: string(u.Kind), By: u.By, Of: u.Of, Port: uint32(u.Port), Detail: u.Detail}
}

func useFromWire(u *memberv1.Use) recentuse.Use {
	return recentuse.Use{
		Kind: recentuse.Kind(u.GetKind()), By: u.GetBy(), Of: u.GetOf(), Port: uint16(u.GetPort()),
		Detail: u.GetDetail(),
	}
}

func successToWire(s recentuse.Success) *memberv1.Outcome_Success {
	return &memberv1.Outcome_Success{
		Allowed: api.TimeToWire(s.Allowed), Answered: api.TimeToWire(s.Answered),
		Id: s.ID, Grant: s.Grant, GrantRevision: s.GrantRevision,
	}
}

func successFromWire(s *memberv1.Outcome_Success) recentuse.Success {
	return recentuse.Success{
		Allowed: api.TimeFromWire(s.GetAllowed()), Answered: api.TimeFromWire(s.GetAnswered()),
		ID: s.GetId(), Grant: s.GetGrant(), GrantRevision: s.GetGrantRevision(),
	}
}

func runToWire(r *run) *memberv1.Outcome {
	failures := &memberv1.Outcome_Failures{
		Cause: r.cause, Reason: r.reason, Rule: r.rule, OtherId: r.otherID, Agent: r.agent,
		Selectors: api.SelectorsToWire(r.selectors), Waiting: r.waiting, ExcusedAt: api.TimeToWire(r.excusedAt),
	}
	for _, t := range r.times {
		failures.Times = append(failures.Times, api.TimeToWire(t))
	}
	return &memberv1.Outcome{Use: useToWire(r.use), Failures: failures}
}

func runFromWire(o *memberv1.Outcome) *run {
	w := o.GetFailures()
	r := &run{
		use: useFromWire(o.Use), cause: w.GetCause(), reason: w.GetReason(), rule: w.GetRule(),
		otherID: w.GetOtherId(), agent: w.GetAgent(), waiting: w.GetWaiting(),
		excusedAt: api.TimeFromWire(w.GetExcusedAt()),
	}
	r.selectors, _ = identity.ParseSelectors(w.GetSelectors())
	for _, t := range w.GetTimes() {
		r.times = append(r.times, api.TimeFromWire(t))
	}
	return r
}
