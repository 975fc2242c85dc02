// Package errcode holds the errors that one of our processes must recognize when another one reports them, and for
// which the gRPC code is too coarse. Each has a code that travels beside the message, so that the message can be
// reworded. The sender wraps the sentinel, the receiver uses errors.Is, and package api carries the code in between.
//
// Releases up to 0.5.0 send no codes. This package is the only place that falls back on their messages. They also read
// no codes, so some of our messages must keep their words for now. Package internal/testing/oldtext lists those.
package errcode

import (
	"errors"
	"fmt"
	"strings"
)

var (
	// ErrAgentStopping tells an agent that is shutting down from one that cannot reach a member. Both are unavailable.
	ErrAgentStopping = errors.New("the agent is stopping")
	// ErrJoinLapsed means that the API server of a joined Kubernetes cluster no longer accepts the members' token.
	// That lasts until somebody joins the cluster again, so nobody should wait for it to end.
	ErrJoinLapsed = errors.New("the join has lapsed")
	// ErrClusterWideCall denies a call that no role in a scope allows, however high that role is.
	ErrClusterWideCall = errors.New("the call concerns all teams, so a role in a scope does not count")
	// ErrUntrustedAuthority denies a caller whose certificate is from a revoked or unknown authority.
	ErrUntrustedAuthority = errors.New("the certificate's authority is not trusted")
	// ErrKubeUnreachable means that one member cannot ask a Kubernetes cluster about a pod. Another member may be able
	// to. Releases up to 0.8.0 do not send its code.
	ErrKubeUnreachable = errors.New("the member cannot reach the Kubernetes API server")
	// ErrKubeOverloaded means that a request to the API server was throttled. Asking other members would add load.
	ErrKubeOverloaded = errors.New("there are too many requests for the Kubernetes API server")
)

// table gives each error its code, which must never change. oldText is what releases without codes have in their
// message. It may repeat the sentinel's text, but it must stay as it is when that text is reworded.
var table = []struct {
	err           error
	code, oldText string
}{
	{ErrAgentStopping, "agent_stopping", "the agent is stopping"},
	{ErrJoinLapsed, "join_lapsed", "the join has lapsed"},
	{ErrClusterWideCall, "cluster_wide_call", "the call concerns all teams, so a role in a scope does not count"},
	{ErrUntrustedAuthority, "untrusted_authority", "under an authority that it vouches for"},
	{ErrKubeOverloaded, "kube_overloaded", "the server has received too many requests"},
	{ErrKubeUnreachable, "kube_unreachable", "the API server is up, "},
}

// Of returns the code to send with an error, or "" if it has none.
func Of(err error) string {
	for _, row := range table {
		if errors.Is(err, row.err) {
			return row.code
		}
	}
	return ""
}

// Received returns the error that another process has reported, or nil if both arguments are empty. The error has the
// message as its text, and wraps the sentinel of the code. The message decides only if there is no code.
func Received(code, message string) error {
	if code == "" && message == "" {
		return nil
	}
	for _, row := range table {
		if code == row.code || (code == "" && strings.Contains(message, row.oldText)) {
			return &received{message, row.err}
		}
	}
	return &received{message, nil}
}

// Flatten returns an error with the same text and code that wraps nothing else. Use it with %w instead of %v where the
// other sentinels of a cause must be hidden, because %v would lose the code too.
func Flatten(err error) error {
	for _, row := range table {
		if errors.Is(err, row.err) {
			return &received{err.Error(), row.err}
		}
	}
	return errors.New(fmt.Sprint(err))
}

type received struct {
	message  string
	sentinel error
}

func (e *received) Error() string { return e.message }
func (e *received) Unwrap() error { return e.sentinel }

// OnlyLacksRole reports whether a missing role is the whole reason for which a change in a diff would be denied. sent
// is the member's own answer to that, and is nil if the member is too old to give one.
func OnlyLacksRole(sent *bool, role, message string) bool {
	if sent != nil {
		return *sent
	}
	return strings.Contains(message, "needs the role "+role)
}
