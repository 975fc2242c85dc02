package probe

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/mesh"
)

// The behaviour follows pkg/probe and pkg/kubelet/lifecycle of Kubernetes 1.37.
const (
	probeAgent   = "kube-probe/1.37"
	hookAgent    = "kube-lifecycle/1.37"
	maxBody      = 10 << 10
	maxRedirects = 10
	maxResponse  = 1 << 20 // HTTP headers, or a gRPC message
)

var errRedirects = errors.New("too many redirects")

func newCheck(p mesh.Probe, to netip.AddrPort) (check, error) {
	switch p.Kind {
	case "http", "https":
		return newHTTPCheck(p, to)
	case "tcp":
		return func(ctx context.Context, dial dialer) error { return checkTCP(ctx, dial, to) }, nil
	case "grpc":
		return func(ctx context.Context, dial dialer) error { return checkGRPC(ctx, dial, to, p.Path) }, nil
	}
	return nil, fmt.Errorf("kind %.20q must be http, https, tcp or grpc", p.Kind)
}

// reason replaces an error, which may quote the program's answer or the probe's query, with a constant text.
func reason(ctx context.Context, err error) error {
	const failed = "the connection to the program failed"
	switch {
	case ctx.Err() != nil:
		return errors.New("the program did not answer in time")
	case errors.Is(err, syscall.ECONNREFUSED):
		return errors.New("nothing listens on the port at the pod's address")
	case errors.Is(err, errRedirects):
		return errors.New(failed + ": too many redirects")
	case errors.Is(err, http.ErrSchemeMismatch):
		return errors.New(failed + ": the program does not speak TLS")
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF), errors.Is(err, syscall.ECONNRESET):
		return errors.New(failed + ": the program closed the connection before sending a complete response")
	}
	return errors.New(failed)
}

func checkTCP(ctx context.Context, dial dialer, to netip.AddrPort) error {
	conn, err := dial(ctx, to)
	if err != nil {
		return reason(ctx, err)
	}
	conn.Close()
	return nil
}

func checkGRPC(ctx context.Context, dial dialer, to netip.AddrPort, service string) error {
	conn, err := grpc.NewClient("passthrough:///"+to.String(),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithUserAgent(probeAgent),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dial(ctx, to) }))
	if err != nil {
		return reason(ctx, err)
	}
	defer conn.Close()
	answer, err := health.NewHealthClient(conn).Check(ctx, &health.HealthCheckRequest{Service: service},
		grpc.MaxCallRecvMsgSize(maxResponse))
	if err != nil {
		return fmt.Errorf("the gRPC health check failed with code %s", status.Code(err))
	}
	if answer.GetStatus() != health.HealthCheckResponse_SERVING {
		return fmt.Errorf("the program's gRPC health is %s", answer.GetStatus())
	}
	return nil
}

func newHTTPCheck(p mesh.Probe, to netip.AddrPort) (check, error) {
	template, err := newRequest(p, to)
	if err != nil {
		return nil, err
	}
	base := http.Client{
		// The kubelet also follows to another port. Here that would open to strangers a port that no probe names.
		CheckRedirect: func(next *http.Request, via []*http.Request) error {
			port := cmp.Or(next.URL.Port(), map[string]string{"http": "80", "https": "443"}[next.URL.Scheme])
			if net.JoinHostPort(next.URL.Hostname(), port) != to.String() {
				return http.ErrUseLastResponse
			}
			if len(via) >= maxRedirects {
				return errRedirects
			}
			return nil
		},
	}
	return func(ctx context.Context, dial dialer) error {
		client := base
		client.Transport = &http.Transport{
			DialContext:       func(ctx context.Context, _, _ string) (net.Conn, error) { return dial(ctx, to) },
			TLSClientConfig:   &tls.Config{InsecureSkipVerify: true}, // as the kubelet; the connection stays in the pod
			ForceAttemptHTTP2: !isHook(p), DisableCompression: !isHook(p), DisableKeepAlives: true,
			MaxResponseHeaderBytes: maxResponse,
		}
		response, err := client.Do(template.Clone(ctx))
		if isHook(p) && errors.Is(err, http.ErrSchemeMismatch) { // the kubelet's fallback, for hooks only
			plain := template.Clone(ctx)
			plain.URL.Scheme = "http"
			plain.Header.Del("Authorization")
			response, err = client.Do(plain)
		}
		if err != nil {
			return reason(ctx, err)
		}
		defer response.Body.Close()
		_, err = io.Copy(io.Discard, io.LimitReader(response.Body, maxBody))
		switch {
		case isHook(p): // any answer is a success
		case err != nil:
			return reason(ctx, err)
		case response.StatusCode < http.StatusOK || response.StatusCode >= http.StatusBadRequest:
			return statusError(response.StatusCode)
		}
		return nil
	}, nil
}

func newRequest(p mesh.Probe, to netip.AddrPort) (*http.Request, error) {
	u, err := url.Parse(p.Path)
	if err != nil {
		u = &url.URL{Path: p.Path}
	}
	u.Scheme, u.Host = p.Kind, to.String()
	r, err := http.NewRequest(http.MethodGet, u.String(), nil)
	if err != nil {
		return nil, errors.New("the probe's path is not valid in a URL") // err would quote the query
	}
	for _, pair := range p.Headers {
		if len(pair) != 2 {
			return nil, errors.New("an HTTP header of the probe is malformed. It must have a name and a value")
		}
		r.Header.Add(pair[0], pair[1])
	}
	if _, ok := r.Header["User-Agent"]; !ok {
		r.Header.Set("User-Agent", probeAgent)
		if isHook(p) {
			r.Header.Set("User-Agent", hookAgent)
		}
	}
	if _, ok := r.Header["Accept"]; !ok {
		r.Header.Set("Accept", "*/*")
	} else if r.Header.Get("Accept") == "" {
		r.Header.Del("Accept")
	}
	r.Host = r.Header.Get("Host")
	return r, nil
}
