// Package trace records spans in OpenTelemetry's data model, and carries them between processes as W3C traceparent.
// It exports nothing: cmd/internal/otlp reads Tracer.Ended.
//
// A nil *Tracer and a nil *Span are valid, do nothing and allocate nothing, so callers need no conditions. No function
// waits for the collector.
//
// OpenTelemetry's SDK is not used because the agent's binary is also every pod's proxy, which pays for what is linked.
package trace

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
)

const (
	// QueueLength is how many ended spans wait for the exporter. Further ones are dropped.
	QueueLength = 4096
	// PerSecond limits the traces that a process begins, and separately those that it follows, so that strangers cannot
	// crowd out the agents.
	PerSecond = 100
)

// Tracer decides which calls are traced, and queues their spans.
type Tracer struct {
	ratio         float64
	own, followed *rate.Limiter
	ended         chan *Record
	dropped       atomic.Uint64
}

// New returns a Tracer that samples the given share of calls, from 0 to 1.
func New(ratio float64) *Tracer {
	return &Tracer{
		ratio: ratio, ended: make(chan *Record, QueueLength),
		own: rate.NewLimiter(PerSecond, PerSecond), followed: rate.NewLimiter(PerSecond, PerSecond),
	}
}

// Ended delivers the spans that have ended.
func (t *Tracer) Ended() <-chan *Record { return t.ended }

// Drop counts spans that did not reach the collector.
func (t *Tracer) Drop(n int) { t.dropped.Add(uint64(n)) }

// Dropped returns how many spans were lost to a full queue or a failed export.
func (t *Tracer) Dropped() uint64 {
	if t == nil {
		return 0
	}
	return t.dropped.Load()
}

// Sample begins this process's first span of a call, if the ratio and the limit allow it. The parent may be zero. It
// only places the span in a trace, and has no say in whether there is one.
func (t *Tracer) Sample(ctx context.Context, name string, kind Kind, parent ID) (context.Context, *Span) {
	if t == nil || rand.Float64() >= t.ratio || !t.own.Allow() {
		return ctx, nil
	}
	return t.begin(ctx, name, kind, parent)
}

// Follow is like Sample for an authenticated caller, whose decision to trace replaces the ratio.
func (t *Tracer) Follow(ctx context.Context, name string, parent ID) (context.Context, *Span) {
	if t == nil || !t.followed.Allow() {
		return ctx, nil
	}
	return t.begin(ctx, name, Server, parent)
}

func (t *Tracer) begin(ctx context.Context, name string, kind Kind, parent ID) (context.Context, *Span) {
	s := &Span{tracer: t, r: Record{Name: name, Kind: kind, ID: parent, Parent: parent.Span, Start: time.Now()}}
	if parent == (ID{}) {
		binary.BigEndian.PutUint64(s.r.ID.Trace[:8], nonZero())
		binary.BigEndian.PutUint64(s.r.ID.Trace[8:], nonZero())
	}
	binary.BigEndian.PutUint64(s.r.ID.Span[:], nonZero())
	return With(ctx, s), s
}

func nonZero() uint64 { return max(1, rand.Uint64()) }

type spanKey struct{}

// With returns a context in which new spans are children of s.
func With(ctx context.Context, s *Span) context.Context {
	if s == nil {
		return ctx
	}
	return context.WithValue(ctx, spanKey{}, s)
}

// Of returns the context's span, or nil.
func Of(ctx context.Context) *Span {
	s, _ := ctx.Value(spanKey{}).(*Span)
	return s
}

// Start begins a child of the context's span. A span that has ended gets no children, because a stream's context
// outlives its span by days.
func Start(ctx context.Context, name string) (context.Context, *Span) {
	return start(ctx, name, Internal)
}

// StartCall is like Start for a request to another process.
func StartCall(ctx context.Context, name string) (context.Context, *Span) {
	return start(ctx, name, Client)
}

// Step is like Start for a span without children.
func Step(ctx context.Context, name string) *Span {
	_, s := start(ctx, name, Internal)
	return s
}

func start(ctx context.Context, name string, kind Kind) (context.Context, *Span) {
	parent := Of(ctx)
	if parent == nil {
		return ctx, nil
	}
	parent.mu.Lock()
	ended, request := parent.ended, parent.r.Request
	parent.mu.Unlock()
	if ended {
		return ctx, nil
	}
	ctx, s := parent.tracer.begin(ctx, name, kind, parent.r.ID)
	s.parent, s.r.Request = parent, request
	return ctx, s
}
