package kube

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4"
	lru "github.com/hashicorp/golang-lru/v2"

	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/textfile"
)

// Limits of a JWKS; that of a real cluster has two or three keys in 2 KiB.
const (
	maxJWKSBytes = 1 << 20
	maxJWKSKeys  = 256
	minRSABits   = 2048
	maxRSABits   = 8192
)

// keySet holds the keys of one JWKS by their kid. It is immutable.
type keySet map[string][]jose.JSONWebKey

// keySource provides the keys of one cluster or identity provider. Its JWKS is either held offline, or fetched
// periodically and whenever a token has an unknown kid.
type keySource struct {
	cfg        Config
	cluster    string // or the provider's name
	ofProvider bool
	issuer     string // if set, url is that of its discovery document
	offline    []byte
	url        string // empty: offline
	caPEM      []byte
	kubeconfig string
	api        *apiServer   // may be nil
	http       *http.Client // nil: fetch through api only
	fetched    sharedRequest
	// needsIssuer means that the API server lacks the key of the kubeconfig's token. Only renew fetches such keys.
	needsIssuer atomic.Bool

	mu   sync.Mutex
	keys keySet
	read time.Time // the start of the last successful fetch
	// stored is what fallBackOn was given last.
	stored []byte
	// seen has the Unix time at which keys verified a token, by its SHA-256. It is replaced with keys.
	seen *lru.Cache[[sha256.Size]byte, int64]
}

// maxSeen bounds the cache of verified signatures, at 260 bytes per token. A pod presents the same token for most of an
// hour, with every JWT-SVID and renewal, and the result cannot change while the keys stay the same. All other checks
// run each time. Agents move between the members, so each member comes to see the tokens of the whole kube cluster,
// which Kubernetes limits to 150,000 pods.
const maxSeen = 150_000

// seenFor is how long a signature stays in the cache at least, if there is room. Pods get new tokens all the time, so
// without it the smallest kube cluster would fill its cache in the end.
const seenFor = time.Hour

// setKeys installs keys and empties the cache of verified signatures.
func (s *keySource) setKeys(keys keySet) {
	seen, _ := lru.New[[sha256.Size]byte, int64](maxSeen) // fails only for a size that is not positive
	s.keys, s.seen = keys, seen
}

// signed reports whether one of the keys signed the token.
func (s *keySource) signed(t *token) bool {
	s.mu.Lock()
	keys, seen := s.keys[t.kid], s.seen
	s.mu.Unlock()
	if len(keys) == 0 {
		return false
	}
	if _, ok := seen.Get(t.sum); ok {
		return true
	}
	if !t.signedBy(keys) {
		return false
	}
	now := s.cfg.Now().Unix()
	for range 2 { // more than are added, so that the cache shrinks after a burst
		if sum, at, ok := seen.GetOldest(); ok && max(now-at, at-now) > int64(seenFor.Seconds()) {
			seen.Remove(sum)
		}
	}
	seen.Add(t.sum, now)
	return true
}

// newKeySource returns an error if the registration is invalid. It fetches nothing.
func newKeySource(cfg Config, k *identity.KubeCluster, api *apiServer) (*keySource, error) {
	s := &keySource{
		cfg: cfg, cluster: k.Name, offline: k.JWKS, url: k.JWKSURL, caPEM: k.CAPEM, kubeconfig: k.Kubeconfig, api: api,
	}
	if len(k.JWKS) > 0 {
		keys, err := parseJWKS(k.JWKS)
		if err != nil {
			return nil, fmt.Errorf(
				"%w: the JWKS of Kubernetes cluster %q is invalid (%v). Use the output of: `kubectl get --raw "+
					"/openid/v1/jwks`",
				identity.ErrInvalid, k.Name, err)
		}
		s.url = ""
		s.setKeys(keys)
		return s, nil
	}
	u, err := url.Parse(k.JWKSURL)
	if err != nil || u.Scheme != "https" || u.Host == "" || u.User != nil {
		return nil, fmt.Errorf(
			"%w: the JWKS URL of Kubernetes cluster %q must have the form https://HOST/PATH, without a user or "+
				"password",
			identity.ErrInvalid, k.Name)
	}
	if s.http, err = newKeyClient(k.CAPEM); err != nil {
		return nil, fmt.Errorf("%w: the CA for the JWKS URL of Kubernetes cluster %q is invalid: %v",
			identity.ErrInvalid, k.Name, err)
	}
	return s, nil
}

