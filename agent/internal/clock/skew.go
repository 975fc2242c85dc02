package clock

import (
	"crypto/x509"
	"fmt"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
)

// This file handles clock skew between the node and the members. A few seconds must do no harm. More must be reported,
// and must lose no state.

// minReportedSkew is the least skew that is reported. Certificates have a resolution of one second.
const minReportedSkew = 5 * time.Second

// Hint says what a certificate's time tells about this node's clock; empty: nothing.
func Hint(c *x509.Certificate, now time.Time) string {
	switch {
	case InFuture(c.NotBefore, now):
		return fmt.Sprintf(" (this node's clock is at least %v behind the issuer's)",
			c.NotBefore.Sub(now).Round(time.Second))
	case !now.Before(c.NotAfter):
		return fmt.Sprintf(" (the certificate expired %v ago by this node's clock, so check that the clock is correct)",
			now.Sub(c.NotAfter).Round(time.Second))
	}
	return ""
}

// Skew is how far the clock of the member that answered last is ahead of this node's.
type Skew struct{ offset atomic.Int64 }

// Observe estimates the skew from an SVID that a member signed between asked and now, backdated by identity.Backdate.
// Skew within that interval cannot be distinguished from latency.
func (m *Skew) Observe(notBefore, asked, now time.Time) {
	signed, off := notBefore.Add(identity.Backdate+time.Second/2), time.Duration(0) // it was cut to the second
	switch {
	case signed.After(now):
		off = signed.Sub(now)
	case signed.Before(asked):
		off = signed.Sub(asked)
	}
	m.offset.Store(int64(off))
}

// ObserveSVIDs is like Observe for a response that has just arrived.
func (m *Skew) ObserveSVIDs(svids []identity.X509SVID, asked time.Time) {
	if len(svids) > 0 {
		m.Observe(svids[0].NotBefore, asked, Now())
	}
}

// Stepped takes a step of this node's clock into account.
func (m *Skew) Stepped(by time.Duration) { m.offset.Add(-int64(by)) }

// Note describes the skew for operators. It is empty if the skew is small.
func (m *Skew) Note() string {
	off := time.Duration(m.offset.Load())
	if off.Abs() < minReportedSkew {
		return ""
	}
	how := "behind"
	if off < 0 {
		how = "ahead of"
	}
	return fmt.Sprintf("this node's clock is about %v %s the member's clock. With a difference of more than %v, "+
		"certificates are rejected as expired or not yet valid. Run NTP on both machines",
		off.Abs().Round(time.Second), how, maxSkew)
}
