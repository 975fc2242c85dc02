package link

import (
	"context"
	"errors"
	"log/slog"
	"testing"

	"countersign.io/countersign/agent/internal/trust"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/server/servertest/failovertest"
)

func TestFailoverOfATokenRefusedForItsTime(t *testing.T) {
	failovertest.Run(t, failovertest.Caller{
		InTurn: true,
		MovesOn: []failovertest.Fault{
			failovertest.Hung, failovertest.Unavailable, failovertest.WrongClock, failovertest.Refusal,
		},
		Ask: func(t *testing.T, c *failovertest.Cluster) error {
			l := New(Config{
				Servers: c.Addresses, Log: slog.New(slog.DiscardHandler),
				Anchors: func() trust.Anchors { return trust.Anchors{Pin: c.Pin} },
				Own:     func() *trust.AgentSVID { return nil },
			})
			c.Attach(l.Dialer())
			err := errors.New("no member was asked")
			l.RetryTokenElsewhere(t.Context(), &Session{Addr: "refusing.test:8443"}, WrongClock, CallTimeout,
				func(ctx context.Context, s *Session) (bool, error) {
					_, err = workloadv1.NewWorkloadClient(s.Conn).IssueX509(ctx, &workloadv1.IssueX509Request{})
					return err == nil, err
				})
			return err
		},
	})
}
