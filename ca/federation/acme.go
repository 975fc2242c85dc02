package federation

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/crypto/acme"
	"golang.org/x/crypto/acme/autocert"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/keys/fips"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/prose"
)

// ACMEConfig configures certificates from an ACME CA (RFC 8555).
type ACMEConfig struct {
	Directory string   // https URL
	Hosts     []string // each host gets its own certificate
	Email     string   // for the CA's notices; empty: none
	// EABKeyID and EABKey bind the account to one that exists at the CA (RFC 8555, section 7.3.4); empty: none.
	EABKeyID string
	EABKey   []byte
	// Roots vouch for the directory; nil: the system's.
	Roots *x509.CertPool
	// LoadRoots, if set, replaces Roots. It is called before each request.
	LoadRoots func() (*x509.CertPool, error)
	// HTTP also enables http-01 challenges. The caller must then serve Challenges where the CA reaches it on port 80.
	HTTP bool
	// Cache stores the account key, the certificates and their keys. It must be private.
	Cache autocert.Cache
	Log   *slog.Logger
}

// ACME gets certificates and renews them 30 days, or a third of a shorter life, before their end. It answers the CA's
// challenges on the public port itself (tls-alpn-01) or on a plain HTTP port (http-01).
type ACME struct {
	cfg        ACMEConfig
	m          *autocert.Manager
	challenges http.Handler // nil: by tls-alpn-01 only
	obtained   sync.Map     // its keys are the hosts whose certificate the manager has in memory
}

const (
	acmeCall = 30 * time.Second
	// acmeRetryFirst exceeds the minute for which autocert caches a failure.
	acmeRetryFirst = 65 * time.Second
	acmeRetryMost  = 15 * time.Minute
	acmeCheckEvery = time.Hour
)

// NewACME checks the configuration and makes no request. Configuring a directory accepts its terms of service.
func NewACME(cfg ACMEConfig) (*ACME, error) {
	if err := identity.CheckBundleURL(cfg.Directory); err != nil {
		return nil, fmt.Errorf("ACME directory: %w", err)
	}
	if len(cfg.Hosts) == 0 || cfg.Cache == nil || cfg.Log == nil {
		return nil, fmt.Errorf("%w: the ACME client needs host names, a cache and a logger. This is a bug in the "+
			"calling program", identity.ErrInvalid)
	}
	if (cfg.EABKeyID == "") != (len(cfg.EABKey) == 0) {
		return nil, fmt.Errorf("%w: the ACME external account binding is incomplete. It needs both an HMAC key and a "+
			"key ID",
			identity.ErrInvalid)
	}
	if n := len(cfg.EABKey); n > 0 && n < fips.MinHMACKey {
		if err := fips.Refuse("an ACME external account key of less than 112 bits"); err != nil {
			return nil, fmt.Errorf("%w: %w", identity.ErrInvalid, err)
		}
	}
	if cfg.LoadRoots == nil {
		cfg.LoadRoots = func() (*x509.CertPool, error) { return cfg.Roots, nil }
	}
	transport, err := certfile.NewTransport(cfg.LoadRoots, func(roots *x509.CertPool) http.RoundTripper {
		return &http.Transport{
			Proxy:           http.ProxyFromEnvironment,
			TLSClientConfig: &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots}, TLSHandshakeTimeout: acmeCall,
		}
	})
	if err != nil {
		return nil, err
	}
	a := &ACME{cfg: cfg, m: &autocert.Manager{
		Prompt: autocert.AcceptTOS, Cache: cfg.Cache, HostPolicy: autocert.HostWhitelist(cfg.Hosts...),
		Email: cfg.Email,
		Client: &acme.Client{
			DirectoryURL: cfg.Directory, UserAgent: "countersign",
			HTTPClient: &http.Client{
				Transport: &orderURLs{next: transport, of: map[string]string{}}, Timeout: acmeCall,
			},
		},
	}}
	if cfg.EABKeyID != "" {
		a.m.ExternalAccountBinding = &acme.ExternalAccountBinding{KID: cfg.EABKeyID, Key: cfg.EABKey}
	}
	if cfg.HTTP { // must precede the first order, because HTTPHandler enables http-01
		inner := a.m.HTTPHandler(http.NotFoundHandler())
		a.challenges = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if host, _, err := net.SplitHostPort(r.Host); err == nil { // the port may be mapped
				r.Host = host
			}
			inner.ServeHTTP(w, r)
		})
	}
	return a, nil
}

// Protocols returns the ALPN protocols that the port must offer for challenges.
func (a *ACME) Protocols() []string { return []string{acme.ALPNProto} }

// Certificate returns the certificate for a handshake. A client that names no known host gets the first host's.
func (a *ACME) Certificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	if hello.ServerName == "" ||
		!slices.Contains(a.cfg.Hosts, strings.ToLower(strings.TrimSuffix(hello.ServerName, "."))) {
		named := *hello
		named.ServerName = a.cfg.Hosts[0]
		hello = &named
	}
	return a.m.GetCertificate(hello)
}

