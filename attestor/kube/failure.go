package kube

import (
	"context"
	"errors"
	"fmt"
	"strings"

	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// failure builds the error for a request that was refused or not answered. right is the permission that the request
// needs, and secret is a token that the response might repeat.
func (a *apiServer) failure(c *apiClient, doing, right string, err error, secret string) error {
	kind, advice := errUnreachable, a.advice(right, err)
	if isOverload(err) || a.timedOutThrottled(err) {
		kind, advice = errOverloaded, "There are too many requests for the API server. Try again later"
	} else if why := a.whyLapsed(err); why != "" {
		return fmt.Errorf("%w: Kubernetes cluster %q: %w, because %s. To restore access, %s",
			identity.ErrUnavailable, a.cluster, errcode.ErrJoinLapsed, why, joinAgain(a.cluster))
	} else if isBlocked(err) {
		advice += ". " + egressHint
	}

	if a.joined != nil {
		token, _ := a.openToken() // without one, there is nothing to withhold
		secret += string(token)
	}
	answer := scrub(err.Error(), secret)
	text := answer + ". " + advice
	if apierrors.IsForbidden(err) { // this answer is long, and other members get only the beginning of the message
		text = "access denied. " + advice + ". Details: " + answer
	}

	out := fmt.Errorf("%s in Kubernetes cluster %q at %s: %w: %s", doing, a.cluster, c.host.Host, kind, text)
	for _, cause := range []error{context.DeadlineExceeded, context.Canceled} {
		if errors.Is(err, cause) {
			out = fmt.Errorf("%w (%w)", out, cause)
		}
	}
	return out
}

// whyLapsed returns "" unless err shows that the members have lost their access to a joined cluster.
func (a *apiServer) whyLapsed(err error) string {
	switch unauthorized := apierrors.IsUnauthorized(err); {
	case a.joined == nil:
		return ""
	case unauthorized && a.keepsRefusing():
		return "the API server rejects the members' token"
	case !unauthorized && errors.Is(err, errcode.ErrJoinLapsed):
		return "the members' token has expired"
	}
	return ""
}

// advice says what an operator can do about a failed request.
func (a *apiServer) advice(right string, err error) string {
	unauthorized, forbidden := apierrors.IsUnauthorized(err), apierrors.IsForbidden(err)
	if a.joined != nil {
		switch {
		case unauthorized:
			return "If this persists, " + joinAgain(a.cluster)
		case forbidden:
			return "The members lack the permission \"" + right + "\". Set the chart values for the features that " +
				"you use, and " + joinAgain(a.cluster)
		}
		return "If the API server is up, " + joinAgain(a.cluster)
	}

	switch {
	case unauthorized:
		return "The credentials in kubeconfig " + a.kubeconfig.path + " were rejected. Renew them"
	case forbidden:
		return "Grant the user of kubeconfig " + a.kubeconfig.path + " this permission: " + right
	}
	return "Check that the API server is up, and the kubeconfig's server and CA"
}

// scrub shortens an API server's message to fit a log line, and withholds it if it repeats any piece of the secret.
func scrub(text, secret string) string {
	const most, piece = 300, 16
	text = prose.Truncate(text, most)
	for i := 0; i+piece <= len(text); i++ {
		if strings.Contains(secret, text[i:i+piece]) {
			return "the response is withheld because it contains part of the token"
		}
	}
	return strings.Map(func(r rune) rune {
		if r < ' ' || r == 0x7f {
			return ' '
		}
		return r
	}, text)
}
