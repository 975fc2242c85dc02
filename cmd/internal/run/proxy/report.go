package proxy

import (
	"context"
	"errors"
	"net"
	"syscall"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/cmd/internal/run/reporter"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/mesh/proxy/feed"
)

// reportFaults tells the agent until ctx ends why the proxy cannot work. It leaves out a missing identity, which the
// members see themselves.
func (s *Service) reportFaults(ctx context.Context) {
	s.client.Await(ctx, func(st *feed.State) bool {
		var f reporter.Failure
		switch s.fault().Reason {
		case feed.FaultOtherID:
			f = reporter.Failure{Cause: selfreport.OtherIdentity, Name: st.ID.String()}
		case feed.FaultOldAgent, feed.FaultNoRules, feed.FaultNoRoom, feed.FaultOlderRules, feed.FaultBadRules:
			f = reporter.Failure{Cause: selfreport.Intentions, ID: st.ID.String()}
		}
		s.reports.Set("proxy", f)
		return false
	})
}

// reportAttempt is proxy.Config.Tried.
func (s *Service) reportAttempt(name string, cause selfreport.Cause) {
	if cause == "" {
		s.reports.Set(name, reporter.Failure{})
	} else {
		s.reportOnce(cause, name)
	}
}

// reportCaller takes the outcome of a listener's check of the user. An accepted caller ends the report of dropped data,
// which any caller that gives up at once can cause. It does not end that of another user, who is still refused.
func (s *Service) reportCaller(listener string, cause selfreport.Cause) {
	if cause == selfreport.OtherUser {
		s.reports.Note("users of "+listener, s.failureOf(cause, listener))
	} else {
		s.reportAttempt(listener, cause)
	}
}

func (s *Service) reportOnce(cause selfreport.Cause, name string) {
	s.reports.Note(name, s.failureOf(cause, name))
}

func (s *Service) failureOf(cause selfreport.Cause, name string) reporter.Failure {
	f := reporter.Failure{Cause: cause, Name: name, ID: s.id.String()}
	if s.client != nil {
		f.ID = s.client.State().ID.String()
	}
	return f
}

// losesData reports whether the refusal of a caller with this error loses anything. A probe of the port connects and
// closes at once too, but sends nothing.
func losesData(c net.Conn, why error) bool {
	conn, ok := c.(syscall.Conn)
	if !ok || !errors.Is(why, errCallerClosed) {
		return true
	}

	var waiting int
	if raw, err := conn.SyscallConn(); err == nil {
		_ = control(raw, func(fd int) (err error) { // after an error, nothing is waiting
			waiting, _, err = unix.Recvfrom(fd, make([]byte, 1), unix.MSG_PEEK|unix.MSG_DONTWAIT)
			return err
		})
	}
	return waiting > 0
}
