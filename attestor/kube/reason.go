package kube

import (
	"errors"

	"countersign.io/countersign/identity"
)

// reason says why a token was refused, in one clause that discloses nothing about the registrations.
type reason string

const (
	badForm       reason = "it is not a well-formed token of a pod's service account"
	noJWT         reason = "it is not a well-formed JSON Web Token"
	notBound      reason = "it is not bound to a pod and its node"
	expired       reason = "it has expired"
	notYetValid   reason = "it is not valid yet"
	badIssuer     reason = "its issuer is unknown here"
	badAudience   reason = "it is for the wrong audience"
	badKey        reason = "it is not signed by a known key of its issuer"
	podGone       reason = "its pod is gone or has finished"
	reviewRefused reason = "its API server does not accept it"
)

// reasonError attaches a reason to an error without changing its text.
type reasonError struct {
	error
	why  reason
	only bool // for expired and notYetValid: the token failed no other check
}

func (e *reasonError) Unwrap() error { return e.error }

// Is matches identity.ErrWrongTime, in addition to the wrapped sentinel.
func (e *reasonError) Is(target error) bool { return e.only && target == identity.ErrWrongTime }

// Reason returns the part of an error of Verify that an unauthenticated caller may see. The full text names audiences,
// hosts and paths, and is for authenticated callers and the log.
func Reason(err error) string {
	var r *reasonError
	switch {
	case errors.As(err, &r):
		return string(r.why)
	case errors.Is(err, identity.ErrInvalid):
		return string(badForm)
	case errors.Is(err, identity.ErrUnavailable):
		return "it cannot be verified at the moment. Try again, or ask another member"
	case errors.Is(err, identity.ErrPrecondition):
		return "it could belong to more than one Kubernetes cluster"
	}
	return "it is not accepted"
}

// clusterError is the rejection of a token that is known to come from a Kubernetes cluster.
type clusterError struct {
	error
	cluster string
}

func (e clusterError) Unwrap() error { return e.error }

// attribute notes in an error which cluster the token comes from. Anybody can write a cluster's issuer into a token, so
// only the cluster's signature or one of its agents counts. The token of a pod that has ended is rightly rejected.
func (t *token) attribute(err error) error {
	if !errors.Is(err, identity.ErrUnauthenticated) || Reason(err) == string(podGone) {
		return err
	}

	cluster := t.signer
	if cluster == "" && t.shown.Agent != nil {
		cluster = t.shown.Agent.KubeCluster
	}
	return clusterError{err, cluster}
}

// RejectedOf returns the cluster of which Verify has rejected a current token with this error. It returns nothing for
// any other error, and if the cluster is not known.
func RejectedOf(err error) string {
	rejection, _ := errors.AsType[clusterError](err)
	return rejection.cluster
}
