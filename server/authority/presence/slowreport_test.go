package presence

import (
	"context"
	"errors"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// slowReport pauses before each of its messages.
type slowReport struct {
	grpc.ClientStream
	ctx   context.Context
	pause time.Duration
	left  int
}

func (s *slowReport) Recv() (*memberv1.ReportResponse, error) {
	if s.left == 0 {
		return nil, io.EOF
	}
	s.left--
	retry.Sleep(s.ctx, s.pause)
	return &memberv1.ReportResponse{Self: &memberv1.ReportResponse_Self{}}, s.ctx.Err()
}

// A rotation waits for every member's report, whose size grows with the fleet.
func TestReportMayBeSlowButNotSilent(t *testing.T) {
	r := newRotor(t, func(*Config) {})
	for pause, want := range map[time.Duration]error{reportTime / 2: nil, 2 * reportTime: identity.ErrUnavailable} {
		r.Cluster.Reports = func(ctx context.Context, _ identity.Member,
			_ *memberv1.ReportRequest) (grpc.ServerStreamingClient[memberv1.ReportResponse], func(), error) {
			return &slowReport{ctx: ctx, pause: pause, left: 10}, func() {}, nil
		}
		synctest.Test(t, func(t *testing.T) {
			req := &memberv1.ReportRequest{Kind: "x509"}
			if _, err := r.srv.askReport(t.Context(), identity.Member{ID: "m2"}, req); !errors.Is(err, want) {
				t.Errorf("with pauses of %v: %v, want %v", pause, err, want)
			}
		})
	}
}
