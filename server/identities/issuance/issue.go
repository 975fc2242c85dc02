package issuance

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/identities/entrydigest"
)

// This file and tokens.go hold the only path from evidence to a workload's SVID:
//
//	1  can this member decide and sign?   Config.Ready
//	2  who is the caller?                 rpc/calls.go admits an agent with a live record, or a guest
//	3  is the request within bounds?      checkBatch, CheckAudiences, CountSVIDs; then it waits for its turn
//	4  what does the evidence prove?      Prove: the token is valid, and its node is the agent's
//	5  which identities does that give?   Entitled: entries, or the kube cluster's default
//	6  can each be signed as it stands?   ca.PrepareX509, ca.PrepareJWT: no key has been used so far
//	                                      An X.509-SVID that the caller holds is left out from here on: see fingerprint
//	7  is it on record?                   Audit.Record: if that fails, nothing is signed
//	8  sign                               Issue
//
// No step writes to the replicated state, so a member without a quorum takes the same path. Decisions rest on this
// member's own state, whose revision is in the response.

const (
	// batchWidth is how many requests of a batch are worked on at a time: a token may wait for an API server.
	batchWidth = 8
	// answerShare is how much of a caller's time its batch may take, in percent.
	answerShare = 75
)

// IssueX509 signs X.509-SVIDs, each request on its own: one that fails does not fail the others.
func (s *Service) IssueX509(ctx context.Context,
	req *workloadv1.IssueX509Request) (*workloadv1.IssueX509Response, error) {
	who := rpc.CallOf(ctx)
	if err := s.accept(ctx, who, len(req.Requests), checkBatch(len(req.Requests), who)); err != nil {
		return nil, err
	}
	if who.Kind == rpc.Agent { // guests have limits of their own, and must not be able to fill this line
		end, err := s.awaitTurn(ctx, who, len(req.Requests))
		if err != nil {
			return nil, err
		}
		defer end()
	}
	resp := &workloadv1.IssueX509Response{Revision: s.cfg.State.Revision()}
	resp.BundleSequence = s.cfg.State.Bundle().Sequence
	// The chain is sent once for the batch. A batch during which the issuer was renewed is done again.
	for range 2 {
		results, chain, mixed := s.issueBatch(ctx, who, req.Requests)
		if mixed {
			continue
		}
		resp.Results, resp.IssuerChain = results, chain
		resp.Federated = s.cfg.Federated(who, results)
		if who.Kind == rpc.Guest {
			if e := results[0].Error; e != nil { // a guest sends one request and expects its error as the status
				return nil, rpc.Reported(api.ToStatus(api.ErrorFromWire(e)))
			}
			resp.Bundle = api.BundleToWire(s.cfg.State.Bundle())
		}
		return resp, nil
	}
	return nil, errRenewed
}

// accept runs steps 1 and 3 for n requests. malformed is the result of checking their form.
func (s *Service) accept(ctx context.Context, who rpc.Call, n int, malformed error) error {
	step := trace.Step(ctx, "member.ready")
	err := s.cfg.Ready()
	step.End(err)
	if err != nil {
		return err
	}
	step = trace.Step(ctx, "member.bounds")
	if err = malformed; err == nil {
		err = s.cfg.RPC.CountSVIDs(who, n)
	}
	step.End(err)
	return err
}

// entitle runs step 5.
func (s *Service) entitle(ctx context.Context, sel []identity.Selector,
	now time.Time) (grants []grant, unusable, err error) {
	step := trace.Step(ctx, "member.entitle")
	grants, unusable, err = s.Entitled(sel, now)
	if step != nil && err == nil {
		ids, _ := idsOf(grants)
		step.Set("countersign.ids", strings.Join(ids, " "))
	}
	step.End(err)
	return grants, unusable, err
}

// record runs step 7. more counts the SVIDs beyond the one per request that is already counted.
func (s *Service) record(ctx context.Context, who rpc.Call, more int, events []audit.Event) error {
	step := trace.Step(ctx, "member.record")
	step.SetInt("countersign.records", len(events))
	err := s.cfg.RPC.CountSVIDs(who, more)
	if err == nil && s.cfg.State.Revocations() != nil { // nil: none exists that could cover the caller
		err = s.cfg.RPC.CheckNotRevoked(ctx)
	}
	if err == nil {
		err = s.cfg.Audit.Record(ctx, events...)
	}
	step.End(err)
	return err
}

