package kube

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	authv1 "k8s.io/api/authentication/v1"
)

const reviewRight = "create on tokenreviews.authentication.k8s.io (ClusterRole system:auth-delegator)"

// The extras of a TokenReview's user that name what a token is bound to.
const (
	extraPodName  = "authentication.kubernetes.io/pod-name"
	extraPodUID   = "authentication.kubernetes.io/pod-uid"
	extraNodeName = "authentication.kubernetes.io/node-name"
	extraNodeUID  = "authentication.kubernetes.io/node-uid"
)

// reviewHealth records why TokenReviews fail, for the cluster's status.
type reviewHealth struct {
	mu     sync.Mutex
	last   error // of the last TokenReview
	access error // why a TokenReview would fail, according to the last access review
}

func (h *reviewHealth) noteReview(err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.last = err
}

// noteAccess records an access review. One that confirms the permission also clears the last TokenReview's error, which
// may be long past.
func (h *reviewHealth) noteAccess(confirmed bool, err error) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.access = err
	if confirmed {
		h.last = nil
	}
}

func (h *reviewHealth) fault() error {
	h.mu.Lock()
	defer h.mu.Unlock()
	return cmp.Or(h.access, h.last)
}

// review submits the token to a TokenReview and compares the result with the token's claims.
func (c *cluster) review(ctx context.Context, t *token) error {
	if t.vault != nil {
		return c.reviewForVault(ctx, t)
	}
	return c.askForReview(ctx, t)
}

func (c *cluster) askForReview(ctx context.Context, t *token) error {
	client, err := c.api.client()
	if err != nil {
		return fmt.Errorf("verifying service account token: %w", err)
	}
	rctx, cancel := context.WithTimeout(ctx, c.api.cfg.RequestTimeout)
	defer cancel()
	raw := string(t.raw)
	ask := &authv1.TokenReview{Spec: authv1.TokenReviewSpec{Token: raw, Audiences: []string{t.audienceAt(c)}}}
	request := client.review.Post().Resource("tokenreviews").Body(ask)
	if t.vault != nil {
		request.Throttle(nil) // the client's own limit is the agents' budget
	}
	var answer authv1.TokenReview
	if err := request.Do(rctx).Into(&answer); err != nil {
		err = c.api.failure(client, "asking for a TokenReview", reviewRight, err, raw)
		if ctx.Err() == nil { // a caller that gave up says nothing about the API server
			c.api.reviews.noteReview(err)
		}
		return err
	}
	if s := &answer.Status; !s.Authenticated && isOutage(s.Error) {
		return c.api.failure(client, "asking for a TokenReview", reviewRight, errors.New(s.Error), raw)
	}
	c.api.reviews.noteReview(nil)
	return c.checkReview(t, &answer.Status)
}

// checkReview requires the API server to confirm every claim. If a cluster relies on TokenReview alone, nothing else
// verifies a claim that the review omits.
func (c *cluster) checkReview(t *token, s *authv1.TokenReviewStatus) error {
	// This member has accepted the dates, so a clock is wrong. That must not end the SVIDs of a running pod.
	if strings.Contains(s.Error, "service account token is not valid yet") {
		early := refused(notYetValid, "the API server of Kubernetes cluster %q says that the token is not valid yet. "+
			"Compare the clocks of that cluster's API servers", c.Name)
		return &reasonError{early, notYetValid, true}
	}
	if strings.Contains(s.Error, "service account token has expired") {
		return t.claims.expiredAtServer()
	}
	if !s.Authenticated || s.Error != "" {
		why := ""
		if s.Error != "" {
			why = " (" + scrub(s.Error, string(t.raw)) + ")"
		}
		return refused(reviewRefused,
			"the API server of Kubernetes cluster %q rejected the token%s. The pod or its service account may have "+
				"been deleted",
			c.Name, why)
	}
	if audience := t.audienceAt(c); !slices.Contains(s.Audiences, audience) {
		return refused(badAudience, "the API server of Kubernetes cluster %q did not confirm that the token is for "+
			"audience %q",
			c.Name, audience)
	}
	k := &t.claims.Kubernetes
	pod, node := t.claims.binding()
	noPod := !t.claims.namesPod() && len(s.User.Extra[extraPodUID]) == 0
	for _, f := range []struct {
		what, claim string
		review      []string
		optional    bool
	}{
		{"user name", t.claims.username(), []string{s.User.Username}, false},
		{"pod name", pod.Name, s.User.Extra[extraPodName], noPod},
		{"pod UID", pod.UID, s.User.Extra[extraPodUID], noPod},
		{"node name", node.Name, s.User.Extra[extraNodeName], noPod},
		{"node UID", node.UID, s.User.Extra[extraNodeUID], node.UID == ""},
		{
			"service account UID", k.ServiceAccount.UID, []string{s.User.UID},
			k.ServiceAccount.UID == "" || s.User.UID == "",
		},
	} {
		if !f.optional && !slices.Equal(f.review, []string{f.claim}) {
			return refused(reviewRefused, "the TokenReview of Kubernetes cluster %q returned %s as the %s, but the "+
				"token says %s",
				c.Name, short(strings.Join(f.review, " ")), f.what, short(f.claim))
		}
	}
	return nil
}
