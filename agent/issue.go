package agent

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/agent/batching"
	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/agent/internal/link"
	"countersign.io/countersign/agent/internal/trust"
	"countersign.io/countersign/api"
	"countersign.io/countersign/api/errcode"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/internal/telemetry/trace"
)

// issueRequest is one workload waiting for SVIDs.
type issueRequest struct {
	w        *cache.Workload
	f        *cache.Flight
	cacheKey string // of the workload with this evidence
	evidence identity.Evidence
	key      trust.KeyPair
	span     *trace.Span // from launch to finish
}

func (r *issueRequest) traced() *trace.Span { return r.span }

// lane keeps pods and plain processes apart, because a pod's token may make a member wait for a slow API server.
func (r *issueRequest) lane() string {
	if len(r.evidence.Token) > 0 || r.evidence.Pod != "" {
		return "pods"
	}
	return "processes"
}

// issueQueue holds the waiting requests of callers, or those of renewals.
type issueQueue struct {
	*batching.Queue[*issueRequest]
	slack func() time.Duration // how much longer than usual a member may take for them
}

func newIssueQueue(slack func() time.Duration) issueQueue {
	return issueQueue{batching.NewQueue[*issueRequest](identity.MaxBatch, issueWorkers), slack}
}

var errStopping = fmt.Errorf("%w: %w", identity.ErrUnavailable, errcode.ErrAgentStopping)

// launch queues the request for a workload. It does not wait: the flight delivers the result.
func (a *Agent) launch(ctx context.Context, to issueQueue, w *cache.Workload, f *cache.Flight, ev identity.Evidence) {
	ctx, span := trace.Start(ctx, "agent.request")
	var key trust.KeyPair
	err := tokenNeeded(w.Caller, &ev)
	if err == nil {
		err = a.link.Outage() // callers ask again and again meanwhile, and each key would be made in vain
	}
	if err == nil && a.cfg.KeyType == KeyRSA2048 { // too slow for a batch to wait for; see makeKeys
		step := trace.Step(ctx, "agent.key")
		key, err = a.newKey(ctx)
		step.End(err)
	}
	r := &issueRequest{w: w, f: f, cacheKey: cache.Key(w.Caller, ev.Token), evidence: cloneEvidence(ev), key: key}
	r.span, f.Span = span, span
	if err == nil && !to.Put(r.lane(), r) {
		err = errStopping
	}
	if err != nil {
		a.finish(r, &cache.Result{Err: err}, nil)
	}
}

// NewKey waits for its turn only until ctx ends, so that callers that leave do not leave work behind.
func (a *Agent) newKey(ctx context.Context) (trust.KeyPair, error) {
	select {
	case a.keygen <- struct{}{}:
		defer func() { <-a.keygen }()
		return a.cfg.KeyType.makePair()
	case <-ctx.Done():
		return trust.KeyPair{}, fmt.Errorf("%w: waiting to generate a private key: %w",
			identity.ErrUnavailable, ctx.Err())
	}
}

// makeKeys gives each request a key, and returns those that have one. On the callers' goroutines this would grow
// thousands of stacks, at the cost of the keys themselves.
func (a *Agent) makeKeys(ctx context.Context, batch []*issueRequest) []*issueRequest {
	return slices.DeleteFunc(batch, func(r *issueRequest) bool {
		if r.key.Public != nil {
			return false
		}
		var err error
		step := trace.Step(trace.With(ctx, r.span), "agent.key")
		r.key, err = a.cfg.KeyType.makePair()
		if step.End(err); err != nil {
			a.finish(r, nil, err)
		}
		return err != nil
	})
}

