package server_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// TestEveryRPCByEveryRole and TestEveryRPCByAScopedAdmin have those who are refused.
func TestDebugNeedsNoLeaderAndNoAuditOutput(t *testing.T) {
	var leaderless atomic.Bool
	w := world.New(t, func(c *server.Config) {
		c.Cluster.ReadBarrier = func(context.Context) error {
			if leaderless.Load() {
				return fmt.Errorf("%w: no leader", identity.ErrUnavailable)
			}
			return nil
		}
	}).Start(t)
	client := adminv1.NewDebugClient(w.AsConn(t, identity.AdminOperator))
	leaderless.Store(true)
	w.Audit.Set(func() { w.Audit.Down = errors.New("the output is stuck") })
	stream, err := client.Capture(servertest.Context(t), &adminv1.CaptureRequest{Duration: durationpb.New(time.Second)})
	var names []string
	for err == nil {
		var p *adminv1.CapturePart
		if p, err = stream.Recv(); len(p.GetData()) > 0 {
			names = append(names, p.Name)
		}
	}
	if !errors.Is(err, io.EOF) || !slices.Contains(names, "goroutine.pprof") {
		t.Errorf("got %v, and then %v", names, err)
	}
	if e := w.WantEvent(t, "admin.start_debug_capture", audit.OK); e.Who.Role != string(identity.AdminOperator) {
		t.Errorf("the record is %+v", e)
	}
}
