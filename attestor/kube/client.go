package kube

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"

	authv1 "k8s.io/api/authentication/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/rest"
)

const (
	userAgent         = "countersign"
	maxAnswerBytes    = 64 << 20 // per response, except for watches: a page of 500 pods is below 1 MiB
	requestsPerSecond = 200      // per member and API server, so that a flood of tokens does not flood the API server
)

// apiClient holds client-go's clients for one API server. It is immutable.
type apiClient struct {
	host   *url.URL
	http   *http.Client // with the kubeconfig's credentials and CA
	review rest.Interface
	meta   metadata.Interface
	whole  rest.Interface

	ownToken func() []byte // reads the kubeconfig's token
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
