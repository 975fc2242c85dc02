package clock

import (
	"crypto/x509"
	"fmt"
	"sync/atomic"
	"time"

	"countersign.io/countersign/agent/hostclock"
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
type Skew struct{ last atomic.Pointer[measurement] }

type measurement struct {
	member string
	offset time.Duration
	asked  hostclock.Reading
}

// Observe estimates the skew from an SVID that a member signed between asked and now, backdated by identity.Backdate.
// Skew within that interval cannot be distinguished from latency.
func (m *Skew) Observe(member string, notBefore time.Time, asked hostclock.Reading, now time.Time) {
	signed, off := notBefore.Add(identity.Backdate+(time.Second-1)/2), time.Duration(0) // it was cut to the second
	switch {
	case signed.After(now):
		off = signed.Sub(now)
	case signed.Before(asked.Wall):
		off = signed.Sub(asked.Wall)
	}
	m.last.Store(&measurement{member: member, offset: off, asked: asked})
}

// Note describes the skew for operators. It is empty if the skew is small or unknown. It uses the past tense, because
// the agent learns of a correction of the member's clock only from its next SVID.
//
// The skew is unknown once this node's clock has jumped. A step changes the skew and a suspend does not, and a virtual
// machine that was paused cannot tell the two apart.
func (m *Skew) Note(now hostclock.Reading) string {
	last := m.last.Load()
	if last == nil || last.offset.Abs() < minReportedSkew || now.JumpSince(last.asked).Abs() > MinJump {
		return ""
	}
	how := "behind"
	if last.offset < 0 {
		how = "ahead of"
	}
	return fmt.Sprintf("this node's clock was about %v %s the member's clock when last compared (with %s at %s). "+
		"With a difference of more than %v, new certificates can be rejected as not yet valid. Run NTP on both "+
		"machines",
		last.offset.Abs().Round(time.Second), how, last.member, last.asked.Wall.UTC().Format(time.RFC3339),
		identity.Backdate)
}
