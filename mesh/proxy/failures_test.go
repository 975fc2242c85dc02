package proxy

import (
	"net"
	"testing"

	"countersign.io/countersign/identity"
)

func (r *running) awaitFailure(peer, own, reason string) {
	r.t.Helper()
	r.awaitFlow(func(f identity.Flow) bool {
		return f.Kind == identity.TrafficFailed && f.From == peer && f.To == own && f.Reason == reason
	})
}

// attempt makes a call that the proxy may reset before the dial has returned.
func (r *running) attempt() {
	if c, err := net.Dial("tcp", r.address); err == nil {
		keep(r.t, c)
	}
}

func TestDeadProgramIsReported(t *testing.T) {
	w := newWorld(t)
	w.through(w.dialTLS(w.as(web)))
	w.awaitFlow(func(f identity.Flow) bool { return f.Kind == identity.TrafficConnection && f.Reason == "" })
	if len(w.taken) != 1 {
		t.Errorf("the counts of a call that works are %+v, want only its connection", w.taken)
	}

	w.program.Close()
	w.dialTLS(w.as(web))
	w.awaitFailure(web, db, identity.FailedProgram)
	w.awaitFlow(func(f identity.Flow) bool {
		return f.Kind == identity.TrafficConnection && !f.Denied && f.Reason == identity.FailedProgram
	})
}

func TestCallerReportsWhatOnlyItSees(t *testing.T) {
	w := newWorld(t)
	const typo = db + "x"
	wrongID := w.caller(typo)
	wrongID.attempt()
	wrongID.awaitFailure(typo, web, identity.FailedOtherID+db)

	closed := listen(t)
	closed.Close()
	wrongAddress := w.callerOf(closed.Addr().String(), db, Limits{})
	wrongAddress.attempt()
	wrongAddress.awaitFailure(db, web, identity.FailedUnreachable)

	correct := w.caller(db)
	w.through(correct.dial())
	if got := correct.TakeTraffic(); len(got) > 0 {
		t.Errorf("the caller of a call that works reports %+v, want nothing", got)
	}
}
