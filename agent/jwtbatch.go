package agent

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"sync"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/telemetry/trace"
)

// Requests for JWT-SVIDs wait in a batching.Queue, as those for X.509-SVIDs do, but each workload has its own lane.
// An application waits for every one of them, often in the middle of its own request, so it must not wait for another
// pod's token at a slow API server, or behind another workload's flood. The requests of a batch differ only in their
// audiences. A member therefore proves their evidence once, and what it decides about one holds for all.

// jwtTimeout bounds a request, and the calls for a batch.
const jwtTimeout = link.CallTries * link.CallTimeout

// jwtRequest is one caller waiting for JWT-SVIDs.
type jwtRequest struct {
	evidence *workloadv1.Evidence
	id       spiffeid.ID
	audience []string
	since    uint64 // the oldest acceptable revision
	span     *trace.Span
	left     <-chan struct{} // closed when nobody waits for the answer any more
	answer   chan jwtAnswer  // it has room for the answer
}

func (r *jwtRequest) traced() *trace.Span { return r.span }

// issueJWT requests JWT-SVIDs decided at revision since or later. An older revision may include identities that have
// ended.
func (a *Agent) issueJWT(ctx context.Context, wl *attestor.Workload, audience []string, id spiffeid.ID,
	since uint64) (jwtAnswer, error) {
	ctx, cancel := context.WithTimeout(ctx, jwtTimeout)
	defer cancel()
	ctx, span := trace.Start(ctx, "agent.request")
	r := &jwtRequest{
		evidence: evidenceToWire(wl.Evidence), id: id, audience: audience, since: since,
		span: span, left: ctx.Done(), answer: make(chan jwtAnswer, 1),
	}

	var got jwtAnswer
	if a.cfg.Pod == nil {
		// The key stands for all evidence but the token.
		got = a.awaitBatch(ctx, fmt.Sprintf("%s %x %s", wl.Key, sha256.Sum256(wl.Evidence.Token), id), r)
	} else { // a member answers a pod one at a time
		a.issueJWTBatch(ctx, []*jwtRequest{r})
		got = <-r.answer
	}
	span.End(got.err)
	return got, got.err
}

// awaitBatch queues a request, and waits for its answer.
func (a *Agent) awaitBatch(ctx context.Context, lane string, r *jwtRequest) jwtAnswer {
	if !a.jwtQueue.Put(lane, r) {
		return jwtAnswer{err: errStopping}
	}

	select {
	case got := <-r.answer:
		return got
	case <-ctx.Done():
		return jwtAnswer{err: fmt.Errorf("%w: %w", identity.ErrUnavailable, ctx.Err())}
	}
}

// runJWTIssuer serves the queue until ctx ends.
func (a *Agent) runJWTIssuer(ctx context.Context) {
	a.jwtQueue.Run(ctx, func(batch []*jwtRequest) {
		batch = slices.DeleteFunc(batch, func(r *jwtRequest) bool { return retry.Closed(r.left) })
		if len(batch) == 0 {
			return
		}

		ctx, cancel := context.WithTimeout(ctx, jwtTimeout)
		defer cancel()
		a.issueJWTBatch(ctx, batch)
	})

	for _, r := range a.jwtQueue.Stop() {
		r.answer <- jwtAnswer{err: errStopping}
	}
}

// issueJWTBatch answers the requests of one lane.
//
// A member may answer only the first few, because it limits the tokens of a call. The others are then sent together,
// in batches of the size that it has answered. They do not return to the queue, because a member that answers one
// request in each call would then give a workload only jwtWorkers answers in each round trip.
func (a *Agent) issueJWTBatch(ctx context.Context, batch []*jwtRequest) {
	callCtx, span := traceBatch(ctx, batch)
	answers, err := a.askForJWTs(callCtx, batch)
	endBatch(span, batch, err)
	if err != nil {
		answers = slices.Repeat([]jwtAnswer{{err: err}}, len(batch))
	}
	for i, got := range answers {
		batch[i].answer <- got
	}

	var wg sync.WaitGroup
	for rest := range slices.Chunk(batch[len(answers):], len(answers)) {
		wg.Go(func() { a.issueJWTBatch(ctx, rest) })
	}
	wg.Wait()
}

