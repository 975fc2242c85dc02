package impact

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks/recentuse"
	"countersign.io/countersign/store/overlap"
)

const (
	// recallTime is how long an answer waits for a member that has restarted to read its audit log back.
	recallTime = time.Second
	// maxAnswerBytes bounds one member's answer. It has room for about 100,000 calls.
	maxAnswerBytes = 16 << 20
)

// OwnUses answers for this member. The asking member applies the scopes of its caller.
func (s *Service) OwnUses(req *memberv1.OwnUsesRequest, stream grpc.ServerStreamingServer[usesPart]) error {
	ctx := stream.Context()
	out := &answer{Batch: peers.NewBatch(stream.Send, messageBytes)}
	if len(req.Workloads) > 0 {
		s.addWorkloads(ctx, out, req.Workloads)
	}
	if len(req.Calls)+len(req.Secrets) > 0 {
		out.Part.Gaps = append(out.Part.Gaps, s.recall(ctx)...)
	}
	if len(req.Calls) > 0 {
		s.addCalls(ctx, out, newSelection(req.Calls))
	}
	if len(req.Secrets) > 0 {
		s.addSecrets(ctx, out, newSelection(req.Secrets))
	}

	if out.err != nil {
		return out.err
	}
	return out.Flush()
}

// recall completes the memory if it can do so quickly, and says why uses may be missing from it.
func (s *Service) recall(ctx context.Context) (gaps []string) {
	ctx, cancel := context.WithTimeout(ctx, recallTime)
	defer cancel()
	if !s.cfg.Worked.Recall(ctx) {
		gaps = append(gaps, "it is still reading its audit log after a restart. Try again in a minute")
	}
	if len(s.cfg.Worked.Crowded()) > 0 {
		gaps = append(gaps, "there are more than it can remember")
	}
	return append(gaps, s.cfg.Worked.LogGaps()...)
}

func (s *Service) addWorkloads(ctx context.Context, out *answer, wanted []*memberv1.SelectorList) {
	var lists [][]identity.Selector
	for _, list := range wanted {
		lists = append(lists, selectorsOf(list))
	}
	slices.SortFunc(lists, slices.Compare) // many entries differ only in labels, which the lists leave out

	for _, sel := range s.cfg.Workloads(slices.CompactFunc(lists, slices.Equal)) {
		workload := &memberv1.SelectorList{Selectors: api.SelectorsToWire(sel)}
		if !out.makeRoom(ctx, workload) {
			return
		}
		out.Part.Workloads = append(out.Part.Workloads, workload)
	}
}

func (s *Service) addCalls(ctx context.Context, out *answer, wanted selection) {
	for _, kind := range []recentuse.Kind{recentuse.Connection, recentuse.Request} {
		for u, success := range s.cfg.Worked.Successes(kind) {
			t, ok := trafficOf(u, success)
			if between := endsOf(&t.Flow); !ok || !wanted.has(between.from, between.to) {
				continue
			}
			call := api.TrafficToWire(&t)
			if !out.makeRoom(ctx, call) {
				return
			}
			out.Part.Calls = append(out.Part.Calls, call)
		}
	}
}

// trafficOf returns a remembered call as a proxy has reported it. It returns false if no intention decides the call,
// as for a plaintext caller.
func trafficOf(u recentuse.Use, s recentuse.Success) (identity.Traffic, bool) {
	f := identity.Flow{Kind: identity.TrafficConnection, From: u.By, To: u.Of, Port: u.Port, Rule: s.Grant}
	switch {
	case !isID(u.Of):
		f.Kind, f.From, f.To, f.Peer = identity.TrafficOutside, "", u.By, u.Of
	case u.Kind == recentuse.Request:
		f.Kind = identity.TrafficRequest
		f.Method, f.Path, _ = strings.Cut(u.Detail, " ")
	}

	between := endsOf(&f)
	decided := isID(between.from) && isID(between.to) && (f.Kind != identity.TrafficOutside || f.Rule != "")
	return identity.Traffic{Flow: f, Count: 1, First: s.Allowed, Last: s.Allowed}, decided
}

func isID(name string) bool {
	return strings.HasPrefix(name, "spiffe://") && !strings.HasSuffix(name, "*")
}

func (s *Service) addSecrets(ctx context.Context, out *answer, wanted selection) {
	// A program reads a secret once and may then hold it for months, so a secret that is held counts as used now.
	uses, now := s.cfg.Worked.Successes(recentuse.Secret), s.cfg.Now()
	for _, held := range s.cfg.HeldSecrets() {
		if held.SpiffeId == "" { // a holder without an identity has no access to lose
			continue
		}
		uses[recentuse.Use{Kind: recentuse.Secret, By: held.SpiffeId, Of: held.Name}] = recentuse.Success{Allowed: now}
	}

	for u, success := range uses {
		if !wanted.has(u.By, u.Of) {
			continue
		}
		use := &secretUse{Name: u.Of, Id: u.By, Capability: string(secret.Read), Last: api.TimeToWire(success.Allowed)}
		if !out.makeRoom(ctx, use) {
			return
		}
		out.Part.Secrets = append(out.Part.Secrets, use)
	}
}

func selectorsOf(list *memberv1.SelectorList) []identity.Selector {
	sel := make([]identity.Selector, len(list.Selectors))
	for i, text := range list.Selectors {
		sel[i] = identity.Selector(text)
	}
	return sel
}

// selection finds out whether a question asks for a use, at a cost that does not depend on the size of the question.
type selection struct{ index *overlap.Index[struct{}] }

func newSelection(all []*names) selection {
	index := overlap.New[struct{}]()
	for _, n := range all {
		index.Put(overlap.Key{A: n.By, B: n.Of}, struct{}{})
	}
	return selection{index}
}

func (s selection) has(by, of string) bool {
	found, complete := s.index.Find(by, of, 1)
	return len(found) > 0 || !complete
}

// answer limits the size of a member's whole answer.
type answer struct {
	*peers.Batch[usesPart]
	total int
	err   error // of the context, if that has cut the answer short
}

// makeRoom reports whether an item may be added to the current part. It sends the part first if that is full.
func (a *answer) makeRoom(ctx context.Context, item proto.Message) bool {
	a.err = ctx.Err()
	if a.err != nil || a.total > maxAnswerBytes {
		return false
	}

	size := proto.Size(item)
	a.total += size
	if a.total > maxAnswerBytes {
		a.Part.Gaps = append(a.Part.Gaps, fmt.Sprintf("they take more than %d MiB. Preview the change in smaller "+
			"parts", maxAnswerBytes>>20))
		return false
	}
	a.MakeRoom(size)
	return true
}
