package kube

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/time/rate"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/identity"
)

// This file has the ways in which the port for Vault's clients verifies a token differently from Verify.

const (
	// maxAccountTokenLife bounds a token that names no pod, because no pod's end withdraws it.
	maxAccountTokenLife = time.Hour
	// vaultReviewLife is how long the result of a TokenReview is reused, from the time of asking.
	vaultReviewLife = 10 * time.Second
	// vaultReviewRate is the port's budget of TokenReviews per second, for each member and API server.
	vaultReviewRate  = 200
	vaultReviewBurst = 400
	// vaultReviewReserve is the part of the burst that is kept for tokens that a known key has signed. Anybody can
	// cause reviews for a cluster that is registered without keys.
	vaultReviewReserve = vaultReviewBurst / 2
	// maxVaultReviews is more than the budget allows within vaultReviewLife.
	maxVaultReviews = 4096
)

// VerifyForVault is Verify for the port for Vault's clients, which also accepts the tokens that the settings name. A
// restricted token always needs a TokenReview, and the caller must never issue an SVID for it. The claims of a token
// that names no pod have no node either. The error wraps identity.ErrExhausted if the port has used up its budget of
// reviews.
func (v *Verifier) VerifyForVault(ctx context.Context, raw string,
	settings vaultlogin.Settings) (*Claims, vaultlogin.Restriction, error) {
	t, err := v.readUnbound([]byte(raw))
	if err != nil {
		return nil, 0, err
	}
	if t.claims.namesPod() {
		err = t.claims.checkBinding()
	} else {
		err = t.claims.checkAccountLife()
	}
	if err != nil {
		return nil, 0, err
	}
	if err := t.claims.checkTimes(v.cfg.Now()); err != nil {
		return nil, 0, err
	}

	t.vault = &settings
	set := v.clusters.Load()
	c, err := v.clusterOf(ctx, t)
	if err != nil {
		return nil, 0, set.explainVaultRefusal(t, err)
	}
	if err := t.checkVaultSettings(c); err != nil {
		return nil, 0, err
	}
	if err := set.checkReviewer(t, c); err != nil {
		return nil, 0, err
	}

	claims, err := v.proveAt(ctx, c, t, true)
	return claims, t.restrictionAt(c), err
}

func (c *tokenClaims) checkAccountLife() error {
	if c.IssuedAt == nil {
		return refused(notBound, "the token names no pod, and has no time of issue (iat)")
	}
	if life := c.Expiry.Time().Sub(c.IssuedAt.Time()); life > maxAccountTokenLife {
		return refused(notBound, "the token of %s names no pod and lasts %v, but %s accepts at most %v. Configure "+
			"the client to request a shorter lifetime",
			c.username(), life, vaultlogin.AccountTokensSetting, maxAccountTokenLife)
	}
	return nil
}

// audienceAt returns the audience for which the cluster accepts the token at this port, or "" if there is none.
func (t *token) audienceAt(c *cluster) string {
	if c.Audience != "" && t.claims.Audience.Contains(c.Audience) {
		return c.Audience
	}
	if t.vault != nil {
		for _, further := range t.vault.Audiences[c.Name] {
			if t.claims.Audience.Contains(further) {
				return further
			}
		}
	}
	return ""
}

func (t *token) restrictionAt(c *cluster) vaultlogin.Restriction {
	switch {
	case !t.claims.namesPod():
		return vaultlogin.AccountToken
	case t.audienceAt(c) != c.Audience:
		return vaultlogin.FurtherAudience
	}
	return vaultlogin.Unrestricted
}

// needsReview reports whether the cluster's keys cannot decide alone, not even during an outage.
func (t *token) needsReview(c *cluster) bool {
	return c.TokenReview || t.restrictionAt(c) != vaultlogin.Unrestricted
}

// checkVaultSettings names all the settings that the token lacks, because each change of them costs a restart.
func (t *token) checkVaultSettings(c *cluster) error {
	var faults, remedies []string
	why := notBound
	if t.audienceAt(c) == "" {
		why = badAudience
		faults = append(faults, "is for audience "+short(strings.Join(t.claims.Audience, " ")))
		remedies = append(remedies, "the audience to "+vaultlogin.AudiencesSetting)
	}
	if !t.claims.namesPod() && !slices.Contains(t.vault.AccountTokens, c.Name) {
		faults = append(faults, "names no pod")
		remedies = append(remedies, "the cluster to "+vaultlogin.AccountTokensSetting)
	}
	if len(faults) == 0 {
		return nil
	}

	return refused(why, "the token of %s %s. If Vault clients in Kubernetes cluster %q should log in with such "+
		"tokens, add %s", t.claims.username(), strings.Join(faults, " and "), c.Name, strings.Join(remedies, " and "))
}