func (s *Service) issueBatch(ctx context.Context, who rpc.Call,
	reqs []*workloadv1.X509Request) (results []*workloadv1.X509Result, chain [][]byte, mixed bool) {
	recordCtx := ctx // the batch's time limit applies to verifying evidence, not to recording
	if end, ok := ctx.Deadline(); ok {
		// An unresponsive API server must not make the whole batch time out.
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)*answerShare/100)
		defer cancel()
	}
	walks := make([]*walk, len(reqs))
	tags := new(sharedTags)
	spread(len(reqs), batchWidth, func(i int) {
		ctx, span := trace.Start(ctx, "member.issue")
		span.SetInt("countersign.batch.index", i)
		walks[i] = s.prepareX509(ctx, who, reqs[i], tags, span)
	})
	s.recordBatch(recordCtx, who, walks)
	spread(len(walks), min(batchWidth, runtime.GOMAXPROCS(0)), func(i int) { // signing waits for nothing
		w := walks[i]
		s.signX509(trace.With(recordCtx, w.span), w)
		w.span.End(nil)
	})
	results = make([]*workloadv1.X509Result, len(reqs))
	for i, w := range walks {
		results[i] = w.res
		switch c := w.chain; {
		case c == nil:
		case chain == nil:
			chain = c
		default:
			mixed = mixed || !slices.EqualFunc(chain, c, slices.Equal[[]byte])
		}
	}
	if mixed {
		for _, w := range walks {
			if w.res.Error == nil {
				w.withdraw(s, errRenewed)
			}
		}
	}
	return results, chain, mixed
}

var errRenewed = fmt.Errorf("%w: this member's issuing certificate is being renewed. Try again",
	identity.ErrUnavailable)

// walk is one request of a batch in progress: one workload, one public key, and all its identities or none.
type walk struct {
	res      *workloadv1.X509Result
	caller   rpc.Caller
	held     []uint64 // the fingerprints of the SVIDs that the caller would keep
	grants   []grant
	prints   []uint64           // the fingerprint of each grant
	prepared []*ca.PreparedX509 // for each grant; nil if the caller keeps its SVID
	events   []audit.Event      // one for each SVID that is about to be signed
	workload []string
	chain    [][]byte // above the leaves
	tags     *sharedTags
	span     *trace.Span
}

// failWalk ends a request with an error and no SVID.
func (s *Service) failWalk(ctx context.Context, w *walk, err error) {
	refusal := s.cfg.RPC.Report(w.caller, workloadv1.Workload_IssueX509_FullMethodName, err)
	w.res = &workloadv1.X509Result{Selectors: w.res.Selectors, Error: api.ErrorToWire(refusal)}
	w.prepared = nil
	rpc.EndSpan(w.span, err)
	var subjects []string
	for _, g := range w.grants {
		subjects = append(subjects, g.ID.String())
	}
	s.cfg.RPC.RecordRefusal(ctx, audit.IssueX509, err, subjects, w.workload)
}

// withdraw records, by serial number, that SVIDs already recorded as issued were not handed out.
func (w *walk) withdraw(s *Service, err error) {
	for _, e := range w.events {
		s.cfg.RPC.RecordFailure(e, err)
	}
}

// prepareX509 runs steps 4 to 6.
func (s *Service) prepareX509(ctx context.Context, who rpc.Call, req *workloadv1.X509Request,
	tags *sharedTags, span *trace.Span) *walk {
	w := &walk{res: &workloadv1.X509Result{}, caller: who.Caller, held: req.GetHeld(), tags: tags, span: span}
	var step *trace.Span
	fail := func(err error) *walk {
		step.End(err)
		s.failWalk(ctx, w, err)
		return w
	}
	if len(w.held) > rpc.MaxIdentities {
		return fail(fmt.Errorf("%w: the agent's request lists too many existing SVIDs for one workload (%d, the "+
			"limit is %d). This is probably a bug in the agent",
			identity.ErrInvalid, len(w.held), rpc.MaxIdentities))
	}
	key, err := ca.ParseLargePublicKey(req.GetPublicKey())
	if err != nil {
		return fail(err)
	}
	sel, until, err := s.ProveUntil(ctx, who, req.GetEvidence())
	if err != nil {
		return fail(err)
	}
	w.res.Selectors, w.workload = api.SelectorsToWire(selectorsForCaller(sel)), WorkloadOf(sel)
	now := s.cfg.Now()
	grants, unusable, err := s.entitle(ctx, sel, now)
	if err != nil {
		return fail(err)
	}
	w.grants = grants
	step = trace.Step(ctx, "member.prepare")
	defer step.End(nil)
	grants, outside := s.certifiable(grants)
	if len(grants) == 0 {
		return fail(outside)
	}
	if unusable = errors.Join(unusable, outside); unusable != nil {
		s.cfg.Log.Warn("an entry that matches a workload cannot be used for it", "error", unusable, "selectors", sel)
	}
	w.grants = grants
	if err := s.prepareGrants(ctx, who, w, key, sel, now, func(e *identity.Entry) time.Duration {
		return clampTTL(e.X509TTL, s.cfg.X509TTL, e, until, now)
	}); err != nil {
		return fail(err)
	}
	return w
}