// newKeyClient returns a client that trusts caPEM, or the system's roots if that is empty.
func newKeyClient(caPEM []byte) (_ *http.Client, err error) {
	var roots *x509.CertPool
	if len(caPEM) > 0 {
		if roots, err = certfile.Pool(caPEM); err != nil {
			return nil, err
		}
	}
	return keyClientWith(roots), nil
}

func keyClientWith(roots *x509.CertPool) *http.Client {
	t := &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots}
	return &http.Client{
		CheckRedirect: refuseRedirect,
		Transport: &http.Transport{
			Proxy: http.ProxyFromEnvironment, TLSClientConfig: t, ForceAttemptHTTP2: true,
			MaxIdleConns: 1, IdleConnTimeout: 30 * time.Second, MaxResponseHeaderBytes: 64 << 10,
		},
	}
}

// owner names the cluster or provider in messages.
func (s *keySource) owner() string {
	if s.ofProvider {
		return fmt.Sprintf("provider %q", s.cluster)
	}
	return fmt.Sprintf("Kubernetes cluster %q", s.cluster)
}

// errNotPublished means that a server has no keys at their address.
var errNotPublished = errors.New("HTTP 404 (expected 200)")

// errForbidden means that an API server does not let this member read its keys.
var errForbidden = errors.New("access denied. Use a kubeconfig whose user has ClusterRole " +
	"system:service-account-issuer-discovery, or use \"countersign kube join NAME\"")

// refuseRedirect stops redirects: keys from another URL are not the cluster's, and credentials must not be sent there.
func refuseRedirect(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }

// madeFrom reports whether k would yield the same source. It is false for a nil source.
func (s *keySource) madeFrom(k *identity.KubeCluster) bool {
	return s != nil && bytes.Equal(s.offline, k.JWKS) && (len(s.offline) > 0 || s.url == k.JWKSURL) &&
		bytes.Equal(s.caPEM, k.CAPEM) && s.kubeconfig == k.Kubeconfig
}

func (s *keySource) find(kid string) []jose.JSONWebKey {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.keys[kid]
}

func (s *keySource) current() keySet {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.keys
}

func (s *keySource) status() (keys int, fault error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, k := range s.keys {
		keys += len(k)
	}
	return keys, s.fetched.lastError()
}

// refresh fetches the JWKS unless that was tried less than FetchInterval ago. It returns the error of the latest
// attempt. Concurrent callers share one fetch. Any token can cause it, so it leaves a kubeconfig's issuer alone.
func (s *keySource) refresh(ctx context.Context) error {
	if s.needsIssuer.Load() {
		return s.fetched.lastError()
	}
	return s.fetchShared(ctx, s.cfg.FetchInterval, forCaller)
}

// renew is refresh on the member's own initiative, so it may ask the issuer.
func (s *keySource) renew(ctx context.Context) error {
	interval := s.cfg.FetchInterval
	if s.needsIssuer.Load() { // The limit is for callers, and they cannot cause this fetch.
		interval = 0
	}
	err := s.fetchShared(ctx, interval, forMember)
	if errors.Is(err, errAwaitsIssuer) { // It has shared a caller's attempt, which left the issuer out.
		return s.fetchShared(ctx, 0, forMember)
	}
	return err
}

// fetchShared fetches the JWKS unless that was tried less than interval ago.
func (s *keySource) fetchShared(ctx context.Context, interval time.Duration, why fetchReason) error {
	if s.url == "" {
		return nil
	}
	cfg := s.cfg
	cfg.FetchInterval = interval
	return s.fetched.do(ctx, &cfg, "JWKS", s.owner(), func(ctx context.Context) error { return s.fetchKeys(ctx, why) })
}

// readSince makes sure that the keys were read after a token was issued, because a signer publishes its key before
// using it. It fetches at once, unless the last attempt failed: then the rate limit of refresh applies.
func (s *keySource) readSince(ctx context.Context, issued time.Time) error {
	s.mu.Lock()
	read := s.read
	s.mu.Unlock()
	if s.url == "" || read.After(issued.Add(leeway)) {
		return nil
	}
	if s.needsIssuer.Load() {
		return fmt.Errorf("%w: %w", identity.ErrUnavailable, errAwaitsIssuer)
	}
	if s.fetched.lastError() != nil {
		return s.refresh(ctx)
	}
	return s.fetchShared(ctx, 0, forCaller)
}

