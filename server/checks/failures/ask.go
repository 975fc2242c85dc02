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
	// batchSize is how many uses a message has. With the longest names, that stays below gRPC's limit.
	batchSize = 64
	// maxJudged is how many runs one check looks at, beginning with those that their member has seen work.
	maxJudged = 8 * batchSize

	gapRecall = "a member is still reading its audit log after a restart"
	gapFull   = "a member has seen more different calls, identities or secrets than it can remember"
	gapSilent = "a member did not answer, or runs an older version"
	gapMany   = "too many different things are failing"
)

type answerPart = memberv1.OwnOutcomesResponse

// OwnOutcomes sends this member's failures, or its successes of the uses that the request names.
func (f *Failing) OwnOutcomes(req *memberv1.OwnOutcomesRequest, stream grpc.ServerStreamingServer[answerPart]) error {
	if len(req.Uses) > 0 {
		return stream.Send(f.ownSuccesses(stream.Context(), req.Uses))
	}

	for batch := range slices.Chunk(f.ownRuns(), batchSize) {
		part := &answerPart{}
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

func (f *Failing) ownSuccesses(ctx context.Context, uses []*memberv1.Use) *answerPart {
	ctx, cancel := context.WithTimeout(ctx, recallTime)
	defer cancel()

	part := &answerPart{}
	if !f.cfg.Worked.Recall(ctx) {
		part.Gaps = append(part.Gaps, gapRecall)
	}
	if f.cfg.Worked.Overflowed() {
		part.Gaps = append(part.Gaps, gapFull)
	}
	for _, u := range uses {
		s, isKnown := f.cfg.Worked.Last(useFromWire(u))
		if !isKnown && recentuse.Kind(u.GetKind()) == recentuse.Deletion { // its own member may keep no audit files
			s.Allowed = timeOf(f.changes.deletion(u.GetOf()))
		}
		part.Outcomes = append(part.Outcomes,
			&memberv1.Outcome{Use: u, Success: successToWire(s), Served: f.cfg.HasProxy(u.Of)})
	}
	return part
}

// ownPrecedent returns a success that this member knows of a run's use.
func (f *Failing) ownPrecedent(r *run) (recentuse.Success, bool) {
	for _, u := range f.precedents(r) {
		if s, ok := f.cfg.Worked.Last(u); ok {
			return s, true
		}
	}
	return recentuse.Success{}, false
}

// evidence is what all members know of the uses that keep failing.
type evidence struct {
	runs      []*run
	successes map[recentuse.Use]recentuse.Success
	running   map[string]bool // by the SPIFFE ID of a destination
	gaps      []string
}

// gather asks for the failures, and then for the successes of those that have lasted.
func (f *Failing) gather(ctx context.Context) *evidence {
	e := &evidence{successes: map[recentuse.Use]recentuse.Success{}, running: map[string]bool{}}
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
		hasWorked[r.use] = hasWorked[r.use] || o.Success != nil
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
	slices.SortFunc(e.runs, compareRuns)
	slices.SortFunc(strangers, compareRuns)
	e.runs = append(e.runs, strangers...)
	if len(e.runs) > maxJudged {
		e.runs, e.gaps = e.runs[:maxJudged], append(e.gaps, gapMany)
	}

	for batch := range slices.Chunk(e.runs, batchSize) {
		var uses []*memberv1.Use
		for _, r := range batch {
			for _, u := range f.precedents(r) {
				uses = append(uses, useToWire(u))
			}
		}
		f.askAll(ctx, e, uses, func(o *memberv1.Outcome) {
			u := useFromWire(o.Use)
			e.successes[u] = e.successes[u].Merge(successFromWire(o.Success))
			e.running[u.Of] = e.running[u.Of] || o.Served
		})
	}

	slices.Sort(e.gaps)
	e.gaps = slices.Compact(e.gaps)
	return e
}

func (f *Failing) askAll(ctx context.Context, e *evidence, uses []*memberv1.Use, take func(*memberv1.Outcome)) {
	req := &memberv1.OwnOutcomesRequest{Uses: uses}
	silent := peers.Question[memberv1.OwnOutcomesRequest, answerPart]{
		Method: memberv1.Outcomes_OwnOutcomes_FullMethodName, Handler: f.OwnOutcomes, Limit: askTime,
	}.AskAll(ctx, f.cfg.Self, f.cfg.Cluster, req, func(_ string, part *answerPart) {
		e.gaps = append(e.gaps, part.Gaps...)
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
		Selectors: api.SelectorsToWire(r.selectors), Waiting: r.waiting,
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
	}
	r.selectors, _ = identity.ParseSelectors(w.GetSelectors())
	for _, t := range w.GetTimes() {
		r.times = append(r.times, api.TimeFromWire(t))
	}
	return r
}