// prepareGrants runs step 6 for the walk's grants, and drafts their audit records.
func (s *Service) prepareGrants(ctx context.Context, who rpc.Call, w *walk, key crypto.PublicKey,
	sel []identity.Selector, now time.Time, ttlOf func(*identity.Entry) time.Duration) error {
	grants := w.grants
	rev := s.cfg.State.Revision()
	w.prints, w.prepared = make([]uint64, len(grants)), make([]*ca.PreparedX509, len(grants))
	w.events = make([]audit.Event, 0, max(1, len(grants)-len(w.held)))
	for i, g := range grants {
		iss := g.issuance()
		iss.PublicKey, iss.TTL = key, ttlOf(g.entry)
		s.setOrigin(&iss, s.originOf(who, g.entry, sel), w.tags)
		if w.prints[i] = fingerprint(g.entry, &iss, w.workload); slices.Contains(w.held, w.prints[i]) {
			continue
		}
		p, err := s.cfg.CA.PrepareX509(iss)
		if err != nil {
			return fmt.Errorf("preparing the SVID of entry %s: %w", g.entry.ID, err)
		}
		e := s.cfg.RPC.Event(ctx, audit.IssueX509, audit.OK)
		e.Subjects, e.Workload, e.Entry, e.EntryRevision, e.Revision =
			[]string{g.ID.String()}, w.workload, g.entry.ID, g.entry.Revision, rev
		e.Serial, e.NotAfter = p.Serial(), p.NotAfter()
		e.Details = append(e.Details, rpc.SubjectDetails(iss.CommonName, iss.IPAddresses)...)
		e.Details = append(e.Details, audit.OfPublicKey(p.PublicKey()))
		w.prepared[i], w.events = p, append(w.events, e)
		if who.Kind == rpc.Agent { // the agent reports the SVID once it has it
			s.cfg.Ledger.RecordSent(p.Authority(), now)
		} else if err := s.cfg.Ledger.RecordIssued(p.Authority(), p.NotAfter(), now); err != nil {
			return err
		}
	}
	return nil
}

// recordBatch records all prepared SVIDs in one write. If that fails, none is signed.
func (s *Service) recordBatch(ctx context.Context, who rpc.Call, walks []*walk) {
	events := make([]audit.Event, 0, len(walks))
	more := 0
	for _, w := range walks {
		if w.res.Error == nil {
			events = append(events, w.events...)
			more += max(0, len(w.events)-1)
		}
	}
	err := s.record(ctx, who, more, events)
	if err == nil {
		return
	}
	for _, w := range walks {
		if w.res.Error == nil {
			w.events = nil
			s.failWalk(ctx, w, err)
		}
	}
}

// signX509 signs what was recorded.
func (s *Service) signX509(ctx context.Context, w *walk) {
	if w.res.Error != nil {
		return
	}
	step := trace.Step(ctx, "member.sign")
	defer step.End(nil)
	fail := func(err error) {
		step.End(err)
		w.withdraw(s, err)
		w.chain = nil
		s.failWalk(ctx, w, err)
	}
	svids := make([]*workloadv1.X509SVID, len(w.grants))
	for i, g := range w.grants {
		svids[i] = &workloadv1.X509SVID{
			EntryId: g.entry.ID, EntryRevision: g.entry.Revision, SpiffeId: g.ID.String(), Hint: g.entry.Hint,
			FederatesWith: g.entry.FederatesWith, Fingerprint: w.prints[i], Kept: w.prepared[i] == nil,
		}
		if svids[i].Kept {
			continue
		}
		svid, err := w.prepared[i].Issue()
		if err != nil {
			fail(fmt.Errorf("issuing %s: %w", g.ID, err))
			return
		}
		if w.chain == nil {
			w.chain = svid.Chain[1:]
		} else if !slices.EqualFunc(w.chain, svid.Chain[1:], slices.Equal[[]byte]) {
			fail(errRenewed)
			return
		}
		digest := entrydigest.Of(g.entry)
		svids[i].Leaf, svids[i].EntryDigest = svid.Chain[0], digest[:]
		svids[i].NotBefore, svids[i].NotAfter = timestamppb.New(svid.NotBefore), timestamppb.New(svid.NotAfter)
	}
	w.res.Svids = svids
}

func checkBatch(n int, who rpc.Call) error {
	switch {
	case n == 0:
		return fmt.Errorf("%w: the batch has no requests", identity.ErrInvalid)
	case n > identity.MaxBatch:
		return fmt.Errorf("%w: too many requests in one call (%d, the limit is %d)",
			identity.ErrInvalid, n, identity.MaxBatch)
	case n > 1 && who.Kind == rpc.Guest:
		return fmt.Errorf("%w: the call has %d requests, but a caller without a client certificate may send only one",
			identity.ErrInvalid, n)
	}
	return nil
}

// WorkloadOf returns the selectors that identify the pod, process or job in an audit record.
func WorkloadOf(sel []identity.Selector) []string {
	var out []string
	for _, x := range sel {
		switch x.Name() {
		case "k8s:cluster", "k8s:ns", "k8s:sa", "k8s:pod-name", "k8s:pod-uid", "unix:uid", "unix:path",
			"unix:sha256", "systemd:unit", identity.SelectorDockerImage, identity.SelectorContainerName:
			if out == nil {
				out = make([]string, 0, 8)
			}
			out = append(out, string(x))
		case identity.SelectorProvider, identity.SelectorClaim:
			if audited(x) {
				out = append(out, string(x))
			}
		}
	}
	return out
}
