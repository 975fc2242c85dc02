package capability

import (
	"errors"
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
)

// wantVerdict checks that err is nil, or else that it wraps want and says that the peer is too old.
func wantVerdict(t *testing.T, peer string, err, want error) {
	t.Helper()
	if !errors.Is(err, want) || (err != nil && !strings.Contains(err.Error(), "too old")) {
		t.Errorf("%s: got the error %v, want %v", peer, err, want)
	}
}

func TestAgentNeedsEveryFlag(t *testing.T) {
	wantVerdict(t, "this release", CheckAgent(OfAgent(&nodev1.Hello{})), nil)

	for flag, remove := range map[string]func(*nodev1.Hello){
		"takes_revocations": func(h *nodev1.Hello) { h.TakesRevocations = false },
		"reads_stamps":      func(h *nodev1.Hello) { h.ReadsStamps = false },
		"takes_current":     func(h *nodev1.Hello) { h.TakesCurrent = false },
	} {
		hello := OfAgent(&nodev1.Hello{})
		remove(hello)
		wantVerdict(t, "without "+flag, CheckAgent(hello), identity.ErrPrecondition)
	}
}

func TestMemberNeedsEveryFlagThatTheLastReleaseAlwaysSends(t *testing.T) {
	type message = nodev1.SyncResponse
	rejected := identity.ErrUnavailable
	for name, c := range map[string]struct {
		edit func(*message)
		want error
	}{
		"this release":              {func(*message) {}, nil},
		"held at a low level":       {func(m *message) { m.GetState().TakesPods = false }, nil},
		"without a leader":          {func(m *message) { m.Current = new(false) }, nil},
		"without current":           {func(m *message) { m.Current = nil }, rejected},
		"without sends_revocations": {func(m *message) { m.GetState().SendsRevocations = false }, rejected},
		"without gives_turns":       {func(m *message) { m.GetState().GivesTurns = false }, rejected},
		"without takes_rereads":     {func(m *message) { m.GetState().TakesRereads = false }, rejected},
	} {
		first := &message{Current: new(true), Message: &nodev1.SyncResponse_State{State: OfMember(&nodev1.State{})}}
		c.edit(first)
		wantVerdict(t, name, CheckMember(first), c.want)
	}
}

func TestEveryCallerOfTheLastReleaseMayWatchRules(t *testing.T) {
	type request = meshv1.WatchRulesRequest
	for name, c := range map[string]struct {
		request *request
		want    error
	}{
		"a proxy":                    {&request{TakesRevocations: true, ReadsStamps: true}, nil},
		"an outbound proxy":          {&request{TakesRevocations: true, ReadsStamps: true, OnlyRevoked: true}, nil},
		"the follower for an Envoy":  {&request{ReadsStamps: true}, nil},
		"an admin's command":         {&request{OnlyRevoked: true}, nil},
		"a proxy of 0.3.0":           {&request{}, identity.ErrDenied},
		"a proxy of 0.4.0":           {&request{TakesRevocations: true}, identity.ErrDenied},
		"an outbound proxy of 0.4.0": {&request{TakesRevocations: true, OnlyRevoked: true}, identity.ErrDenied},
	} {
		wantVerdict(t, name, CheckProxy(c.request), c.want)
	}
}

func TestMeshProxyNeedsTheHeaderOfTheLastRelease(t *testing.T) {
	sent, _ := metadata.FromOutgoingContext(OfMeshProxy(t.Context()))
	if got := sent.Get("countersign-egress-label"); len(got) != 1 {
		t.Errorf("got the metadata %v, want the header that the agent demands", sent)
	}

	wantVerdict(t, "with the header", CheckMeshProxy(metadata.NewIncomingContext(t.Context(), sent)), nil)
	wantVerdict(t, "without it", CheckMeshProxy(t.Context()), identity.ErrDenied)
}
