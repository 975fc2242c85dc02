package kube

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	authv1 "k8s.io/api/authentication/v1"
	apierrors "k8s.io/apimachinery/pkg/api/errors"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/rest"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

const (
	inCluster          = "in-cluster" // as identity.KubeCluster.Kubeconfig
	userAgent          = "countersign"
	maxKubeconfigBytes = 1 << 20
	maxAnswerBytes     = 64 << 20 // per response, except for watches: a page of 500 pods is below 1 MiB
	requestsPerSecond  = 200      // per member and API server, so that a flood of tokens does not flood the API server
)

// The extras of a TokenReview's user that name what a token is bound to.
const (
	extraPodName  = "authentication.kubernetes.io/pod-name"
	extraPodUID   = "authentication.kubernetes.io/pod-uid"
	extraNodeName = "authentication.kubernetes.io/node-name"
	extraNodeUID  = "authentication.kubernetes.io/node-uid"
)

// apiServer holds the client for one cluster's API server, and the cache of its objects.
type apiServer struct {
	cfg                 Config
	cluster, kubeconfig string
	pods                *podSet
	// namespaces are by name, replicaSets by UID
	namespaces, replicaSets objectSet
	own                     *keySource // the keys that it publishes; fetched on demand
	issuerHistory           issuerHistory
	wants                   atomic.Pointer[interest] // nil: entries name no facts

	vaultReviews vaultReviews

	// registered is the record of a cluster that is registered with a kubeconfig.
	registered atomic.Pointer[identity.KubeCluster]

	// These are set for a joined cluster, whose address never changes. The record has its present token.
	fixed  *apiClient
	joined atomic.Pointer[identity.KubeCluster]
	// newToken ends the backoff of the watches, because a join should repair a lapse at once.
	newToken retry.Broadcast
	// reviewFailed is when reviewJoined last got no answer.
	reviewFailed atomic.Pointer[time.Time]
	// refusedSince is when the present run of 401s began. It is nil after any other answer.
	refusedSince atomic.Pointer[time.Time]
	// notHome is set once ruleOutClones has shown that this is not the members' own API server.
	notHome atomic.Bool
	// throttledAt is when the API server last answered with a 429.
	throttledAt atomic.Pointer[time.Time]

	clientMu sync.Mutex // guards the next three fields; held while the kubeconfig is read, which may be slow
	current  *apiClient
	file     os.FileInfo // the kubeconfig that current was built from
	tried    time.Time   // the last attempt to build a client

	mu              sync.Mutex
	lost            bool  // the kubeconfig is not there any more
	fault           error // why there is no client
	reviewFault     error // of the last TokenReview
	accessFault     error // why a TokenReview would fail, according to the access review
	interestChanged retry.Broadcast
}

// apiClient is immutable.
type apiClient struct {
	host   *url.URL
	http   *http.Client // with the kubeconfig's credentials and CA
	review rest.Interface
	meta   metadata.Interface
	whole  rest.Interface
	fault  error // set: there is no client, and this is why

	ownToken func() []byte // reads the kubeconfig's token
}

func newAPIServer(cfg Config, cluster, kubeconfig string) *apiServer {
	a := &apiServer{cfg: cfg, cluster: cluster, kubeconfig: kubeconfig, pods: newPodSet(cfg.MaxTombstones)}
	a.own = &keySource{cfg: cfg, cluster: cluster, url: ownKeys, kubeconfig: kubeconfig, api: a}
	a.vaultReviews = newVaultReviews()
	a.namespaces.clear()
	a.replicaSets.clear()
	return a
}

// client returns the client. It builds one if there is none or if the kubeconfig was replaced. A faulty kubeconfig is
// read at most once per RetryInterval. client-go itself watches the files that a kubeconfig points to.
func (a *apiServer) client() (*apiClient, error) {
	if a.fixed != nil {
		return a.fixed, nil
	}
	a.clientMu.Lock()
	defer a.clientMu.Unlock()
	var file os.FileInfo
	if a.kubeconfig != inCluster {
		file, _ = os.Stat(a.kubeconfig) // if the file is gone, the existing client stays in use
	}
	fault := a.setLost(a.current != nil && file == nil && a.kubeconfig != inCluster)
	if a.current != nil &&
		(file == nil ||
			os.SameFile(file, a.file) && file.Size() == a.file.Size() && file.ModTime().Equal(a.file.ModTime())) {
		return a.current, nil
	}
	now := a.cfg.Now()
	if since := now.Sub(a.tried); fault != nil && since >= 0 && since < a.cfg.RetryInterval {
		return nil, fault
	}
	a.tried = now
	c, err := newAPIClient(a.kubeconfig, a.cfg.Dial)
	if err != nil {
		a.current = nil
		return nil, a.setFault(fmt.Errorf("%w: Kubernetes cluster %q: %v", errUnreachable, a.cluster, err))
	}
	c.http.Transport = noteAnswers{c.http.Transport, a.noteAnswer}
	a.current, a.file = c, file
	return c, a.setFault(nil)
}

