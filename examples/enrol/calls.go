package main

import (
	"context"
	"fmt"
	"log"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// maxTries outlasts the election of a new leader.
const maxTries = 10

// repeating repeats a call whose outcome is unknown, and the SDK then tries another member first. That is safe for the
// calls of this program, which expects AlreadyExists and NotFound. It is not safe for CreateToken, which would leave a
// token behind each time.
type repeating struct{ grpc.ClientConnInterface }

func (r repeating) Invoke(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
	for try := 1; ; try++ {
		limited, cancel := context.WithTimeout(ctx, 15*time.Second)
		err := r.ClientConnInterface.Invoke(limited, method, req, reply, opts...)
		cancel()

		safe := method != adminv1.Admin_CreateToken_FullMethodName
		if !outcomeUnknown(err) || !safe || try == maxTries || !pause(ctx) {
			return err
		}
		log.Printf("repeating %s after: %v", method, err)
	}
}

// outcomeUnknown reports whether a call has failed in a way that leaves open whether its change was made.
func outcomeUnknown(err error) bool {
	return status.Code(err) == codes.Unavailable || status.Code(err) == codes.DeadlineExceeded
}

func ignoreNotFound(err error) error {
	if status.Code(err) == codes.NotFound {
		return nil
	}
	return err
}

// pause waits for a second. It returns false if the context ends first.
func pause(ctx context.Context) bool {
	select {
	case <-time.After(time.Second):
		return true
	case <-ctx.Done():
		return false
	}
}

// findEntry returns the entry with the same SPIFFE ID and selectors, or nil. There is at most one.
func (e *enroller) findEntry(ctx context.Context, like *adminv1.Entry) (*adminv1.Entry, error) {
	for req := (&adminv1.ListRequest{}); ; {
		page, err := e.admin.ListEntries(ctx, req)
		if err != nil {
			return nil, fmt.Errorf("listing entries: %w", err)
		}
		for _, entry := range page.Entries {
			if entry.SpiffeId == like.SpiffeId && slices.Equal(entry.Selectors, like.Selectors) {
				return entry, nil
			}
		}
		if req.PageToken = page.NextPageToken; req.PageToken == "" {
			return nil, nil
		}
	}
}

func (e *enroller) findAgents(ctx context.Context, wanted func(*adminv1.Agent) bool) ([]*adminv1.Agent, error) {
	var found []*adminv1.Agent
	for req := (&adminv1.ListRequest{}); ; {
		page, err := e.admin.ListAgents(ctx, req)
		if err != nil {
			return nil, fmt.Errorf("listing agents: %w", err)
		}
		for _, agent := range page.Agents {
			if wanted(agent) {
				found = append(found, agent)
			}
		}
		if req.PageToken = page.NextPageToken; req.PageToken == "" {
			return found, nil
		}
	}
}

func (e *enroller) unusedTokens(ctx context.Context, machine string) ([]*adminv1.JoinToken, error) {
	var found []*adminv1.JoinToken
	for req := (&adminv1.ListJoinTokensRequest{}); ; {
		page, err := e.tokens.ListJoinTokens(ctx, req)
		if err != nil {
			return nil, fmt.Errorf("listing join tokens: %w", err)
		}
		for _, token := range page.Tokens {
			if token.Labels[label] == machine && token.State == "unused" {
				found = append(found, token)
			}
		}
		if req.PageToken = page.NextPageToken; req.PageToken == "" {
			return found, nil
		}
	}
}
