package kube

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4"
	authv1 "k8s.io/api/authentication/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/client-go/rest"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/shellword"
)

// A joined cluster has no kubeconfig file. Its record has the API server's address and CA, and a sealed token.
// docs/dev/KUBERNETES.md has the design.

const (
	// maxStoredJWKS bounds what an API server can make the members replicate.
	maxStoredJWKS = 64 << 10
	// lapseAfter is how long an API server must refuse the members' token before that is a lapse. One that is starting,
	// or whose clock is behind, refuses a good token for a moment.
	lapseAfter = 10 * time.Second
)

// joinedAccess is how the members reach a joined cluster.
type joinedAccess struct {
	client *apiClient                           // is never replaced, because another address gets another apiServer
	record atomic.Pointer[identity.KubeCluster] // has the present token

	// newToken ends the backoff of the watches, because a join should repair a lapse at once.
	newToken retry.Broadcast
	// reviewFailed is when reviewJoined last got no answer.
	reviewFailed atomic.Pointer[time.Time]
	// notHome is set once ruleOutClones has shown that this is not the members' own API server.
	notHome atomic.Bool
}

// rejoined returns a channel that is closed when the cluster has a new token. With a kubeconfig, that never happens.
func (a *apiServer) rejoined() <-chan struct{} {
	if a.joined == nil {
		return nil
	}
	return a.joined.newToken.Changed()
}

// joinAgain is the cure for a joined cluster whose token or rights are gone.
func joinAgain(cluster string) string {
	return "join the cluster again: `countersign kube join " + shellword.Quote(cluster) + "`"
}

// newJoinedClient returns a client for the record's API server and for no other. It calls token for each request,
// and answered with the status of each answer.
func newJoinedClient(k *identity.KubeCluster, token func() ([]byte, error), answered func(int)) (*apiClient, error) {
	cfg := &rest.Config{
		Host: k.APIServer, TLSClientConfig: rest.TLSClientConfig{CAData: k.CAPEM, ServerName: k.APIServerName},
	}
	cfg.Wrap(func(next http.RoundTripper) http.RoundTripper { return bearer{next, token, answered} })
	return clientFor(cfg)
}

// bearer adds a token, unless that is empty. The client must not follow redirects.
type bearer struct {
	next     http.RoundTripper
	token    func() ([]byte, error)
	answered func(status int)
}

func (b bearer) RoundTrip(r *http.Request) (*http.Response, error) {
	token, err := b.token()
	if err != nil {
		if r.Body != nil {
			r.Body.Close()
		}
		return nil, err
	}
	if len(token) > 0 {
		r = r.Clone(r.Context())
		r.Header.Set("Authorization", "Bearer "+string(token))
	}
	resp, err := b.next.RoundTrip(r)
	if err == nil {
		b.answered(resp.StatusCode)
	}
	return resp, err
}

// joinedAPIServer returns old if the cluster is still at the same API server, so that a new token interrupts no watch.
func (v *Verifier) joinedAPIServer(k *identity.KubeCluster, old *cluster) (*apiServer, error) {
	if old != nil && old.api != nil && old.SameAPIServer(k) {
		before := old.api.joined.record.Swap(k)
		if !bytes.Equal(before.Credential.SealedToken, k.Credential.SealedToken) {
			old.api.joined.newToken.Notify()
		}
		old.api.own.fallBackOn(k.Credential.JWKS)
		return old.api, nil
	}
	a := newAPIServer(v.cfg, k.Name, k.Kubeconfig)
	a.interest.set(v.interests[k.Name])
	a.joined = &joinedAccess{}
	a.joined.record.Store(k)
	a.own.fallBackOn(k.Credential.JWKS)
	var err error
	if a.joined.client, err = newJoinedClient(k, a.openToken, a.noteAnswer); err != nil {
		return nil, fmt.Errorf("%w: cannot create a client for the API server of Kubernetes cluster %q: %v",
			identity.ErrInvalid, k.Name, err)
	}
	return a, nil
}