// explainVaultRefusal names the missing settings if they are the reason why clusterOf found no cluster.
func (set *clusterSet) explainVaultRefusal(t *token, refusal error) error {
	r, ok := errors.AsType[*reasonError](refusal)
	if !ok {
		return refusal
	}

	likely := set.signersOf(t)
	if len(likely) == 0 && r.why == badAudience {
		likely = set.byIssuer[t.claims.Issuer]
	}
	if len(likely) == 0 || t.audienceAt(likely[0]) != "" {
		return refusal
	}
	return t.checkVaultSettings(likely[0])
}

// signersOf returns the clusters whose known keys have signed the token, whatever their issuers and audiences.
func (set *clusterSet) signersOf(t *token) []*cluster {
	return slices.DeleteFunc(slices.Clone(set.all), func(c *cluster) bool {
		return c.signers() == nil || !c.signers().signed(t)
	})
}

// checkReviewer makes sure that a token that needs a review can safely be sent to the cluster's API server.
//
// clusterOf compares only the clusters that accept the token's audience. But many clusters share the audience of their
// API servers, and the operator of one could publish another's public keys in order to receive credentials for it.
func (set *clusterSet) checkReviewer(t *token, c *cluster) error {
	if t.needsReview(c) && c.api == nil {
		return fmt.Errorf("verifying service account token: %w: the token needs a TokenReview, but Kubernetes "+
			"cluster %q is registered without a kubeconfig. Give the cluster a kubeconfig, or join it",
			identity.ErrUnavailable, c.Name)
	}
	if t.audienceAt(c) == c.Audience {
		return nil
	}

	for _, other := range set.signersOf(t) {
		if other.Name != c.Name {
			return refused(badKey, "Kubernetes cluster %q has the token's signing key, so the token is not sent to "+
				"the API server of %q. A cluster in %s needs a signing key of its own",
				other.Name, c.Name, vaultlogin.AudiencesSetting)
		}
	}
	return nil
}

// vaultReviews holds the port's budget and its recent reviews for one API server.
type vaultReviews struct {
	budget *rate.Limiter
	recent *lru.Cache[reviewKey, *sharedRequest]
}

type reviewKey struct {
	token    [sha256.Size]byte
	audience string
}

func newVaultReviews() vaultReviews {
	recent, _ := lru.New[reviewKey, *sharedRequest](maxVaultReviews) // fails only for a size that is not positive
	return vaultReviews{budget: rate.NewLimiter(vaultReviewRate, vaultReviewBurst), recent: recent}
}

// reviewForVault reuses a recent review, because the port verifies the token at every request. It also reuses a
// rejection, so that the client of a deleted account cannot use up the budget.
func (c *cluster) reviewForVault(ctx context.Context, t *token) error {
	reviews, cfg := c.api.vaultReviews, c.api.cfg
	cfg.FetchInterval = vaultReviewLife
	key, request := reviewKey{t.sum, t.audienceAt(c)}, &sharedRequest{}
	if earlier, ok, _ := reviews.recent.PeekOrAdd(key, request); ok {
		request = earlier
	}

	owner := fmt.Sprintf("Kubernetes cluster %q", c.Name)
	return request.do(ctx, &cfg, "TokenReview", owner, func(ctx context.Context) (err error) {
		eligible := reviews.budget.TokensAt(cfg.Now()) > vaultReviewReserve || c.signers().signed(t)
		if eligible && reviews.budget.AllowN(cfg.Now(), 1) {
			err = c.askForReview(ctx, t)
		} else {
			// This is not ErrUnavailable, on which a joined cluster would do without reviews.
			err = fmt.Errorf("%w: Vault clients need more than %d TokenReviews per second from %s",
				identity.RefusedRate, vaultReviewRate, owner)
		}
		if err != nil && !errors.Is(err, identity.ErrUnauthenticated) {
			reviews.recent.Remove(key)
		}
		return err
	})
}
