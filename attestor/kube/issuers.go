package kube

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/identity"
)

// A kube cluster may change the issuer of its tokens. Its API server then signs with the new issuer and accepts both
// for a time. If the new issuer is not registered, we recognize the cluster by its keys, which stay the same, and ask
// its API server whether the issuer is its own. A token is sent only to the API server of the one cluster that can have
// signed it, because the operator of any other could replay it.

const (
	// ownKeys is the URL at which every API server publishes its token keys.
	ownKeys = "https://kubernetes.default.svc/openid/v1/jwks"
	// maxIssuers bounds the issuers of one cluster that are remembered.
	maxIssuers = 8
)

// clusterOf finds the one cluster that issued the token.
func (v *Verifier) clusterOf(ctx context.Context, t *token) (*cluster, error) {
	set, now := v.clusters.Load().candidatesFor(t), v.cfg.Now()
	c, err := set.findByIssuer(ctx, t, now)
	var r *reasonError
	if errors.As(err, &r) && (r.why == badIssuer || r.why == badKey) {
		c, err = set.findBySigner(ctx, t, now, err)
	}
	if !errors.As(err, &r) || r.why != badKey {
		return c, err
	}
	same := set.byIssuer[t.claims.Issuer]
	t.noteUnknownKey(same, now)
	if len(same) == 1 && t.shown.byAgentOf(same[0].Name) {
		same[0].outcomes.refuse(now, "key %s is unknown. If the Kubernetes cluster has new keys, %s",
			short(t.kid), followKeys(same[0].Name))
	}
	return c, err
}

// signers returns the keys that identify the cluster's tokens: the registered keys, or else those of its API server. It
// returns nil if there are neither.
func (c *cluster) signers() *keySource {
	if c.keys == nil && c.api != nil {
		return c.api.own
	}
	return c.keys
}

// findBySigner finds the cluster of a token whose issuer is unregistered, or is registered only for other clusters. It
// returns refusal if no cluster matches.
func (set *clusterSet) findBySigner(ctx context.Context, t *token, now time.Time, refusal error) (*cluster, error) {
	var candidates []*cluster
	for _, c := range set.all {
		if c.fault == nil && c.signers() != nil && t.audienceAt(c) != "" &&
			!slices.Contains(c.Issuers(), t.claims.Issuer) {
			candidates = append(candidates, c)
		}
	}
	fits := t.signedFor(candidates)
	var ask []*keySource
	for _, c := range candidates {
		if n, _ := c.signers().status(); n == 0 || len(fits) == 0 {
			ask = append(ask, c.signers())
		}
	}
	refreshMissing(ctx, ask, t.kid)
	fits = t.signedFor(candidates)

	issuer := short(t.claims.Issuer)
	if len(fits) > 1 {
		return nil, errAmbiguousKey(issuer, fits[0], fits[1])
	}
	for _, c := range candidates { // a cluster whose keys could not be read may have signed it too
		n, fault := c.signers().status()
		if c.api == nil || fault == nil || slices.Contains(fits, c) || len(fits) > 0 && n > 0 ||
			len(fits) == 0 && errors.Is(fault, errForbidden) {
			continue
		}
		return nil, errSignerUnknown(issuer, c, fault)
	}
	if len(fits) == 0 {
		return nil, refusal
	}
	if t.needsReview(fits[0]) { // the token will be sent to its API server
		if c, err := set.signedByOther(ctx, t, fits[0], now, refusal); c != nil || err != nil {
			return c, err
		}
	}
	err := fits[0].checkIssuer(ctx, t.claims.Issuer)
	if errors.Is(err, identity.ErrUnauthenticated) {
		t.signer = fits[0].Name
		fits[0].outcomes.refuse(now, "issuer %s is not registered. To add it, %s", issuer, alsoIssuer)
	}
	return fits[0], err
}

// signedByOther makes sure that no other cluster signed a token before fit's API server sees it. It is not enough that
// fit publishes the key: an API server's operator could publish another cluster's public keys in order to receive its
// pods' tokens. The other clusters' keys must therefore have been read after the token was issued.
//
// If another cluster signed the token and is registered with its issuer, signedByOther returns that cluster.
func (set *clusterSet) signedByOther(ctx context.Context, t *token, fit *cluster, now time.Time,
	refusal error) (*cluster, error) {
	issued := now
	if t.claims.IssuedAt != nil {
		issued = t.claims.IssuedAt.Time()
	}
	type other struct {
		*cluster
		keys  *keySource
		fault error
	}
	var others []*other
	var wg sync.WaitGroup
	ownAudience := t.audienceAt(fit) == fit.Audience // any cluster may have tokens for a further audience
	for _, c := range set.all {
		if c == fit || (ownAudience && t.audienceAt(c) == "") {
			continue
		}
		o := &other{cluster: c, keys: c.signers()}
		if o.keys != nil && o.keys.url == "" && c.api != nil { // its registered keys may be outdated
			o.keys = c.api.own
		}
		others = append(others, o)
		if o.keys != nil {
			wg.Go(func() { o.fault = o.keys.readSince(ctx, issued) })
		}
	}
	wg.Wait()
	issuer := short(t.claims.Issuer)
	for _, o := range others {
		registered := slices.Contains(o.Issuers(), t.claims.Issuer)
		switch {
		case o.keys == nil:
		case o.keys.signed(t) && registered:
			return set.findByIssuer(ctx, t, now)
		case o.keys.signed(t):
			return nil, errAmbiguousKey(issuer, fit, o.cluster)
		case o.keys.url == "" && registered: // either its keys changed or the token is not its own
			return nil, refusal
		case o.fault != nil && (registered || o.cluster.keys == nil || o.cluster.keys.url != ""):
			return nil, errSignerUnknown(issuer, o.cluster, o.fault)
		}
	}
	return nil, nil
}

