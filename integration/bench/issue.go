package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/integration/bench/gauge"
	"countersign.io/countersign/integration/cluster"
)

const (
	callers  = 8
	audience = "bench"
	batch    = 50
	// freshPods is how many tokens a sample shows for the first time, at most. Those of knownPods come again and again.
	freshPods, knownPods = 30000, 1000
)

// issueLoad is what callers ask a member for. Its methods may be called from any goroutine.
type issueLoad struct {
	tokens []string
	keys   [][]byte
	next   atomic.Int64
}

func newIssueLoad(tokens []string) (*issueLoad, error) {
	l := &issueLoad{tokens: tokens}
	for range 64 {
		_, public, err := cluster.NewKey()
		if err != nil {
			return nil, err
		}
		l.keys = append(l.keys, public)
	}
	return l, nil
}

func (l *issueLoad) evidence() *workloadv1.Evidence {
	i := int(l.next.Add(1)) % len(l.tokens)
	return &workloadv1.Evidence{
		Token: l.tokens[i], Selectors: []string{"unix:gid:1000", "unix:path:/usr/local/bin/web", "unix:uid:1000"},
	}
}

// x509 asks for n SVIDs in one call.
func (l *issueLoad) x509(ctx context.Context, c workloadv1.WorkloadClient, n int) error {
	req := &workloadv1.IssueX509Request{Requests: make([]*workloadv1.X509Request, n)}
	for i := range req.Requests {
		req.Requests[i] = &workloadv1.X509Request{Evidence: l.evidence(), PublicKey: l.keys[i%len(l.keys)]}
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute) // an agent's requests have a deadline, which costs a timer
	defer cancel()
	res, err := c.IssueX509(ctx, req)
	if err != nil {
		return err
	}
	if len(res.Results) != n {
		return fmt.Errorf("%d results for %d requests", len(res.Results), n)
	}
	for _, r := range res.Results {
		if r.Error != nil || len(r.Svids) == 0 {
			return fmt.Errorf("no SVID: %s", r.Error.GetMessage())
		}
	}
	return nil
}

func (l *issueLoad) batch(ctx context.Context, c workloadv1.WorkloadClient) error {
	return l.x509(ctx, c, batch)
}

// errUsedUp ends a caller's part in a sample early.
var errUsedUp = errors.New("no token is left that the member has not seen")

// freshBatch is batch, but shows no token twice.
func (l *issueLoad) freshBatch(ctx context.Context, c workloadv1.WorkloadClient) error {
	if int(l.next.Load())+callers*batch > len(l.tokens) {
		return errUsedUp
	}
	return l.batch(ctx, c)
}

func (l *issueLoad) jwt(ctx context.Context, c workloadv1.WorkloadClient) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	res, err := c.IssueJWT(ctx, &workloadv1.IssueJWTRequest{Evidence: l.evidence(), Audience: []string{audience}})
	if err == nil && len(res.Svids) != 1 {
		err = fmt.Errorf("%d JWT-SVIDs", len(res.Svids))
	}
	return err
}

// work is what perOp found: how many operations were done, the CPU time of each and of a P-256 signature meanwhile in
// microseconds, and operations per second.
type work struct {
	n                     int
	cost, signature, rate float64
}

// perOp lets every connection call f, which does ops operations, for a while.
func perOp[T any](ctx context.Context, pid int, d time.Duration, conns []T, ops int,
	f func(context.Context, T) error) (w work, err error) {
	before, err := gauge.CPU(pid)
	if err != nil {
		return w, err
	}
	m := gauge.Signing()
	start := time.Now()
	var done atomic.Int64
	var first atomic.Pointer[error]
	var wg sync.WaitGroup
	for _, c := range conns {
		wg.Go(func() {
			for time.Since(start) < d && first.Load() == nil {
				if err := f(ctx, c); errors.Is(err, errUsedUp) {
					return
				} else if err != nil {
					first.CompareAndSwap(nil, &err)
					return
				}
				done.Add(int64(ops))
			}
		})
	}
	wg.Wait()
	took := time.Since(start)
	w.signature = m.Signature()
	if p := first.Load(); p != nil {
		return w, *p
	}
	after, err := gauge.CPU(pid)
	if err != nil {
		return w, err
	}
	if w.n = int(done.Load()); w.n == 0 {
		return w, errors.New("nothing was done in time")
	}
	w.cost, w.rate = us(after-before)/float64(w.n), float64(w.n)/took.Seconds()
	return w, nil
}