// setLost records whether the kubeconfig is missing. It returns the error of the last attempt to build a client.
func (a *apiServer) setLost(lost bool) (fault error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.lost = lost
	return a.fault
}

func (a *apiServer) setFault(err error) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.fault = err
	return err
}

func (a *apiServer) status() (watching bool, pods int, fault error) {
	watching, pods, fault = a.pods.status()
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.lost {
		fault = fmt.Errorf("kubeconfig %s no longer exists. This member uses a cached copy until it restarts, so "+
			"restore the file", a.kubeconfig)
	}
	if a.fault != nil {
		fault = a.fault
	}
	return watching, pods, fault
}

func (a *apiServer) setReviewFault(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.reviewFault = err
}

// RESTConfig reads a kubeconfig, or takes the pod's own credentials for "in-cluster". It refuses a kubeconfig that does
// not authenticate the API server.
func RESTConfig(kubeconfig string) (*rest.Config, error) {
	cfg, err := serverConfig(kubeconfig)
	if err != nil {
		return nil, err
	}
	if err := takeCredentials(cfg); err != nil {
		return nil, fmt.Errorf("reading kubeconfig %s: %w", kubeconfig, err)
	}
	return cfg, nil
}

// serverConfig is RESTConfig without a look at the credentials.
func serverConfig(kubeconfig string) (*rest.Config, error) {
	cfg, err := loadKubeconfig(kubeconfig)
	if err != nil {
		return nil, err
	}
	host, _, err := rest.DefaultServerUrlFor(cfg)
	switch {
	case err != nil || host.Scheme != "https":
		return nil, fmt.Errorf("the server address in kubeconfig %s must be an https URL", kubeconfig)
	case cfg.Insecure:
		return nil, fmt.Errorf("kubeconfig %s sets insecure-skip-tls-verify, which would let an attacker impersonate "+
			"the API server. Use certificate-authority-data instead", kubeconfig)
	}
	return cfg, nil
}

// newAPIClient reads a kubeconfig. dial may be nil.
func newAPIClient(kubeconfig string, dial func(context.Context, string, string) (net.Conn, error)) (*apiClient, error) {
	cfg, err := RESTConfig(kubeconfig)
	if err != nil {
		return nil, err
	}
	cfg.Dial = dial
	c, err := clientFor(cfg)
	if err != nil {
		return nil, fmt.Errorf("kubeconfig %s: %w", kubeconfig, err)
	}
	return c, nil
}

func clientFor(cfg *rest.Config) (*apiClient, error) {
	host, _, err := rest.DefaultServerUrlFor(cfg)
	if err != nil {
		return nil, errors.New("the API server address must be an https URL")
	}
	cfg.UserAgent = userAgent
	cfg.WarningHandler = rest.NoWarnings{}
	cfg.QPS, cfg.Burst = requestsPerSecond, 2*requestsPerSecond
	if cfg.ExecProvider != nil {
		cfg.ExecProvider.StdinUnavailable = true
	}
	cfg.Wrap(func(rt http.RoundTripper) http.RoundTripper { return traceRequests{limitAnswers{rt}} })
	shared, err := rest.HTTPClientFor(cfg)
	if err != nil {
		return nil, err
	}
	hc := *shared // a copy, because shared may be http.DefaultClient
	hc.CheckRedirect = refuseRedirect

	scheme := runtime.NewScheme()
	if err := authv1.AddToScheme(scheme); err != nil {
		return nil, err
	}
	rc := rest.CopyConfig(cfg)
	rc.APIPath, rc.GroupVersion = "/apis", &authv1.SchemeGroupVersion
	rc.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	review, err := rest.RESTClientForConfigAndClient(rc, &hc)
	if err != nil {
		return nil, err
	}
	meta, err := metadata.NewForConfigAndClient(cfg, &hc)
	if err != nil {
		return nil, err
	}
	whole, err := newWholeClient(cfg, &hc)
	if err != nil {
		return nil, err
	}
	return &apiClient{host: host, http: &hc, review: review, meta: meta, whole: whole, ownToken: tokenReader(cfg)}, nil
}

// limitAnswers keeps one API server from filling the memory that all clusters share.
type limitAnswers struct{ next http.RoundTripper }

func (l limitAnswers) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := l.next.RoundTrip(r)
	if err == nil && r.URL.Query().Get("watch") == "" {
		resp.Body = &limitedBody{resp.Body, maxAnswerBytes}
	}
	return resp, err
}

type limitedBody struct {
	io.ReadCloser
	left int64
}

func (b *limitedBody) Read(p []byte) (int, error) {
	if b.left <= 0 {
		return 0, fmt.Errorf("the API server's response is larger than %d bytes", maxAnswerBytes)
	}
	n, err := b.ReadCloser.Read(p[:min(int64(len(p)), b.left)])
	b.left -= int64(n)
	return n, err
}

