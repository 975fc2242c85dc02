package rpc

import (
	"testing"

	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
)

// bySerial knows only the agent and the admin whose serial number is "good".
type bySerial struct{ Policy }

func (bySerial) LiveAgent(c Caller) (*identity.Agent, error) {
	if c.serial != "good" {
		return nil, identity.ErrDenied
	}
	return &identity.Agent{}, nil
}

func (bySerial) RoleOf(c Caller) identity.AdminRole {
	if c.serial != "good" {
		return ""
	}
	return identity.AdminReader
}

func TestOnlyKnownCallersLeadATrace(t *testing.T) {
	ctx := metadata.NewIncomingContext(t.Context(),
		metadata.Pairs(trace.Header, "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"))
	s, a := &Server{cfg: Config{Policy: bySerial{}, Tracer: trace.New(0)}}, &callRecord{}
	for want, callers := range map[bool][]Caller{
		true:  {{Kind: Agent, serial: "good"}, {Kind: Remote, serial: "good"}, {Kind: Local}},
		false: {{Kind: Agent}, {Kind: Remote}, {Kind: Guest}, {Kind: Workload, serial: "good"}},
	} {
		for _, who := range callers {
			if _, span := s.beginSpan(ctx, a, who, "/m"); (span != nil) != want {
				t.Errorf("%v %q: want traced %v", who.Kind, who.serial, want)
			}
		}
	}
	s.cfg.Tracer = nil
	if n := testing.AllocsPerRun(10, func() {
		_, span := s.beginSpan(ctx, a, Caller{Kind: Local}, "/m")
		EndSpan(span, identity.ErrDenied)
	}); n != 0 {
		t.Errorf("without a tracer a call costs %v allocations", n)
	}
}
