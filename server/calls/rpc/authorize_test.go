package rpc

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/authn/scope"
)

// fixedVerdict gives every caller the same answer.
type fixedVerdict struct {
	Policy
	verdict authn.Verdict
	err     error
}

func (f fixedVerdict) Admit(context.Context, Caller, authn.Door) (authn.Verdict, error) {
	return f.verdict, f.err
}

func (f fixedVerdict) RoleOf(Caller) identity.AdminRole { return f.verdict.Role }

// serverAnswering allows strangers one call. Only the method "Scoped" accepts a role in a scope.
func serverAnswering(t *testing.T, answer fixedVerdict) *Server {
	t.Helper()
	oneCall, err := newLimits(Limits{GuestRate: 1e-6, GuestBurst: 1})
	if err != nil {
		t.Fatal(err)
	}
	cfg := Config{Policy: answer, Scoped: map[string]scope.Rule{"Scoped": {}}}
	return &Server{cfg: cfg, limits: oneCall}
}

func withRole(role identity.AdminRole) fixedVerdict {
	return fixedVerdict{verdict: authn.Verdict{Role: role}}
}

func TestCallNeedsItsKindOfCallerAndItsRole(t *testing.T) {
	inScope := func(role identity.AdminRole) fixedVerdict {
		scoped := []authn.ScopedRole{{Role: role, Scope: &identity.Scope{Name: "shop"}}}
		return fixedVerdict{verdict: authn.Verdict{Scoped: scoped}}
	}
	row, expired := &Row{By: Agent | Remote, Role: identity.AdminOperator}, identity.RefusedSVIDExpired
	for name, c := range map[string]struct {
		kind   Kind
		answer fixedVerdict
		method string
		want   error
	}{
		"an agent":                        {Agent, fixedVerdict{}, "Whole", nil},
		"a guest":                         {Guest, fixedVerdict{}, "Whole", identity.ErrUnauthenticated},
		"a member":                        {Member, fixedVerdict{}, "Whole", identity.RefusedWrongCaller},
		"an operator":                     {Remote, withRole(identity.AdminOperator), "Whole", nil},
		"a reader":                        {Remote, withRole(identity.AdminReader), "Whole", identity.ErrDenied},
		"an expired SVID":                 {Remote, fixedVerdict{err: expired}, "Whole", expired},
		"a team's operator":               {Remote, inScope(identity.AdminOperator), "Scoped", nil},
		"a team's operator, cluster-wide": {Remote, inScope(identity.AdminOperator), "Whole", identity.ErrDenied},
		"a team's reader":                 {Remote, inScope(identity.AdminReader), "Scoped", identity.ErrDenied},
	} {
		_, err := serverAnswering(t, c.answer).authorize(t.Context(), row, Caller{Kind: c.kind}, c.method)
		if !errors.Is(err, c.want) {
			t.Errorf("%s: got the error %v, want %v", name, err, c.want)
		}
	}
}

func TestWhoCountsAsAStranger(t *testing.T) {
	for name, c := range map[string]struct {
		kind  Kind
		class limitClass
		role  identity.AdminRole
		want  bool
	}{
		"a guest":                   {Guest, byCaller, "", true},
		"an SVID without a role":    {Remote, byCaller, "", true},
		"an agent that attests":     {Agent, asStranger, "", true},
		"an agent":                  {Agent, byCaller, "", false},
		"an admin":                  {Remote, byCaller, identity.AdminReader, false},
		"the local admin":           {Local, byCaller, "", false},
		"a member, for its clients": {Member, forClients, "", false},
	} {
		s, row := serverAnswering(t, withRole(c.role)), &Row{By: c.kind, Limit: c.class, Role: identity.AdminReader}
		for i, want := range []bool{false, c.want} {
			_, err := s.authorize(t.Context(), row, Caller{Kind: c.kind}, "Whole")
			if errors.Is(err, identity.RefusedRate) != want {
				t.Errorf("%s, call %d: got the error %v, want the rate limit: %t", name, i+1, err, want)
			}
		}
	}
}

// lateRequest is a member's stream whose request arrives after a call of meanwhile.
type lateRequest struct {
	grpc.ServerStream
	meanwhile func()
}

func (lateRequest) SetTrailer(metadata.MD) {}

func (lateRequest) Context() context.Context {
	return peer.NewContext(context.Background(), &peer.Peer{AuthInfo: Caller{Kind: Member}})
}

func (l lateRequest) RecvMsg(any) error {
	l.meanwhile()
	return nil
}

func TestMemberMustStillBeListedWhenItsRequestArrives(t *testing.T) {
	for _, want := range []error{nil, identity.ErrDenied} {
		synctest.Test(t, func(t *testing.T) { // the periodic check of the stream never comes
			s, policy := newWorld(t).srv, &fixedVerdict{}
			s.cfg.Policy = policy

			var got error
			stream := lateRequest{meanwhile: func() { policy.err = want }}
			info := &grpc.StreamServerInfo{FullMethod: memberv1.Member_Report_FullMethodName}
			err := s.stream(nil, stream, info, func(_ any, admitted grpc.ServerStream) error {
				got = admitted.RecvMsg(nil)
				return nil
			})
			if err != nil || !errors.Is(got, want) {
				t.Errorf("opening the stream: %v, receiving the request: %v, want no error and %v", err, got, want)
			}
		})
	}
}