// finish hands the answer, or the reason why there is none, to the cache.
func (a *Agent) finish(r *issueRequest, res *cache.Result, err error) {
	if res == nil {
		res = &cache.Result{Err: err}
	}
	res.Err = awaitsToken(&r.evidence, res.Err)
	res.TokenHash = sha256.Sum256(r.evidence.Token)
	clear(r.evidence.Token)
	r.span.End(res.Err)
	r.f.Renewal.End(res.Err)
	a.cache.FinishFlight(r.w, r.f, r.cacheKey, res, a.clock.Now())
	if res.LeftOut != nil {
		a.log.Warn("the agent is at capacity, so a workload keeps its existing identities but gets none from its new "+
			"entries", "error", res.LeftOut)
	}
	a.logLateTokens(res.Err)
}

// runIssuer serves the queue until ctx ends.
func (a *Agent) runIssuer(ctx context.Context, q issueQueue) error {
	q.Run(ctx, func(batch []*issueRequest) {
		if batch = a.makeKeys(ctx, batch); len(batch) == 0 {
			return
		}
		if a.cfg.Pod == nil {
			a.issueBatch(ctx, q, batch)
			return
		}
		for _, r := range batch { // a member answers a pod one at a time
			a.issueBatch(ctx, q, []*issueRequest{r})
		}
	})
	return nil
}

func (a *Agent) issueBatch(ctx context.Context, q issueQueue, batch []*issueRequest) {
	var results []cache.Result
	var at *link.Session
	traced, span := traceBatch(ctx, batch)
	err := a.link.Call(traced, q.slack, func(ctx context.Context, s *link.Session) (err error) {
		at = s
		results, err = a.issueAt(ctx, s, batch)
		return err
	})
	endBatch(span, batch, err)
	switch {
	case err == nil:
		a.finishBatch(traced, at, batch, results)
	case len(batch) > 1 && a.link.NotReady() == nil && ctx.Err() == nil && !errors.Is(err, identity.ErrExhausted):
		// A connected member rejected the batch. One bad request must not fail the others.
		a.log.Warn("the member refused a batch of requests: sending them one by one",
			"requests", len(batch), "error", err)
		for _, r := range batch {
			a.issueBatch(ctx, q, []*issueRequest{r})
		}
	default:
		for _, r := range batch {
			a.finish(r, nil, err)
		}
	}
}

// issueAt asks one member and verifies all that it answers.
func (a *Agent) issueAt(ctx context.Context, s *link.Session, batch []*issueRequest) (_ []cache.Result, err error) {
	req := &workloadv1.IssueX509Request{Requests: make([]*workloadv1.X509Request, len(batch))}
	notices := make([]uint64, len(batch))
	for i, r := range batch {
		notices[i] = a.cache.NoticesOf(r.w)
		req.Requests[i] = &workloadv1.X509Request{
			Evidence: evidenceToWire(r.evidence), PublicKey: r.key.Public, Held: r.f.Held.Fingerprints,
		}
	}
	asked := a.clock.Read()
	resp, err := workloadv1.NewWorkloadClient(s.Conn).IssueX509(ctx, req)
	if err = api.FromStatus(err); err != nil && a.cfg.Pod != nil && !fault.Transient(err) {
		// a sidecar gets its refusal as the call's status, not in a result
		return []cache.Result{{Err: s.SoftenRefusal(err)}}, nil
	}
	if err != nil {
		return nil, fmt.Errorf("asking for X.509-SVIDs: %w", err)
	}
	step := trace.Step(ctx, "agent.verify")
	defer func() { step.End(err) }()
	if len(resp.Results) != len(batch) {
		return nil, fmt.Errorf("asking for X.509-SVIDs: %w: the number of results (%d) does not match the number of "+
			"requests (%d). This is probably a bug in Countersign",
			fault.ErrBadResponse, len(resp.Results), len(batch))
	}
	a.link.ObserveRevision(s, resp.Revision, 0)
	a.store.SawPosition(epoch.Position{Sequence: resp.BundleSequence, Revision: resp.Revision})
	if err := a.addFederated(resp.Federated); err != nil {
		return nil, fmt.Errorf("asking for X.509-SVIDs: %w", err)
	}
	t, now := a.bundles.Load(), a.clock.Now()
	issuer := resp.IssuerChain
	if len(issuer) > 0 {
		issuer = a.cache.Intern(issuer)
	}
	out := make([]cache.Result, len(batch))
	for i, r := range batch {
		if out[i], err = verifyResult(t, resp.Results[i], issuer, resp.Revision, r.key, r.f.Held, now); err != nil {
			return nil, fmt.Errorf("asking for X.509-SVIDs: %w", err)
		}
		out[i].Err, out[i].Notices = s.SoftenRefusal(out[i].Err), notices[i]
		if len(out[i].SVIDs) > 0 && out[i].Kept == 0 { // an older SVID says nothing about the member's clock
			a.skew.Observe(s.Addr, out[i].Starts(), asked, now)
		}
	}
	return out, nil
}

