package trace

import (
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/internal/text/prose"
)

// These limits bound a span, and with QueueLength the memory that a dead collector costs.
const (
	maxAttrs  = 6
	maxLinks  = 50 // a whole batch
	maxValue  = 256
	maxReason = 512
)

// Kind is a span's role in a call. The values are those of OTLP.
type Kind uint8

// The kinds of spans.
const (
	Internal Kind = iota + 1
	Server
	Client
)

// Attr is an attribute of a span: a number if IsInt is set, and otherwise a text.
type Attr struct {
	Key, Text string
	Int       int64
	IsInt     bool
}

// Record is a span that has ended. It no longer changes, and its texts are valid UTF-8.
type Record struct {
	ID         ID
	Parent     [8]byte // zero: none
	Name       string
	Kind       Kind
	Start, End time.Time
	Request    string // the member's request ID, as in its log and audit records; empty: not known
	Attrs      []Attr
	Links      []ID
	Failed     bool
	Reason     string
}

// Span is one step in progress. Its methods are safe for concurrent use, and do nothing after End.
type Span struct {
	tracer *Tracer
	parent *Span // in this process; nil: none

	mu    sync.Mutex
	r     Record // r.ID never changes, and is read without mu
	ended bool
}

// lock reports whether the span may still change. If so, the caller must unlock it.
func (s *Span) lock() bool {
	if s == nil {
		return false
	}
	s.mu.Lock()
	if s.ended {
		s.mu.Unlock()
		return false
	}
	return true
}

// Set adds an attribute. The value must not be a token, a key or a secret.
func (s *Span) Set(key, value string) {
	if s != nil {
		s.add(Attr{Key: key, Text: clip(value, maxValue)})
	}
}

// SetInt adds a numeric attribute.
func (s *Span) SetInt(key string, n int) { s.add(Attr{Key: key, Int: int64(n), IsInt: true}) }

func (s *Span) add(a Attr) {
	if !s.lock() {
		return
	}
	defer s.mu.Unlock()
	if len(s.r.Attrs) < maxAttrs {
		s.r.Attrs = append(s.r.Attrs, a)
	}
}

// SetRequest gives the request ID to the span, to its open ancestors in this process, and to its future children.
func (s *Span) SetRequest(id string) {
	for ; s != nil; s = s.parent {
		if s.lock() {
			s.r.Request = clip(id, maxValue)
			s.mu.Unlock()
		}
	}
}

// Link points to a span of another trace that did work for this one, or for which this one works.
func (s *Span) Link(to *Span) {
	if to == nil || !s.lock() {
		return
	}
	defer s.mu.Unlock()
	if len(s.r.Links) < maxLinks {
		s.r.Links = append(s.r.Links, to.r.ID)
	}
}

// ServedBy links s to the span that did its work in another trace, and takes over that span's request ID.
func (s *Span) ServedBy(shared *Span) {
	if s == nil || shared == nil {
		return
	}
	shared.mu.Lock()
	request := shared.r.Request
	shared.mu.Unlock()
	s.Link(shared)
	s.SetRequest(request)
}

// End ends the span and queues it, or drops it if the queue is full. An error's text becomes the span's reason.
func (s *Span) End(err error) {
	if !s.lock() {
		return
	}
	defer s.mu.Unlock()
	s.ended, s.r.End = true, time.Now()
	if err != nil {
		s.r.Failed, s.r.Reason = true, clip(redact.String(err.Error()), maxReason)
	}
	r := s.r // a copy, so that the queue does not hold the span's ancestors
	select {
	case s.tracer.ended <- &r:
	default:
		s.tracer.Drop(1)
	}
}

// clip returns a short copy that does not keep the original alive. It drops invalid UTF-8, for which a collector would
// refuse the whole export.
func clip(s string, limit int) string {
	return strings.Clone(prose.Prefix(s, limit))
}