func (a *apiServer) openToken() ([]byte, error) {
	k := a.joined.record.Load()
	if len(k.Credential.SealedToken) == 0 || a.cfg.OpenToken == nil {
		return nil, errors.New("the members have no access token for this Kubernetes cluster, so they cannot call " +
			"its API server")
	}
	if end := k.Credential.ExpiresAt; !end.IsZero() && !a.cfg.Now().Before(end) {
		return nil, errcode.ErrJoinLapsed
	}
	return a.cfg.OpenToken(k)
}

// fallBackOn takes the keys that the leader stored, unless this member can fetch them itself.
func (s *keySource) fallBackOn(stored []byte) {
	keys, err := parseJWKS(stored)
	failing := s.fetched.lastError() != nil
	s.mu.Lock()
	defer s.mu.Unlock()
	// If the stored keys are the same as before, those that were fetched meanwhile are newer.
	if err == nil && !bytes.Equal(stored, s.stored) && (failing || s.read.IsZero()) {
		s.setKeys(keys)
	}
	s.stored = stored
}

// joinedAPI returns the API server of a joined cluster, or nil.
func (v *Verifier) joinedAPI(name string) *apiServer {
	for _, c := range v.clusters.Load().all {
		if c.Name == name && c.Joined() {
			return c.api
		}
	}
	return nil
}

// whileJoined runs f with the API server of a joined cluster until ctx ends, and anew whenever that is replaced.
func (v *Verifier) whileJoined(ctx context.Context, name string, f func(context.Context, *apiServer)) {
	for ctx.Err() == nil {
		a := v.joinedAPI(name)
		fctx, stop := context.WithCancel(ctx)
		done := make(chan struct{})
		go func() {
			defer close(done)
			if a != nil {
				f(fctx, a)
			}
		}()
		for ctx.Err() == nil {
			set := v.set.Changed()
			if v.joinedAPI(name) != a {
				break
			}
			select {
			case <-ctx.Done():
			case <-set:
			}
		}
		stop()
		<-done
	}
}

// Joined makes single requests to the API server of a joined cluster, which need not be registered yet. Errors wrap
// identity.ErrUnavailable or identity.ErrInvalid, and never contain the token.
type Joined struct {
	Cluster *identity.KubeCluster
	Token   []byte
}

func (j Joined) call(ctx context.Context, doing, method, path string, in, out any) error {
	return j.explain(doing, j.send(ctx, method, path, in, out))
}

// send returns the API server's own error, which may contain the token.
func (j Joined) send(ctx context.Context, method, path string, in, out any) error {
	client, err := newJoinedClient(j.Cluster, func() ([]byte, error) { return j.Token, nil }, func(int) {})
	if err != nil {
		return fmt.Errorf("%w: the API server at %s: %v", identity.ErrInvalid, j.Cluster.APIServer, err)
	}
	return client.call(ctx, method, path, in, out)
}

func (j Joined) explain(doing string, err error) error {
	if err == nil || errors.Is(err, identity.ErrInvalid) {
		return err
	}
	out := fmt.Errorf("%w: %s at %s: %s", identity.ErrUnavailable, doing, j.Cluster.APIServer,
		scrub(err.Error(), string(j.Token)))
	if apierrors.IsUnauthorized(err) { // the words of a lapse would not fit a cluster that is only being joined
		return withCause{out, errcode.ErrJoinLapsed}
	}
	if unknown, ok := errors.AsType[x509.UnknownAuthorityError](err); ok {
		return withCause{out, unknown}
	}
	return out
}

// withCause adds a cause for errors.Is and errors.As to an error, and leaves its text as it is.
type withCause struct {
	error
	cause error
}

func (w withCause) Unwrap() []error { return []error{w.error, w.cause} }