func evidenceToWire(ev identity.Evidence) *workloadv1.Evidence {
	return &workloadv1.Evidence{
		Selectors: api.SelectorsToWire(ev.Selectors), Token: string(ev.Token), ContainerId: ev.ContainerID, Pod: ev.Pod,
	}
}

// cloneEvidence copies evidence for a request that may outlive its caller, which wipes the token when it returns.
func cloneEvidence(ev identity.Evidence) identity.Evidence {
	ev.Token = slices.Clone(ev.Token)
	return ev
}

// checkEvidence rejects evidence that would make a member refuse the whole batch.
func checkEvidence(ev *identity.Evidence) error {
	if len(ev.Token) > identity.MaxTokenBytes {
		return fmt.Errorf("%w: the workload's token is too large (%d bytes, the limit is %d)",
			identity.ErrDenied, len(ev.Token), identity.MaxTokenBytes)
	}
	if len(ev.Selectors) > identity.MaxSelectors {
		return fmt.Errorf("%w: the agent found too many selectors for the workload (%d, the limit is %d). Check "+
			"whether the workload has many Unix groups or container labels",
			identity.ErrDenied, len(ev.Selectors), identity.MaxSelectors)
	}
	return nil
}

// verifyResult verifies the response to one request. The result holds the member's decision. An error means that the
// response itself is invalid.
func verifyResult(t *trust.Bundles, r *workloadv1.X509Result, issuer [][]byte, revision uint64, key trust.KeyPair,
	held cache.Held, now time.Time) (cache.Result, error) {
	out := cache.Result{Revision: revision, Selectors: cache.PackSelectors(r.GetSelectors())}
	if e := r.GetError(); e != nil {
		if out.Err = api.ErrorFromWire(e); out.Err == nil {
			return out, fmt.Errorf("%w: the member rejected the SVID request without an error code. This is probably "+
				"a bug in Countersign",
				fault.ErrBadResponse)
		}
		return out, nil
	}
	if len(r.GetSvids()) == 0 {
		out.Err = fmt.Errorf("%w: the member returned no SVID for this workload. Check that a registration entry "+
			"matches the workload", identity.ErrDenied)
		return out, nil
	}
	for _, s := range r.Svids {
		out.Fingerprints = append(out.Fingerprints, s.GetFingerprint())
		if s.GetKept() {
			old := held.Find(s.Fingerprint)
			if old == nil || old.EntryID != s.EntryId || old.EntryRevision != s.EntryRevision ||
				old.ID.String() != s.SpiffeId {
				return out, fmt.Errorf("%w: cannot update the SVID for %.200q. The member's response refers to an "+
					"SVID that the agent does not have. This is probably a bug in Countersign",
					fault.ErrBadResponse, s.SpiffeId)
			}
			out.SVIDs, out.Kept = append(out.SVIDs, *old), out.Kept+1
			continue
		}
		svid, err := api.X509SVIDFromWire(s, issuer)
		if err != nil {
			return out, fmt.Errorf("%w: %w", fault.ErrBadResponse, err)
		}
		if err := t.VerifyWorkload(&svid, key, now); err != nil {
			return out, err
		}
		out.SVIDs = append(out.SVIDs, svid)
	}
	return out, nil
}
