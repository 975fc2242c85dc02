package kube

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// Shown says who has passed a token on. The zero value is the strictest, and stands for any caller.
type Shown struct {
	// Agent must have been authenticated. Its tokens affect the Status of its own cluster even if no known key signed
	// them. An agent has no such influence on other clusters.
	Agent *identity.Agent
	// VolumeOf is identity.Evidence.Pod, if Agent asks for a pod's CSI volume. Verify then accepts a token that the API
	// server has rejected because its service account was recreated, provided that the pod runs on the agent's node.
	VolumeOf string
}

func (s Shown) byAgentOf(cluster string) bool {
	return s.Agent != nil && s.Agent.KubeCluster == cluster
}

// Verify checks a service account token and returns the claims that it proves. It checks, in this order:
//  1. form and limits;
//  2. issuer and audience;
//  3. the signature, if the cluster has keys;
//  4. that the pod is not known to be gone or finished;
//  5. a TokenReview, if the cluster asks for one, or is joined and answers (see Shown.VolumeOf for an exception);
//  6. that the API server knows the pod, if the watch does not.
//
// The error wraps identity.ErrInvalid for a malformed token, identity.ErrUnauthenticated for a refused one, and
// identity.ErrUnavailable if the keys or the API server are unreachable. A token that is expired or not yet valid goes
// through all checks except the TokenReview. If none refuses it, the error also wraps identity.ErrWrongTime.
func (v *Verifier) Verify(ctx context.Context, raw []byte, shown Shown) (*Claims, error) {
	t, err := v.read(raw)
	if err != nil {
		return nil, err
	}
	t.shown = shown
	wrongTime := t.claims.checkTimes(v.cfg.Now())
	claims, err := v.prove(ctx, t, wrongTime == nil)
	if wrongTime == nil {
		return claims, t.attribute(err)
	}
	why := reason(Reason(wrongTime)) // unauthenticated callers learn only about the time
	if errors.Is(err, identity.ErrUnauthenticated) {
		return nil, &reasonError{err, why, false}
	}
	return nil, &reasonError{wrongTime, why, true}
}

// prove runs the checks of Verify that follow parsing. live says whether the token's times are valid.
func (v *Verifier) prove(ctx context.Context, t *token, live bool) (*Claims, error) {
	c, err := v.clusterOf(ctx, t)
	if err != nil {
		return nil, err
	}
	if c.keys != nil {
		t.signer = c.Name
	}
	return v.proveAt(ctx, c, t, live)
}

// proveAt runs the checks that follow once the token's cluster is found.
func (v *Verifier) proveAt(ctx context.Context, c *cluster, t *token, live bool) (*Claims, error) {
	v.ruleOutClones(ctx, c, t)
	if err := v.checkNotFormer(c, t.claims.Issuer); err != nil {
		return nil, fmt.Errorf("verifying service account token: %w: Kubernetes cluster %q accepts no tokens: %w",
			identity.ErrPrecondition, c.Name, err)
	}
	if !live && c.keys == nil {
		return nil, fmt.Errorf(
			"verifying service account token: %w: the token has expired or is not valid yet, so Kubernetes "+
				"(TokenReview) cannot check it. Use a new token, and check the clocks",
			identity.ErrUnavailable)
	}
	claims := t.claims.proven(c.Name)
	if err := c.checkGone(claims); err != nil {
		return nil, err
	}
	if live {
		if err := v.checkWithReview(ctx, c, t); err != nil {
			return nil, err
		}
	}
	// This is needed even after a TokenReview, which accepts the token of a finished pod.
	if c.api != nil && t.claims.namesPod() {
		if err := c.checkPod(ctx, claims); err != nil {
			return nil, err
		}
	}
	// Check again: an API server answers from a cache, and the watch may have reported the pod's end meanwhile.
	if err := c.checkGone(claims); err != nil {
		return nil, err
	}
	if live {
		v.remember(t)
	}
	if live && t.restrictionAt(c) == vaultlogin.Unrestricted { // no other token shows that pods can get SVIDs
		c.outcomes.accept(v.cfg.Now())
	}
	return claims, nil
}

// checkWithReview submits a token with valid times to a TokenReview, if its cluster uses them.
func (v *Verifier) checkWithReview(ctx context.Context, c *cluster, t *token) error {
	var err error
	switch {
	case t.needsReview(c):
		err = c.review(ctx, t)
	case c.Joined():
		err = c.reviewJoined(ctx, t)
	}
	if err == nil {
		return nil
	}

	return v.acceptRecreated(ctx, c, t, t.claims.explainExpiry(err, v.cfg.Now()))
}