// Get reads the JSON at a path, which may have a query. It reports false if there is none, or the account may not read
// it.
func (j Joined) Get(ctx context.Context, path string, out any) (found bool, _ error) {
	err := j.send(ctx, http.MethodGet, path, nil, out)
	if apierrors.IsNotFound(err) || apierrors.IsForbidden(err) {
		return false, nil
	}
	return err == nil, j.explain("asking the API server", err)
}

// Reach checks that the API server answers with a certificate of the cluster's CA. It sends no token.
func (j Joined) Reach(ctx context.Context) error {
	j.Token = nil
	err := j.send(ctx, http.MethodGet, "/version", nil, nil)
	if apierrors.IsUnauthorized(err) || apierrors.IsForbidden(err) {
		return nil
	}
	return j.explain("asking the API server", err)
}

// NewTokenFor asks for another token of the account, which is "namespace/serviceaccount". The API server may grant a
// shorter life.
func (j Joined) NewTokenFor(ctx context.Context, account string,
	life time.Duration) (token []byte, expires time.Time, _ error) {
	namespace, name, _ := strings.Cut(account, "/")
	if namespace == "" || name == "" || len(rest.IsValidPathSegmentName(namespace)) > 0 ||
		len(rest.IsValidPathSegmentName(name)) > 0 {
		return nil, expires, fmt.Errorf("%w: cannot request a Kubernetes token, because the service account name "+
			"must have the form namespace/serviceaccount",
			identity.ErrInvalid)
	}
	seconds := int64(life / time.Second)
	ask := &authv1.TokenRequest{
		TypeMeta: metav1.TypeMeta{APIVersion: authv1.SchemeGroupVersion.String(), Kind: "TokenRequest"},
		Spec:     authv1.TokenRequestSpec{ExpirationSeconds: &seconds},
	}
	var answer authv1.TokenRequest
	path := "/api/v1/namespaces/" + namespace + "/serviceaccounts/" + name + "/token"
	if err := j.call(ctx, "asking for a token", http.MethodPost, path, ask, &answer); err != nil {
		return nil, expires, err
	}
	s := &answer.Status
	if s.Token == "" || len(s.Token) > identity.MaxTokenBytes || s.ExpirationTimestamp.IsZero() {
		return nil, expires, fmt.Errorf("%w: the API server at %s returned no usable token",
			identity.ErrUnavailable, j.Cluster.APIServer)
	}
	return []byte(s.Token), s.ExpirationTimestamp.UTC(), nil
}

// Keys returns the public keys with which the cluster signs, as a JWKS. Their order does not depend on the answer's.
func (j Joined) Keys(ctx context.Context) ([]byte, error) {
	var raw json.RawMessage
	if err := j.call(ctx, "asking for the keys", http.MethodGet, "/openid/v1/jwks", nil, &raw); err != nil {
		return nil, err
	}
	keys, err := parseJWKS(raw)
	if err == nil {
		keys, err = signingKeys(ctx, j.Cluster, j.Token, keys)
	}
	var set jose.JSONWebKeySet
	for _, kid := range slices.Sorted(maps.Keys(keys)) {
		set.Keys = append(set.Keys, keys[kid]...)
	}
	if err == nil {
		raw, err = json.Marshal(set)
	}
	if err == nil && len(raw) > maxStoredJWKS {
		err = fmt.Errorf("the JWKS is larger than %d bytes", maxStoredJWKS)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: cannot use the token signing keys of the API server at %s: %v",
			identity.ErrUnavailable, j.Cluster.APIServer, err)
	}
	return raw, nil
}

// SameKeys returns another registered cluster with k's audience that is known to have one of k's stored keys, or "".
// No token of either could be attributed.
func (v *Verifier) SameKeys(k *identity.KubeCluster) string {
	keys, _ := parseJWKS(k.Credential.JWKS) // without keys, none is shared
	for _, c := range v.clusters.Load().all {
		if s := c.signers(); c.Name != k.Name && c.Audience == k.Audience && s != nil && keys.shares(s.current()) {
			return c.Name
		}
	}
	return ""
}