// serves reports whether a JWKS URL is one of this API server's own, and gives the URL to fetch with its credentials.
// kubernetes.default.svc is what every cluster calls its own API server.
func (c *apiClient) serves(jwks string) (string, bool) {
	u, err := url.Parse(jwks)
	if err != nil {
		return "", false
	}
	name := u.Hostname()
	if !strings.EqualFold(hostPort(u), hostPort(c.host)) && name != "kubernetes.default.svc" &&
		!strings.HasPrefix(name, "kubernetes.default.svc.") {
		return "", false
	}
	// An API server may live below a path (https://HOST/k8s/clusters/ID). The URL may or may not include that prefix.
	path := u.EscapedPath()
	if below, ok := strings.CutPrefix(path, strings.TrimSuffix(c.host.EscapedPath(), "/")+"/"); ok {
		path = below
	}
	return c.host.JoinPath(path).String(), true
}

func hostPort(u *url.URL) string {
	if u.Port() == "" {
		return u.Hostname() + ":443"
	}
	return u.Hostname() + ":" + u.Port()
}

const reviewRight = "create on tokenreviews.authentication.k8s.io (ClusterRole system:auth-delegator)"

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
			c.api.setReviewFault(err)
		}
		return err
	}
	if s := &answer.Status; !s.Authenticated && isOutage(s.Error) {
		return c.api.failure(client, "asking for a TokenReview", reviewRight, errors.New(s.Error), raw)
	}
	c.api.setReviewFault(nil)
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

// podExists asks the API server whether the pod exists, has not finished, and is not overdue to terminate.
func (a *apiServer) podExists(ctx context.Context, namespace, name, podUID string) (bool, error) {
	client, err := a.client()
	if err != nil {
		return false, err
	}
	ctx, cancel := context.WithTimeout(ctx, a.cfg.RequestTimeout)
	defer cancel()
	pod, err := a.getObject(ctx, client, "pods", namespace, name)
	switch {
	case apierrors.IsNotFound(err):
		return false, nil
	case err != nil:
		return false, a.failure(client, "asking for a pod", "list on pods", err, "")
	}
	at, ending := endOf(pod)
	return string(pod.UID) == podUID && (!ending || a.cfg.Now().Before(at)), nil
}

// failure builds the error for a request that was refused or not answered. secret is a token that the response might
// repeat.
func (a *apiServer) failure(c *apiClient, doing, right string, err error, secret string) error {
	hint := "Check that the API server is up, and the kubeconfig's server and CA"
	kind := errUnreachable
	switch {
	case isOverload(err), a.timedOutThrottled(err):
		kind, hint = errOverloaded, "There are too many requests for the API server. Try again later"
	case a.fixed != nil && apierrors.IsUnauthorized(err) && !a.keepsRefusing():
		hint = "If this persists, " + joinAgain(a.cluster)
	case a.fixed != nil && (apierrors.IsUnauthorized(err) || errors.Is(err, errcode.ErrJoinLapsed)):
		why := "the API server rejects the members' token"
		if !apierrors.IsUnauthorized(err) {
			why = "the members' token has expired"
		}
		return fmt.Errorf("%w: Kubernetes cluster %q: %w, because %s. To restore access, %s",
			identity.ErrUnavailable, a.cluster, errcode.ErrJoinLapsed, why, joinAgain(a.cluster))
	case a.fixed != nil && apierrors.IsForbidden(err):
		hint = "The members lack the permission \"" + right + "\". Set the chart values for the features that you " +
			"use, and " + joinAgain(a.cluster)
	case a.fixed != nil:
		hint = "If the API server is up, " + joinAgain(a.cluster)
	case apierrors.IsUnauthorized(err):
		hint = "The credentials in kubeconfig " + a.kubeconfig + " were rejected. Renew them"
	case apierrors.IsForbidden(err):
		hint = "Grant the user of kubeconfig " + a.kubeconfig + " this permission: " + right
	}
	if errors.Is(kind, errUnreachable) && isBlocked(err) {
		hint += ". " + egressHint
	}
	if a.fixed != nil {
		token, _ := a.openToken() // without one, there is nothing to withhold
		secret += string(token)
	}
	answer := scrub(err.Error(), secret)
	text := answer + ". " + hint
	if apierrors.IsForbidden(err) { // this answer is long, and other members get only the beginning of the message
		text = "access denied. " + hint + ". Details: " + answer
	}
	out := fmt.Errorf("%s in Kubernetes cluster %q at %s: %w: %s",
		doing, a.cluster, c.host.Host, kind, text)
	for _, is := range []error{context.DeadlineExceeded, context.Canceled} {
		if errors.Is(err, is) {
			out = fmt.Errorf("%w (%w)", out, is)
		}
	}
	return out
}

// scrub shortens an API server's message to fit a log line, and withholds it if it repeats any piece of the secret.
func scrub(text, secret string) string {
	const most, piece = 300, 16
	if len(text) > most {
		text = text[:most] + "..."
	}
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