func errAmbiguousKey(issuer string, a, b *cluster) error {
	return fmt.Errorf("verifying service account token: %w: the issuer %s is not registered. Kubernetes clusters %q "+
		"and %q share a signing key. For the cluster with that issuer, %s",
		identity.ErrPrecondition, issuer, a.Name, b.Name, alsoIssuer)
}

func errSignerUnknown(issuer string, c *cluster, fault error) error {
	return fmt.Errorf("verifying service account token: %w: cannot tell which cluster has the issuer %s. The keys of "+
		"Kubernetes cluster %q could not be checked (%v). To register the issuer, %s",
		errUnreachable, issuer, c.Name, fault, alsoIssuer)
}

// belongsToOther reports whether the known keys attribute a token to another cluster than c, which has no registered
// keys and matched by issuer alone. Clusters can share an issuer.
func (set *clusterSet) belongsToOther(t *token, c *cluster) bool {
	if c.keys != nil || c.api == nil || c.api.own.signed(t) {
		return false
	}
	if n, _ := c.api.own.status(); n == 0 {
		return false
	}
	return slices.ContainsFunc(set.all, func(o *cluster) bool {
		return o != c && o.signers() != nil && o.signers().signed(t)
	})
}

func (t *token) signedFor(candidates []*cluster) (out []*cluster) {
	for _, c := range candidates {
		if c.signers().signed(t) {
			out = append(out, c)
		}
	}
	return out
}

// alsoIssuer tells operators how to register a further issuer.
const alsoIssuer = "repeat \"countersign kube add NAME\" with --replace and an --issuer for each issuer"

// checkIssuer decides on a token that the cluster signed, but whose issuer is not registered for it.
func (c *cluster) checkIssuer(ctx context.Context, issuer string) error {
	switch {
	case c.api == nil:
		return refused(badIssuer,
			"Kubernetes cluster %q signed the token, but the issuer %s is not registered for that cluster. To "+
				"register it, %s",
			c.Name, short(issuer), alsoIssuer)
	case c.TokenReview: // the review checks the issuer of every token
		return nil
	}
	known, err := c.api.hasIssuer(ctx, issuer)
	switch {
	case err != nil:
		return fmt.Errorf("verifying service account token: the issuer %s is not registered for Kubernetes cluster "+
			"%q. Asking its API server about the issuer failed: %w", short(issuer), c.Name, err)
	case !known:
		return refused(badIssuer,
			"Kubernetes cluster %q signed the token, but the issuer %s is neither registered nor reported by the API "+
				"server",
			c.Name, short(issuer))
	}
	return nil
}

// issuerHistory holds the issuers that an API server has announced since this member first asked. Tokens of an earlier
// issuer stay valid until they expire.
type issuerHistory struct {
	asked sharedRequest

	mu  sync.Mutex
	all []string // the present one last
}

// hasIssuer reports whether the issuer is one of the API server's. An unknown issuer causes a request, with the same
// rate limit as for keys.
func (a *apiServer) hasIssuer(ctx context.Context, issuer string) (bool, error) {
	if slices.Contains(a.issuers(), issuer) {
		return true, nil
	}
	err := a.refreshIssuer(ctx)
	if slices.Contains(a.issuers(), issuer) {
		return true, nil
	}
	return false, err
}

func (a *apiServer) issuers() []string {
	a.issuerHistory.mu.Lock()
	defer a.issuerHistory.mu.Unlock()
	return a.issuerHistory.all
}

// refreshIssuer asks the API server for its issuer (OpenID Connect Discovery 1.0, section 4). It returns the error of
// the latest attempt.
func (a *apiServer) refreshIssuer(ctx context.Context) error {
	owner := fmt.Sprintf("Kubernetes cluster %q", a.cluster)
	return a.issuerHistory.asked.do(ctx, &a.cfg, "issuer", owner, func(ctx context.Context) error {
		issuer, err := a.discover(ctx)
		n := &a.issuerHistory
		n.mu.Lock()
		defer n.mu.Unlock()
		if err == nil && (len(n.all) == 0 || n.all[len(n.all)-1] != issuer) {
			all := slices.DeleteFunc(slices.Clone(n.all), func(s string) bool { return s == issuer })
			n.all = append(all[max(0, len(all)-maxIssuers+1):], issuer)
		}
		return err
	})
}

const (
	discoveryPath  = "/.well-known/openid-configuration"
	discoveryRight = "ClusterRole system:service-account-issuer-discovery"
)

func (a *apiServer) discover(ctx context.Context) (string, error) {
	client, err := a.client()
	if err != nil {
		return "", err
	}
	var doc struct {
		Issuer string `json:"issuer"`
	}
	if err := client.call(ctx, http.MethodGet, discoveryPath, nil, &doc); err != nil {
		return "", a.failure(client, "asking for the issuer", discoveryRight, err, "")
	}
	if doc.Issuer = strings.TrimSpace(doc.Issuer); doc.Issuer == "" || len(doc.Issuer) > 1<<10 {
		return "", fmt.Errorf("%w: the API server of Kubernetes cluster %q did not report a token issuer",
			identity.ErrUnavailable, a.cluster)
	}
	return doc.Issuer, nil
}
