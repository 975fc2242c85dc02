// Package errcode holds the errors that one of our processes must recognize when another one reports them, and for
// which the gRPC code is too coarse. Each has a code that travels beside the message, so that the message can be
// reworded. The sender wraps the sentinel, the receiver uses errors.Is, and package api carries the code in between.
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
	ErrClusterWideCall = errors.New("this operation needs a cluster-wide role, but your role is limited to a scope")
	// ErrUntrustedAuthority denies a caller whose certificate is from a revoked or unknown authority.
	ErrUntrustedAuthority = errors.New("the certificate's authority is not trusted")
	// ErrKubeUnreachable means that one member cannot ask a Kubernetes cluster about a pod. Another member may be able
	// to.
	ErrKubeUnreachable = errors.New("the member cannot reach the Kubernetes API server")
	// ErrKubeOverloaded means that a request to the API server was throttled. Asking other members would add load.
	ErrKubeOverloaded = errors.New("there are too many requests for the Kubernetes API server")
	// ErrSideEffect refuses a change with a side effect such as opening access, until the caller accepts it by name.
	ErrSideEffect = errors.New("nothing was changed, because the change would have a harmful side effect")
	// ErrNoSecret tells a secret that does not exist from a version that is missing or has expired. All are not found.
	ErrNoSecret = errors.New("the secret does not exist")
	// ErrDecided marks a denial of a workload's identity that a member has decided. A denial without the mark may be
	// the result of an outage, in which a pod's token expires, for example. Agents of 0.11.0 never send the mark.
	ErrDecided = errors.New("a member has decided that the workload has no identity")
)

// table gives each error its code, which must never change.
var table = []struct {
	err  error
	code string
}{
	{ErrAgentStopping, "agent_stopping"},
	{ErrJoinLapsed, "join_lapsed"},
	{ErrClusterWideCall, "cluster_wide_call"},
	{ErrUntrustedAuthority, "untrusted_authority"},
	{ErrKubeOverloaded, "kube_overloaded"},
	{ErrKubeUnreachable, "kube_unreachable"},
	{ErrSideEffect, "side_effect"},
	{ErrNoSecret, "no_secret"},
	{ErrDecided, "decided"},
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
// message as its text, and wraps the sentinel of the code.
//
// ErrJoinLapsed is also recognized by its text, because an agent sends no code with it when it ends a proxy's stream.
func Received(code, message string) error {
	if code == "" && message == "" {
		return nil
	}
	if code == "" && strings.Contains(message, ErrJoinLapsed.Error()) {
		return &received{message, ErrJoinLapsed}
	}
	for _, row := range table {
		if code == row.code {
			return &received{message, row.err}
		}
	}
	return &received{message, nil}
}

// Mark returns an error with the text and the causes of err that also has the code of sentinel.
func Mark(err, sentinel error) error {
	return &received{err.Error(), errors.Join(err, sentinel)}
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
