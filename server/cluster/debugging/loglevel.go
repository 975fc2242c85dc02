package debugging

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/loglevel"
	"countersign.io/countersign/server/calls/rpc"
)

// This file lets an admin read and change the log level of the member that is asked.

// LogLevels implements adminv1.LoggingServer.
type LogLevels struct {
	adminv1.UnsafeLoggingServer
	Member string
	Switch *loglevel.Switch // nil: the level is fixed
}

var errFixed = fmt.Errorf("%w: this member's log level cannot be changed while it runs. Restart the member with the "+
	"new level", identity.ErrPrecondition)

// GetLogLevel returns the level that applies now.
func (s LogLevels) GetLogLevel(context.Context, *adminv1.GetLogLevelRequest) (*adminv1.LogLevel, error) {
	if s.Switch == nil {
		return nil, errFixed
	}
	return s.toWire(s.Switch.State()), nil
}

// SetLogLevel changes the level for a time.
func (s LogLevels) SetLogLevel(ctx context.Context, req *adminv1.SetLogLevelRequest) (*adminv1.LogLevel, error) {
	if s.Switch == nil {
		return nil, errFixed
	}
	state, err := s.Switch.Set(req.Level, req.Duration.AsDuration(), rpc.CallOf(ctx).Name())
	if err != nil {
		return nil, err
	}
	return s.toWire(state), nil
}

func (s LogLevels) toWire(state loglevel.State) *adminv1.LogLevel {
	out := &adminv1.LogLevel{Member: s.Member, Level: state.Level, Configured: state.Configured}
	if !state.Until.IsZero() {
		out.Until = timestamppb.New(state.Until)
	}
	return out
}