// overdue returns an error for a certificate that should have been renewed long ago. autocert does not report failed
// renewals.
func overdue(leaf *x509.Certificate, now time.Time) error {
	if leaf == nil {
		return nil
	}
	life := leaf.NotAfter.Sub(leaf.NotBefore)
	if left := leaf.NotAfter.Sub(now); left < min(life/6, 15*24*time.Hour) {
		return fmt.Errorf("%w: the ACME certificate of %v expires at %s, and its renewal is overdue",
			identity.ErrUnavailable, leaf.DNSNames, leaf.NotAfter.UTC().Format(time.RFC3339))
	}
	return nil
}

// FirstToEnd returns the served certificate that ends first; nil: there is none yet. It makes no request.
func (a *ACME) FirstToEnd() *x509.Certificate {
	var first *x509.Certificate
	for host := range a.obtained.Range {
		c, err := a.certificateOf(host.(string))
		if err == nil && (first == nil || c.Leaf.NotAfter.Before(first.NotAfter)) {
			first = c.Leaf
		}
	}
	return first
}

// Challenges answers http-01, on plain HTTP, and nothing else.
func (a *ACME) Challenges() http.Handler { return a.challenges }

// Run obtains the certificates at once, so that no first handshake has to wait. It logs failures and retries until ctx
// ends.
func (a *ACME) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	for _, host := range a.cfg.Hosts {
		obtain := task.Task{
			Name: "get a certificate from the ACME CA", Subject: host,
			Log:     a.cfg.Log.With("host", host, "directory", a.cfg.Directory),
			Message: "cannot get a certificate from the ACME CA; retrying", Level: slog.LevelError,
			Backoff: retry.Backoff{Min: acmeRetryFirst, Max: acmeRetryMost},
		}
		wg.Go(func() { obtain.Every(ctx, acmeCheckEvery, func(context.Context) error { return a.obtain(host) }) })
	}
	wg.Wait()
	return nil
}

func (a *ACME) certificateOf(host string) (*tls.Certificate, error) {
	// Imitate a current browser, so that the manager chooses a P-256 key.
	return a.m.GetCertificate(&tls.ClientHelloInfo{
		ServerName: host, SignatureSchemes: []tls.SignatureScheme{tls.ECDSAWithP256AndSHA256},
		SupportedCurves: []tls.CurveID{tls.CurveP256},
		CipherSuites:    []uint16{tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256},
	})
}

// obtain orders the host's certificate if there is none. It also fails if the renewal is overdue.
func (a *ACME) obtain(host string) error {
	c, err := a.certificateOf(host)
	if err != nil {
		return errors.New(a.explain(err))
	}
	if c.Leaf != nil {
		a.obtained.Store(host, true)
	}
	return overdue(c.Leaf, time.Now())
}

// explain adds what to do if the CA refuses the account for its binding.
func (a *ACME) explain(err error) string {
	text := prose.Truncate(err.Error(), 500)
	problem, ok := errors.AsType[*acme.Error](err)
	switch {
	case !ok:
	case strings.HasSuffix(problem.ProblemType, ":externalAccountRequired"):
		text += ". The CA requires external account binding, so set eab_key_id and eab_key_file in public.tls.acme"
	case a.cfg.EABKeyID != "" && strings.HasSuffix(problem.ProblemType, ":unauthorized"):
		text += ". Compare eab_key_id and eab_key_file in public.tls.acme with the values that the CA gave you"
	}
	return text
}

// orderURLs adds the order's URL to the response to a finalization. x/crypto/acme expects it there, but RFC 8555
// (section 7.4) does not require a CA to repeat it.
type orderURLs struct {
	next http.RoundTripper

	mu sync.Mutex
	of map[string]string // URL of the finalization -> of the order
}

const (
	maxACMEAnswer = 1 << 20
	maxOrders     = 64 // remembered
)

// RoundTrip reads new orders, and completes answers to their finalization.
func (o *orderURLs) RoundTrip(req *http.Request) (*http.Response, error) {
	res, err := o.next.RoundTrip(req)
	if err != nil || req.Method != http.MethodPost {
		return res, err
	}
	if location := res.Header.Get("Location"); res.StatusCode == http.StatusCreated && location != "" {
		raw, err := io.ReadAll(io.LimitReader(res.Body, maxACMEAnswer))
		res.Body.Close()
		if err != nil {
			return nil, err
		}
		res.Body = io.NopCloser(bytes.NewReader(raw))
		var order struct {
			Finalize string `json:"finalize"`
		}
		if json.Unmarshal(raw, &order) == nil && order.Finalize != "" {
			o.remember(order.Finalize, location)
		}
		return res, nil
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if url := o.of[req.URL.String()]; url != "" && res.Header.Get("Location") == "" {
		res.Header.Set("Location", url)
	}
	return res, nil
}

func (o *orderURLs) remember(finalize, order string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if len(o.of) >= maxOrders {
		clear(o.of)
	}
	o.of[finalize] = order
}
