package kube

import (
	"fmt"
	"slices"
	"strings"

	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
)

// These read like identity.ErrUnavailable, and also tell an agent whether to ask another member.
var (
	errUnreachable = fmt.Errorf("%w%.0w", identity.ErrUnavailable, errcode.ErrKubeUnreachable)
	errOverloaded  = fmt.Errorf("%w%.0w", identity.ErrUnavailable, errcode.ErrKubeOverloaded)
)

// isOverload reports whether the API server, or this member's own rate limit, has turned a request away. Repeating it
// through other members would add to the load. client-go has no sentinel for its limit.
func isOverload(err error) bool {
	has := func(phrase string) bool { return strings.Contains(err.Error(), phrase) }
	return apierrors.IsTooManyRequests(err) || has("received too many requests") || has("would exceed context deadline")
}

// isOutage reports whether the error in a TokenReview's status is about the API server, and not about the token. The
// server puts the failure of its own lookup there (Validate in Kubernetes' pkg/serviceaccount/claims.go), with the
// status 201. It joins the errors of all its authenticators, so a verdict outweighs another's outage.
func isOutage(statusError string) bool {
	has := func(phrase string) bool { return strings.Contains(statusError, phrase) }
	verdicts := []string{"invalidated", "not found", "deleted", "does not match", "expired", "audience", "go-jose"}
	outages := []string{
		"etcdserver:", "context deadline exceeded", "context canceled", "connection refused",
		"the server was unable to return a response", "the server has received too many requests",
	}
	return slices.ContainsFunc(outages, has) && !slices.ContainsFunc(verdicts, has)
}
