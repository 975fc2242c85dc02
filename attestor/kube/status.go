package kube

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	authzv1 "k8s.io/api/authorization/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// Operators should learn that a cluster's tokens cannot be verified before a pod fails to get its identity. A member
// therefore checks its permissions at each API server periodically, and records the outcome of the tokens that it sees.

// Status is the state of one cluster at this member.
type Status struct {
	Cluster string
	// Unverified says why no token of the cluster is accepted now. It is one of the three faults below, or a mismatch
	// between the registration and the pods' tokens. nil: no problem is known.
	Unverified error
	// Fault says why no token of the cluster can be verified. JWKSFault is the error of the last fetch of its keys,
	// or says that they are outdated or another cluster's; known keys stay in use. APIFault is the error of the last
	// request or watch at its API server.
	Fault, JWKSFault, APIFault error
	Keys                       int    // how many are known
	Watching                   bool   // its pods are being watched
	Pods                       int    // how many are known to exist
	Issuer                     string // as announced by its API server; empty: not known
}

// Status returns the state of each cluster, sorted by name.
func (v *Verifier) Status() []Status {
	var out []Status
	set, now := v.clusters.Load(), v.cfg.Now()
	for _, c := range set.all {
		s := Status{Cluster: c.Name, Fault: c.fault}
		if c.keys != nil {
			s.Keys, s.JWKSFault = c.keys.status()
		}
		if err := c.outdatedKeys(now); err != nil {
			s.JWKSFault = err
		}
		rejects, twin := v.findTwin(set, c)
		if twin != nil {
			s.JWKSFault = twin
		}
		var review error
		if c.api != nil {
			s.Watching, s.Pods, s.APIFault = c.api.status()
			if c.TokenReview {
				review = cmp.Or(c.api.kubeconfig.fault(), c.api.reviews.fault())
			}
			if review != nil {
				s.APIFault = review
			}
			if all := c.api.issuers(); len(all) > 0 {
				s.Issuer = all[len(all)-1]
			}
		}
		switch former := v.checkNotFormer(c, cmp.Or(s.Issuer, c.Issuer)); {
		case c.fault != nil:
			s.Unverified = c.fault
		case rejects:
			s.Unverified = twin
		case former != nil:
			s.Unverified = former
		case review != nil:
			s.Unverified = review
		case c.keys != nil && s.Keys == 0:
			s.Unverified = s.JWKSFault
		default:
			s.Unverified = c.outcomes.mismatch(now)
		}
		out = append(out, s)
	}
	return out
}

// probe checks the API server periodically until ctx ends. It finds problems that would otherwise appear only with a
// pod's token.
func (a *apiServer) probe(ctx context.Context) {
	for {
		wait := a.cfg.RefreshInterval / 5
		joined := a.joined != nil // such a cluster works without TokenReview
		noReview := !joined && a.checkReviewAccess(ctx) != nil
		_ = a.refreshIssuer(ctx) // it keeps its result for later callers
		if noKeys := a.own.refresh(ctx) != nil; noReview || joined && noKeys {
			wait /= 6
		}
		if !retry.Sleep(ctx, wait) {
			return
		}
	}
}

// checkReviewAccess finds out whether this member may ask for TokenReviews.
func (a *apiServer) checkReviewAccess(ctx context.Context) error {
	client, err := a.client()
	if err != nil {
		return err
	}
	rctx, cancel := context.WithTimeout(ctx, a.cfg.RequestTimeout)
	defer cancel()
	ask := &authzv1.SelfSubjectAccessReview{
		TypeMeta: metav1.TypeMeta{APIVersion: authzv1.SchemeGroupVersion.String(), Kind: "SelfSubjectAccessReview"},
		Spec: authzv1.SelfSubjectAccessReviewSpec{
			ResourceAttributes: &authzv1.ResourceAttributes{
				Verb: "create", Group: "authentication.k8s.io", Resource: "tokenreviews",
			},
		},
	}
	var answer authzv1.SelfSubjectAccessReview
	err = client.call(rctx, http.MethodPost, "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", ask, &answer)
	known := err == nil
	switch {
	case ctx.Err() != nil:
		return nil
	case known && !answer.Status.Allowed:
		err = a.failure(client, "checking access to TokenReviews", reviewRight,
			apierrors.NewForbidden(authzv1.Resource("tokenreviews"), "", errors.New("the permission is missing")), "")
	case apierrors.IsForbidden(err), apierrors.IsNotFound(err), apierrors.IsMethodNotSupported(err):
		err = nil // access reviews are unavailable: the next TokenReview will tell
	case err != nil:
		err = a.failure(client, "checking access to TokenReviews", reviewRight, err, "")
	}
	a.reviews.noteAccess(known && err == nil, err)
	return err
}