// findByIssuer finds the cluster of a token among those that are registered with its issuer: by audience, then by key.
func (set *clusterSet) findByIssuer(ctx context.Context, t *token, now time.Time) (*cluster, error) {
	var candidates []*cluster
	registered := set.byIssuer[t.claims.Issuer]
	for _, c := range registered {
		if t.audienceAt(c) != "" {
			candidates = append(candidates, c)
		}
	}
	switch {
	case len(registered) == 0:
		return nil, refused(badIssuer,
			"the token's issuer %s matches no Kubernetes cluster (%d registered). To list them, run: `countersign "+
				"kube list`",
			short(t.claims.Issuer), len(set.all))
	case len(candidates) == 0:
		var wanted []string
		for _, c := range registered {
			wanted = append(wanted, fmt.Sprintf("%q", c.Audience))
		}
		slices.Sort(wanted)
		if t.vault == nil { // a Vault client's audience is no reason to change the registration
			t.noteAudience(ctx, registered, now)
		}
		return nil, refused(badAudience,
			"the token is for audience %s, not for %s. Set the audience of the pod's serviceAccountToken volume",
			short(strings.Join(t.claims.Audience, " ")), strings.Join(slices.Compact(wanted), " or "))
	}
	fits := t.matching(candidates)
	if len(fits) == 0 {
		var sources []*keySource
		for _, c := range candidates {
			if c.fault == nil && c.keys != nil {
				sources = append(sources, c.keys)
			}
		}
		refreshMissing(ctx, sources, t.kid)
		fits = t.matching(candidates)
	}
	switch len(fits) {
	case 0:
		return nil, t.explainMismatch(ctx, candidates)
	case 1:
		if set.belongsToOther(t, fits[0]) {
			return nil, refused(badKey,
				"the token has the issuer of Kubernetes cluster %q, but is signed with another cluster's key",
				fits[0].Name)
		}
		return fits[0], nil
	}
	return nil, fmt.Errorf("verifying service account token: %w: Kubernetes clusters %q and %q both have the token's "+
		"signing key. Before you delete either registration, run: `countersign check`",
		identity.ErrPrecondition, fits[0].Name, fits[1].Name)
}

// matching returns the candidates whose keys signed the token, or the one that has no keys and relies on TokenReview.
func (t *token) matching(candidates []*cluster) []*cluster {
	var out []*cluster
	for _, c := range candidates {
		if c.fault == nil && (c.keys == nil || c.keys.signed(t)) {
			out = append(out, c)
		}
	}
	return out
}

// refreshMissing refreshes the sources that lack the kid. It does so concurrently, so that a source that hangs does not
// delay the others. Each source keeps its own result.
func refreshMissing(ctx context.Context, sources []*keySource, kid string) {
	var wg sync.WaitGroup
	for _, s := range sources {
		if len(s.find(kid)) == 0 {
			wg.Go(func() { _ = s.refresh(ctx) })
		}
	}
	wg.Wait()
}

// explainMismatch says why no candidate matches. An unavailable candidate outweighs one that refuses, because the token
// may belong to it.
func (t *token) explainMismatch(ctx context.Context, candidates []*cluster) error {
	var refusal error
	for _, c := range candidates {
		if c.fault != nil {
			return fmt.Errorf("verifying service account token: %w: no token from Kubernetes cluster %q can be "+
				"verified: %v",
				identity.ErrUnavailable, c.Name, c.fault)
		}
		if len(c.keys.find(t.kid)) > 0 {
			refusal = refused(badKey, "the token is not signed by key %s of Kubernetes cluster %q. It was modified, "+
				"or comes from another cluster with the same issuer", short(t.kid), c.Name)
			continue
		}
		if ctx.Err() != nil {
			return fmt.Errorf("verifying service account token: %w: waiting for the JWKS of Kubernetes cluster %q: %w",
				errUnreachable, c.Name, ctx.Err())
		}
		n, fault := c.keys.status()
		if fault == nil && c.keys.needsIssuer.Load() { // The key may be newer than the last fetch.
			fault = c.keys.readSince(ctx, t.claims.IssuedAt.Time())
		}
		switch {
		case fault != nil:
			return fmt.Errorf("verifying service account token: its signing key %s is not known yet, and the JWKS "+
				"could not be fetched: %w%.0w", short(t.kid), fault, errUnreachable)
		case refusal == nil && c.keys.url == "":
			refusal = refused(badKey, "the token's key %s is not in the offline JWKS (%s) of Kubernetes cluster %q. "+
				"If the cluster has new keys, register it again with them",
				short(t.kid), prose.Count(n, "key", "keys"), c.Name)
		case refusal == nil:
			refusal = refused(badKey, "the token's key %s is not in the JWKS (%s) that Kubernetes cluster %q publishes",
				short(t.kid), prose.Count(n, "key", "keys"), c.Name)
		}
	}
	return refusal
}

// checkGone refuses the token of a pod that the watch saw go or finish.
func (c *cluster) checkGone(claims *Claims) error {
	if c.api == nil || !c.api.pods.isGone(claims.PodUID, c.api.cfg.Now()) {
		return nil
	}
	return errGone(claims)
}

func errGone(claims *Claims) error {
	return refused(podGone, "pod %s/%s (UID %s) of Kubernetes cluster %q is gone or has finished",
		claims.Namespace, claims.PodName, claims.PodUID, claims.Cluster)
}

// checkPod asks the API server about a pod that the watch does not know: the pod may be very new, or have ended before
// the watch began. If the API server does not answer, the earlier checks decide alone. Keys exist for exactly that
// case.
func (c *cluster) checkPod(ctx context.Context, claims *Claims) error {
	if !c.api.pods.missingFromWatch(claims.PodUID) {
		return nil
	}
	exists, err := c.api.podExists(ctx, claims.Namespace, claims.PodName, claims.PodUID)
	switch {
	case err != nil && errors.Is(ctx.Err(), context.Canceled):
		return fmt.Errorf("%w: asking Kubernetes cluster %q about pod %s/%s: %w",
			identity.ErrUnavailable, c.Name, claims.Namespace, claims.PodName, ctx.Err())
	case err != nil:
		c.api.cfg.Log.Debug("cannot look up a pod at the API server; relying on its token",
			"cluster", c.Name, "error", err)
		return nil
	case !exists:
		c.api.pods.remove(claims.PodUID) // so that its token costs one request, however often it is presented
		return errGone(claims)
	}
	return nil
}