func (s *keySource) fetchKeys(ctx context.Context, why fetchReason) error {
	began := s.cfg.Now()
	keys, err := s.fetch(ctx, why)
	if err != nil {
		if errors.Is(err, errForbidden) || errors.Is(err, errNotPublished) || errors.Is(err, errAwaitsIssuer) {
			err = fmt.Errorf("%w: fetching JWKS of %s: %w", identity.ErrUnavailable, s.owner(), err)
		} else { // do not pass on other sentinels that err wraps
			err = fmt.Errorf("%w: fetching JWKS of %s: %v", identity.ErrUnavailable, s.owner(), err)
		}
		level := slog.LevelWarn
		if s.http == nil && s.kubeconfig != identity.KubeconfigJoined { // the registration does not rely on these keys
			level = slog.LevelDebug
		}
		message, key := "cannot fetch the keys of a Kubernetes cluster; still using the cached keys", "cluster"
		if s.ofProvider {
			message, key = "cannot fetch the keys of an identity provider", "provider"
		}
		s.cfg.Log.Log(context.Background(), level, message, key, s.cluster, "error", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	// Keys that are no longer published are no longer trusted. While fetches fail, the old keys stay in use without a
	// time limit, because pods must be able to renew while the API server is down. Providers have maxKeyAge.
	if err == nil {
		s.read = began
	}
	if err == nil && !reflect.DeepEqual(s.keys, keys) {
		s.setKeys(keys)
	}
	return err
}

func (s *keySource) fetch(ctx context.Context, why fetchReason) (keySet, error) {
	client, from := s.http, s.url
	var api *apiClient // set if the keys come from the API server
	if s.api != nil {
		c, err := s.api.client()
		if err != nil && client == nil {
			return nil, err
		}
		if err == nil {
			if via, ok := c.serves(s.url); ok {
				api, client, from = c, c.http, via
			}
		}
	}
	if s.issuer != "" {
		doc, err := s.discovery(ctx, s.issuer)
		if err != nil {
			return nil, err
		}
		if from = doc.Keys; !identity.IsHTTPS(from) {
			return nil, fmt.Errorf("%s has no jwks_uri of the form https://HOST/PATH", s.url)
		}
	}
	b, err := s.get(ctx, client, from)
	if err != nil {
		return nil, err
	}
	keys, err := parseJWKS(b)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", identity.RedactURL(from), err)
	}
	if s.kubeconfig == identity.KubeconfigJoined {
		return s.api.joinedKeys(ctx, keys)
	}
	if api != nil && s != s.api.own { // the registration relies on these keys
		return s.kubeconfigKeys(ctx, api, keys, why)
	}
	return keys, nil
}

// get reads a JSON document. It cuts off a longer one after maxJWKSBytes+1.
func (s *keySource) get(ctx context.Context, client *http.Client, from string) ([]byte, error) {
	shown := identity.RedactURL(from)
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, from, nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Accept", "application/jwk-set+json, application/json")
	req.Header.Set("User-Agent", userAgent)
	resp, err := client.Do(req)
	if err != nil && s.kubeconfig == identity.KubeconfigJoined {
		return nil, fmt.Errorf("%w. If the API server is up, %s", err, joinAgain(s.cluster))
	}
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	refused := resp.StatusCode == http.StatusUnauthorized || resp.StatusCode == http.StatusForbidden
	switch {
	case resp.StatusCode >= 300 && resp.StatusCode < 400:
		return nil, fmt.Errorf("%s redirects (HTTP %d), and redirects are not followed. Use the final URL",
			shown, resp.StatusCode)
	case refused && s.kubeconfig == identity.KubeconfigJoined:
		return nil, fmt.Errorf("%s returned HTTP %d. To restore access, %s",
			shown, resp.StatusCode, joinAgain(s.cluster))
	case resp.StatusCode == http.StatusUnauthorized && s.api != nil && client != s.http:
		return nil, withCause{fmt.Errorf("%s returned HTTP 401. The credentials in kubeconfig %s were rejected. "+
			"Renew them", shown, s.kubeconfig), errForbidden}
	case refused && !s.ofProvider:
		return nil, fmt.Errorf("%s returned HTTP %d: %w", shown, resp.StatusCode, errForbidden)
	case resp.StatusCode == http.StatusNotFound:
		return nil, fmt.Errorf("%s returned %w", shown, errNotPublished)
	case resp.StatusCode != http.StatusOK:
		return nil, fmt.Errorf("%s returned HTTP %d (expected 200)", shown, resp.StatusCode)
	}
	b, err := io.ReadAll(io.LimitReader(resp.Body, maxJWKSBytes+1))
	if err == nil {
		err = ctx.Err() // a server that sees us cancel may end a truncated response cleanly
	}
	if err != nil {
		return nil, fmt.Errorf("reading %s: %w", shown, err)
	}
	if len(b) <= maxJWKSBytes { // a longer one was cut off, and must stay too long
		if b, err = textfile.Value(b); err != nil { // somebody may have uploaded it from an editor
			return nil, fmt.Errorf("reading %s: %w", shown, err)
		}
	}
	return b, nil
}

// run fetches at once, so that the first pod need not wait, and then every RefreshInterval. It fetches an issuer's keys
// more often, because a token with a new key has to wait for that.
func (s *keySource) run(ctx context.Context) {
	t := time.NewTicker(max(s.cfg.RefreshInterval/issuerFetches, time.Nanosecond))
	defer t.Stop()
	for tick := 0; ; tick++ {
		if tick%issuerFetches == 0 || s.needsIssuer.Load() {
			_ = s.renew(ctx) // renew logs the error and keeps it for Status
		}
		select {
		case <-ctx.Done():
			return
		case <-t.C:
		}
	}
}

// parseJWKS reads a JWK Set (RFC 7517 section 5). It skips keys of unknown types, as the RFC asks, and rejects a set
// that has a private or symmetric key. It ignores the certificates beside a key. Errors never quote the input.
func parseJWKS(b []byte) (keySet, error) {
	if len(b) > maxJWKSBytes {
		return nil, fmt.Errorf("the JWKS is larger than %d bytes", maxJWKSBytes)
	}
	var raw struct {
		Keys []json.RawMessage `json:"keys"`
		URI  any               `json:"jwks_uri"`
		Type any               `json:"kty"`
	}
	if err := json.Unmarshal(b, &raw); err != nil {
		return nil, errors.New("the document is not a JWKS (JSON with a list of keys)" + whyNoJSON(b, err))
	}
	switch {
	case raw.Keys == nil && raw.URI != nil:
		return nil, errors.New("this is an OIDC discovery document, not a JWKS. Use the document at its jwks_uri")
	case raw.Keys == nil && raw.Type != nil:
		return nil, errors.New("the document is one key, not a JWKS. Wrap the key in {\"keys\": [...]}")
	}
	if len(raw.Keys) > maxJWKSKeys {
		return nil, fmt.Errorf("the JWKS has too many keys (%d, the limit is %d)", len(raw.Keys), maxJWKSKeys)
	}
	keys := make(keySet)
	for i, r := range raw.Keys {
		public, private := pubkeys.PublicKey(r)
		var k jose.JSONWebKey
		if public == nil {
			// One that cannot be parsed is skipped, because an earlier release may have stored it beside good keys.
			if private && fips.Exempt(func() error { return k.UnmarshalJSON(r) }) == nil {
				return nil, pubkeys.PrivateKeyError(i + 1)
			}
			continue
		}
		if fips.Exempt(func() error { return k.UnmarshalJSON(public) }) != nil {
			continue
		}
		if !k.Valid() || k.KeyID == "" || k.Use != "" && k.Use != "sig" || !usable(k.Key) {
			continue
		}
		keys[k.KeyID] = append(keys[k.KeyID], k)
	}
	if len(keys) == 0 {
		return nil, fmt.Errorf(
			"the JWKS has no usable key (%d checked). Keys must be RSA (%d bits or more) or ECDSA, and have a kid",
			len(raw.Keys), minRSABits)
	}
	return keys, nil
}

// whyNoJSON does not pass on the decoder's message, which may quote a private key.
func whyNoJSON(b []byte, err error) string {
	syntax, ok := errors.AsType[*json.SyntaxError](err)
	switch {
	case bytes.Contains(b, []byte("-----BEGIN ")):
		return ", but PEM"
	case ok:
		return fmt.Sprintf(". The JSON is invalid at line %d", 1+bytes.Count(b[:max(0, syntax.Offset-1)], []byte("\n")))
	}
	return ""
}

func usable(key any) bool {
	switch k := key.(type) {
	case *rsa.PublicKey:
		return k.N.BitLen() >= minRSABits && k.N.BitLen() <= maxRSABits && k.E >= 3 && k.E&1 == 1
	case *ecdsa.PublicKey:
		return true
	}
	return false
}

// signedBy reports whether one of the keys signed the token, with the algorithm that the key is published for.
func (t *token) signedBy(keys []jose.JSONWebKey) bool {
	jws := t.jws
	if jws == nil {
		var err error
		if jws, err = jose.ParseSignedCompact(string(t.raw), allowedAlgorithms()); err != nil {
			return false
		}
	}
	return slices.ContainsFunc(keys, func(k jose.JSONWebKey) bool {
		if k.Algorithm != "" && k.Algorithm != string(t.alg) {
			return false
		}
		_, err := jws.Verify(k.Key)
		return err == nil
	})
}