// ratio is the cost in signatures.
func (w work) ratio() float64 {
	if w.signature == 0 {
		return 0
	}
	return w.cost / w.signature
}

// issueRig is one member, its callers, and the tokens that it knows.
type issueRig struct {
	*stage
	pid   int
	conns []workloadv1.WorkloadClient
	known *issueLoad
}

// issuance measures what an SVID costs the leader.
func (b *bench) issuance(ctx context.Context, s *stage) error {
	leader, err := s.leader(ctx)
	if err != nil {
		return err
	}
	tokens, err := s.pods(knownPods)
	if err != nil {
		return err
	}
	r := &issueRig{stage: s, pid: s.c.Members[leader].PID()}
	if r.known, err = newIssueLoad(tokens); err != nil {
		return err
	}
	var stop func()
	if r.conns, stop, err = s.callers(ctx, leader, callers); err != nil {
		return err
	}
	defer stop()
	single := func(ctx context.Context, c workloadv1.WorkloadClient) error { return r.known.x509(ctx, c, 1) }
	var peak gauge.Memory
	for _, row := range []issueRow{
		{"x509-batch", "MemberX509Batch50", batch, 2.4, 1.7, r.known.batch},
		{"x509-single", "MemberX509Single", 1, 5.8, 3.5, single},
		{"jwt", "MemberJWT", 1, 5.4, 2.7, r.known.jwt},
	} {
		if !b.only.MatchString(row.key) && !b.only.MatchString("member-peak") {
			continue
		}
		m, err := gauge.PeakDuring(r.pid, func() error { return r.perSVID(ctx, row) })
		if err != nil {
			return fmt.Errorf("%s: %w", row.key, err)
		}
		peak = peak.Max(m)
	}
	b.result("member-peak").add(check{got: peak.RSS, bar: 128, moonshot: 64}, "%v", peak)
	if b.only.MatchString(allocationsKey) {
		if err := r.allocations(ctx, s.c.Members[leader]); err != nil {
			return fmt.Errorf("%s: %w", allocationsKey, err)
		}
	}
	if b.only.MatchString("new-token") {
		return r.newToken(ctx)
	}
	return nil
}

// issueRow is one way to ask for SVIDs: f asks for ops of them. Its bar and moonshot are in signatures.
type issueRow struct {
	key, name string
	ops       int
	bar, moon float64
	f         func(context.Context, workloadv1.WorkloadClient) error
}

const issueSample = 1500 * time.Millisecond

// introduce shows the member each of the known tokens.
func (r *issueRig) introduce(ctx context.Context) error {
	for i := range knownPods / batch {
		if err := r.known.batch(ctx, r.conns[i%callers]); err != nil {
			return err
		}
	}
	return nil
}

// perSVID measures a row with tokens that the member knows, as at a renewal.
func (r *issueRig) perSVID(ctx context.Context, row issueRow) error {
	if err := r.introduce(ctx); err != nil {
		return err
	}
	cost, got, rate, err := issueCosts(ctx, r.bench, row.name, r.pid, r.conns, row.ops, row.f)
	if err != nil {
		return err
	}
	res := r.result(row.key)
	res.add(check{got: got.p50, best: got.min, bar: row.bar, moonshot: row.moon}, "%.1f sig (%.0f us)", got.p50, cost)
	res.note("%.1f to %.1f P-256 signatures on the same cores at the same time, with a pod's token that the member "+
		"has seen before; %.0f a second from one member", got.min, got.max, rate)
	return nil
}

const allocationsKey, allocationsBar = "x509-allocations", 245