// jwtOutcome is what one member has answered.
type jwtOutcome struct {
	answers []jwtAnswer // for the first requests of the batch
	verdict error       // about the workload: the call itself succeeded
	at      *link.Session
}

func (o jwtOutcome) misdated() bool {
	return slices.ContainsFunc(o.answers, func(got jwtAnswer) bool { return got.misdated })
}

// askForJWTs returns the answers to the first requests of a batch, at least one, or an error that holds for all of it.
func (a *Agent) askForJWTs(ctx context.Context, batch []*jwtRequest) ([]jwtAnswer, error) {
	ask := func(ctx context.Context, s *link.Session) (jwtOutcome, error) { return a.issueJWTsAt(ctx, s, batch) }
	var out jwtOutcome
	err := a.link.Call(ctx, a.link.Slack, func(ctx context.Context, s *link.Session) (err error) {
		out, err = ask(ctx, s)
		return err
	})
	if err != nil {
		return nil, err
	}
	ev := batch[0].evidence
	out = a.jwtElsewhere(ctx, out, ev.Token, ask)

	switch {
	case out.verdict == nil:
		return out.answers, nil
	case errors.Is(out.verdict, identity.ErrWrongTime): // it has a live X.509-SVID, and so an identity
		return nil, fault.Unavailable(out.verdict)
	}
	verdict := out.at.SoftenRefusal(awaitsToken(&identity.Evidence{Token: []byte(ev.Token), Pod: ev.Pod}, out.verdict))
	a.noteCallError(verdict)
	if !fault.Transient(verdict) {
		verdict = fault.Denied(verdict)
	}
	return nil, verdict
}

// issueJWTsAt asks one member and verifies all that it answers.
func (a *Agent) issueJWTsAt(ctx context.Context, s *link.Session, batch []*jwtRequest) (_ jwtOutcome, err error) {
	first := batch[0]
	req := &workloadv1.IssueJWTRequest{Evidence: first.evidence, Audience: first.audience, SpiffeId: first.id.String()}
	since := first.since
	for _, r := range batch[1:] {
		req.More, since = append(req.More, &workloadv1.IssueJWTRequest_More{Audience: r.audience}), max(since, r.since)
	}

	resp, err := workloadv1.NewWorkloadClient(s.Conn).IssueJWT(ctx, req)
	if err = api.FromStatus(err); err != nil {
		// The call has only one status, so a refusal counts as the workload's. If the agent itself is refused, the
		// Sync stream ends as well. An API server may be down for all members, so that does not end the session.
		if !fault.Transient(err) || isAboutKube(err) {
			return jwtOutcome{at: s, verdict: err}, nil
		}
		return jwtOutcome{}, fmt.Errorf("asking for JWT-SVIDs: %w", err)
	}
	a.link.ObserveRevision(s, resp.Revision, 0)
	a.store.SawPosition(epoch.Position{Sequence: resp.BundleSequence, Revision: resp.Revision})
	if resp.Revision < since {
		return jwtOutcome{at: s, verdict: link.ErrLags}, nil
	}

	step := trace.Step(ctx, "agent.verify")
	defer func() { step.End(err) }()
	answers := make([]jwtAnswer, min(1+len(resp.More), len(batch)))
	for i := range answers {
		svids := resp.Svids
		if i > 0 {
			svids = resp.More[i-1].GetSvids()
		}
		answers[i], err = verifyJWTs(a.bundles.Load().JWT, svids, batch[i].audience, first.id, a.clock.Now())
		if err != nil {
			return jwtOutcome{}, err
		}
		a.jwtsIssued.Add(uint64(len(svids)))
		if a.hasRevoked(answers[i], a.clock.Now()) { // the member has not heard of the revocation
			return jwtOutcome{at: s, verdict: link.ErrLags}, nil
		}
	}
	return jwtOutcome{at: s, answers: answers}, nil
}
