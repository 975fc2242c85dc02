package proxy

import (
	"time"

	"golang.org/x/net/http2"
	"golang.org/x/time/rate"
)

// A stream that is reset at once makes the program work for nothing, and escapes its limit on concurrent streams
// (CVE-2023-44487). Ordinary clients do the same for deadlines and hedging. So a client beyond its budget only has its
// new streams refused for a while, and its open streams go on.
const (
	earlyReset                  = time.Second // from the request
	resetBurst, resetsPerSecond = 10_000, 2_000
	// A connection without an open stream is cut after this many such refusals with no response between them.
	maxRefusals = 20_000
)

// resetBudget is guarded by the relay's mu.
type resetBudget struct {
	limiter     *rate.Limiter
	refuseUntil time.Time // zero while new streams may open
	refusals    int       // since the program's last response
}

func (b *resetBudget) spend(now time.Time) {
	if debt := b.limiter.ReserveN(now, 1).DelayFrom(now); debt > 0 {
		b.refuseUntil = now.Add(debt)
	}
}

// refuses reports whether a new stream must be refused, and counts that.
func (b *resetBudget) refuses(now func() time.Time) bool {
	if b.refuseUntil.IsZero() {
		return false
	}
	if !now().Before(b.refuseUntil) {
		b.refuseUntil = time.Time{}
		return false
	}
	b.refusals++
	return true
}

// countReset needs h.mu. It also counts the resets that a client can provoke from the program with an invalid frame.
func (h *http2Relay) countReset(by *http2Side, s *http2Stream, code http2.ErrCode) {
	provoked := code == http2.ErrCodeProtocol || code == http2.ErrCodeFlowControl || code == http2.ErrCodeStreamClosed
	// Only the reader of the client sets started, so the program's reader must not look at it.
	if !s.answered && (provoked || by == h.client && time.Since(s.started) < earlyReset) {
		h.resets.spend(h.conn.p.cfg.Now())
	}
}