// allocations counts the member's heap allocations per SVID. Unlike CPU time, that hardly depends on the machine or its
// load. The number of SVIDs is fixed, and large enough to hide the member's other work.
func (r *issueRig) allocations(ctx context.Context, m *cluster.Member) error {
	const rounds = 5
	if err := r.introduce(ctx); err != nil {
		return err
	}
	countBefore, bytesBefore, err := allocatedBy(ctx, m)
	if err != nil {
		return err
	}
	for range rounds {
		if err := r.introduce(ctx); err != nil {
			return err
		}
	}
	count, bytes, err := allocatedBy(ctx, m)
	if err != nil {
		return err
	}
	const svids = rounds * knownPods
	count, bytes = (count-countBefore)/svids, (bytes-bytesBefore)/svids
	r.sample("MemberX509Allocations", svids, count, "allocs/op", bytes, "B/op")
	r.result(allocationsKey).add(check{got: count, bar: allocationsBar}, "%.0f (%.0f KiB)", count, bytes/(1<<10))
	return nil
}

// allocatedBy returns the member's heap allocations since its start.
func allocatedBy(ctx context.Context, m *cluster.Member) (count, bytes float64, err error) {
	page, err := metricsOf(ctx, m)
	if err != nil {
		return 0, 0, err
	}
	count, countErr := seriesOf(m, page, "go_memstats_mallocs_total")
	bytes, bytesErr := seriesOf(m, page, "go_memstats_alloc_bytes_total")
	return count, bytes, errors.Join(countErr, bytesErr)
}

// issueCosts samples what a server, ours or SPIRE's, spends on one SVID: in microseconds and in signatures. It also
// returns SVIDs per second.
func issueCosts[T any](ctx context.Context, b *bench, name string, pid int, conns []T, ops int,
	f func(context.Context, T) error) (cost float64, sigs spread, rate float64, err error) {
	var costs, ratios, rates []float64
	for i := range b.n(6, 3) {
		w, err := perOp(ctx, pid, issueSample, conns, ops, f)
		if err == nil && w.signature == 0 {
			err = errNoMeter
		}
		if err != nil {
			return 0, spread{}, 0, err
		}
		if i == 0 { // connections, caches and the heap's size settle
			continue
		}
		b.sample(name, w.n, w.cost, "cpu-us/op", w.ratio(), "signatures/op", w.rate, "op/s")
		costs, ratios, rates = append(costs, w.cost), append(ratios, w.ratio()), append(rates, w.rate)
	}
	return spreadOf(costs).p50, spreadOf(ratios), spreadOf(rates).p50, nil
}

var errNoMeter = errors.New("the CPU time of a signature or a verification could not be read")

// newToken measures what a token adds that the member has not seen. Batches with known and with new tokens take turns,
// so that the machine's drift meets both. Each is held against a verification that is measured meanwhile.
func (r *issueRig) newToken(ctx context.Context) error {
	var verifications, signatures []float64
	for range r.n(5, 3) {
		tokens, err := r.pods(freshPods)
		if err = errors.Join(err, r.introduce(ctx)); err != nil { // the new tokens push out what was parsed
			return err
		}
		fresh := &issueLoad{tokens: tokens, keys: r.known.keys}
		var w [2]work
		var verification [2]float64
		for i, ask := range []func(context.Context, workloadv1.WorkloadClient) error{r.known.batch, fresh.freshBatch} {
			m := gauge.Verifying()
			w[i], err = perOp(ctx, r.pid, issueSample, r.conns, batch, ask)
			if verification[i] = m.Signature(); err != nil {
				return err
			}
			if verification[i] == 0 || w[i].signature == 0 {
				return errNoMeter
			}
		}
		more, sigs := w[1].cost/verification[1]-w[0].cost/verification[0], w[1].ratio()-w[0].ratio()
		r.sample("MemberNewToken", w[1].n, more, "verifications/op", sigs, "signatures/op")
		verifications, signatures = append(verifications, more), append(signatures, sigs)
	}
	got, res := spreadOf(verifications), r.result("new-token")
	res.add(check{got: got.p50, best: got.min, bar: 2, moonshot: 1.5}, "%.2f verifications (%.1f sig)", got.p50,
		spreadOf(signatures).p50)
	res.note("%.2f to %.2f; the tokens are signed with ES256, and come in batches of %d", got.min, got.max, batch)
	return nil
}
