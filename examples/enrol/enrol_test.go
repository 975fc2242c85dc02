package main

import (
	"context"
	"path"
	"slices"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// script answers calls in a fixed order. TestEnrol in integration/suites/process runs the service against real members,
// but cannot make something happen between two particular calls.
type script struct {
	grpc.ClientConnInterface
	t     *testing.T
	steps []step
}

type step struct {
	method string
	answer proto.Message
	code   codes.Code
}

func (s *script) Invoke(_ context.Context, method string, _, reply any, _ ...grpc.CallOption) error {
	if len(s.steps) == 0 || s.steps[0].method != path.Base(method) {
		s.t.Fatalf("got a call of %s, want the first of %v", method, s.steps)
	}
	next := s.steps[0]
	s.steps = s.steps[1:]
	if next.answer != nil {
		proto.Merge(reply.(proto.Message), next.answer)
	}
	return status.Error(next.code, "scripted")
}

func TestEnrolAfterALostAnswer(t *testing.T) {
	unused := &adminv1.ListJoinTokensResponse{Tokens: []*adminv1.JoinToken{
		{Id: "T", State: "unused", Labels: map[string]string{label: "web-1"}},
	}}
	joined := &adminv1.ListAgentsResponse{Agents: []*adminv1.Agent{{Id: "A", Selectors: []string{selector + "web-1"}}}}
	untilTheToken := []step{
		{method: "Status"}, {method: "ListJoinTokens"}, {method: "ListAgents"},
		{method: "CreateEntry", code: codes.Unavailable}, {method: "CreateEntry"}, {method: "CreateEntry"},
	}

	for name, steps := range map[string][]step{
		"a token whose answer was lost is revoked before the next is created": {
			{method: "CreateToken", code: codes.DeadlineExceeded},
			{method: "ListJoinTokens", answer: unused}, {method: "RevokeJoinToken"}, {method: "ListAgents"},
			{method: "CreateToken"}, {method: "ListJoinTokens"}, {method: "ListAgents", answer: joined},
		},
		"a token is used between the list and the revocation": {
			{method: "CreateToken"},
			{method: "ListJoinTokens", answer: unused}, {method: "RevokeJoinToken", code: codes.FailedPrecondition},
			{method: "ListAgents", answer: &adminv1.ListAgentsResponse{NextPageToken: "more"}},
			{method: "ListAgents", answer: joined},
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				members := &script{t: t, steps: slices.Concat(untilTheToken, steps)}
				e, err := newEnroller(t.Context(), members, "unused", 0) // each delivery times out at once
				if err != nil {
					t.Fatalf("starting: %v", err)
				}
				agent, err := e.enrol(t.Context(), "web-1")
				if agent != "A" || err != nil || len(members.steps) > 0 {
					t.Errorf("got %q, %v with the calls %v left, want the agent A", agent, err, members.steps)
				}
			})
		})
	}
}