// Try tests a registration and changes nothing. unusable says why no token could be verified now, for example because
// the API server is unreachable. warnings lists what else does not work yet.
func (v *Verifier) Try(ctx context.Context, k identity.KubeCluster) (warnings []string, unusable error) {
	warn := func(format string, args ...any) { warnings = append(warnings, fmt.Sprintf(format, args...)) }
	c, err := v.makeCluster(k, nil)
	if err == nil && c.api != nil {
		err = c.api.checkReachable(ctx)
	}
	if err == nil && k.TokenReview {
		err = c.api.checkReviewAccess(ctx)
	}
	switch {
	case err != nil && (k.TokenReview || c.fault != nil):
		return nil, err
	case err != nil:
		warn("pods cannot be looked up at the API server, so tokens are verified only by their signatures for now: %v",
			err)
	}
	if c.keys != nil {
		switch fault := c.keys.renew(ctx); {
		case fault != nil && k.TokenReview:
			return nil, fault
		case fault != nil:
			warn("no token can be verified yet: %v", fault)
		}
	}
	if c.api != nil && err == nil && c.api.refreshIssuer(ctx) == nil {
		if all := c.api.issuers(); !slices.Contains(k.Issuers(), all[len(all)-1]) {
			warn("the API server reports issuer %s, which is not among the issuers that you gave. Correct the "+
				"issuer, or give both if the cluster is changing its issuer", all[len(all)-1])
		}
	}
	return warnings, nil
}

// checkReachable returns an error unless the address answers like an API server.
func (a *apiServer) checkReachable(ctx context.Context) error {
	client, err := a.client()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, a.cfg.RequestTimeout)
	defer cancel()
	_, err = client.meta.Resource(resources()["pods"]).List(ctx, metav1.ListOptions{Limit: 1})
	if err == nil || apierrors.IsForbidden(err) {
		return nil
	}
	return a.failure(client, "asking for a pod", "list on pods", err, "")
}

const (
	// refusalTTL is how long a refused token affects Status.
	refusalTTL = time.Hour
	// acceptanceGrace is how long an accepted token outweighs later refusals.
	acceptanceGrace = 10 * time.Minute
)

// outcomes records whether the cluster's recent tokens were accepted. Only tokens that its keys signed count, because
// anyone can forge others.
type outcomes struct {
	mu        sync.Mutex
	good, bad time.Time // the last acceptance, and the last refusal for a mismatch with the registration
	why       string
	// See noteUnknownKey.
	unknownKey   string
	unknownKeyAt time.Time
}

func (s *outcomes) accept(now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.good = now
}

func (s *outcomes) refuse(now time.Time, format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.bad, s.why = now, fmt.Sprintf(format, args...)
}

// refusedRecently reports whether a refusal was just recorded, so that another one need not be examined.
func (s *outcomes) refusedRecently(now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	since := now.Sub(s.bad)
	return since >= 0 && since < time.Minute
}

func (s *outcomes) mismatch(now time.Time) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.why == "" || now.Sub(s.bad) > refusalTTL || !s.good.IsZero() && s.bad.Sub(s.good) < acceptanceGrace {
		return nil
	}
	return fmt.Errorf("pod tokens are rejected (last at %s): %s",
		s.bad.UTC().Format(time.RFC3339), s.why)
}

// noteAudience checks whether a candidate cluster signed a token with an unknown audience. If so, it records that the
// cluster's pods and its registration disagree on the audience.
func (t *token) noteAudience(ctx context.Context, candidates []*cluster, now time.Time) {
	for _, c := range candidates {
		k := c.signers()
		if c.fault != nil || k == nil || c.outcomes.refusedRecently(now) {
			continue
		}
		refreshMissing(ctx, []*keySource{k}, t.kid)
		if k.signed(t) {
			t.signer = c.Name
			c.outcomes.refuse(now,
				"they are for audience %s, but the cluster is registered for %q. Change --audience, or the "+
					"audience that pods and the CSIDriver request",
				short(strings.Join(t.claims.Audience, " ")), c.Audience)
		}
	}
}
