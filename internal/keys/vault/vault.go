// Package vault is a small client of the HTTP API of Vault and OpenBao, as much as a seal and an upstream authority
// need: it logs in, keeps its token alive, and calls. The seal asks the transit engine, ca/upstream the PKI engine.
//
// The server is not trusted: responses have a size limit and a timeout, and redirects are refused. No error contains a
// token, a secret ID or a service account token.
package vault

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
)

// The sentinel errors.
var (
	// ErrInvalid: the configuration or the request is wrong, or the answer is not what the API promises.
	ErrInvalid = errors.New("invalid input")
	// ErrDenied: the server rejects the token, or denies it the request.
	ErrDenied = errors.New("permission denied")
	// ErrNotFound: there is nothing at the path, such as an engine that is mounted elsewhere.
	ErrNotFound = errors.New("not found")
	// ErrUnavailable: the server cannot be reached, is sealed, or is too busy; the caller should retry.
	ErrUnavailable = errors.New("unavailable")
	// ErrLogin: the call was not made, because no token could be obtained. The error also wraps the sentinel of the
	// cause.
	ErrLogin = errors.New("logging in")
	// ErrUntrusted is a permanent ErrUnavailable: the server's certificate does not match CAFile and Address.
	ErrUntrusted = fmt.Errorf("%w: the server's certificate is not trusted", ErrUnavailable)
)

const (
	maxAnswer      = 1 << 20  // bytes; a chain of certificates is some KiB
	maxSecret      = 16 << 10 // bytes of a file with a token or a secret ID
	defaultTimeout = 20 * time.Second
	maxMessage     = 500 // bytes of a server's message that an error quotes
)

// Config says how to reach a server and how to log in. Set exactly one of TokenFile, AppRole and Kubernetes.
type Config struct {
	Address    string // https://host:port
	CAFile     string // PEM, read again for each call; empty: the system's roots
	Namespace  string
	TokenFile  string // a token, which is renewed; nobody else may read the file
	AppRole    *AppRole
	Kubernetes *Kubernetes

	Timeout time.Duration    // of one call; 0: 20 s
	Now     func() time.Time // nil: time.Now
	// Proxy names the proxy by which a server may be reached; nil: HTTPS_PROXY and NO_PROXY apply.
	Proxy func(*http.Request) (*url.URL, error)
}

// AppRole logs in by AppRole. An empty Mount is "approle".
type AppRole struct {
	Mount        string
	RoleID       string
	SecretIDFile string // nobody else may read it
}

// Kubernetes logs in by this pod's service account token. An empty Mount is "kubernetes".
type Kubernetes struct {
	Mount     string
	Role      string
	TokenPath string
}

// Client calls one server. It is safe for concurrent use.
type Client struct {
	cfg  Config
	base *url.URL
	http *http.Client

	lock      chan struct{} // guards the next five fields; a channel, so that waiting can be cancelled
	token     session
	relogin   retry.Backoff // between logins that do not help a denied call
	reloginAt time.Time     // until then a denied call triggers no login
	rejected  rejectedLogin
	// limitedLogins says that the last login gave a token with a limited number of uses.
	limitedLogins bool

	last atomic.Pointer[session] // a copy of token as of the last unlock, for readers that must not block
}

// New checks the configuration, reads CAFile, and starts nothing: it logs in at the first call. Errors wrap ErrInvalid.
func New(cfg Config) (*Client, error) {
	base, err := cfg.validate()
	if err != nil {
		return nil, fmt.Errorf("creating the Vault client: %w", err)
	}
	cfg.Timeout = cmp.Or(cfg.Timeout, defaultTimeout)
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	if cfg.Proxy == nil {
		cfg.Proxy = http.ProxyFromEnvironment
	}
	transport, err := certfile.NewTransport(cfg.loadRoots, func(roots *x509.CertPool) http.RoundTripper {
		return newTransport(&http.Transport{
			TLSClientConfig:   &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots},
			ForceAttemptHTTP2: true, MaxIdleConns: 4, IdleConnTimeout: time.Minute,
			TLSHandshakeTimeout: 10 * time.Second, MaxResponseHeaderBytes: 64 << 10,
		}, base, cfg.Proxy)
	})
	if err != nil {
		return nil, fmt.Errorf("creating the Vault client: %w", err)
	}
	c := &Client{cfg: cfg, base: base, lock: make(chan struct{}, 1)}
	c.relogin = retry.Backoff{Min: minRelogin, Max: maxRelogin}
	c.http = &http.Client{
		Timeout: cfg.Timeout,
		// A redirect would carry the token to any host that the response names.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Transport:     transport,
	}
	return c, nil
}

func (c *Config) validate() (*url.URL, error) {
	var errs []error
	fault := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("%w: "+format, append([]any{ErrInvalid}, args...)...))
	}
	base, err := url.Parse(c.Address)
	if err != nil || base.Scheme != "https" || base.Host == "" || base.User != nil || base.RawQuery != "" ||
		base.Fragment != "" || strings.Trim(base.Path, "/") != "" {
		// Do not quote the address, which might hold a password.
		fault("the Vault address is invalid. It must be https://host:port, without a path, query or credentials")
	}
	ways := 0
	for _, set := range []bool{c.TokenFile != "", c.AppRole != nil, c.Kubernetes != nil} {
		if set {
			ways++
		}
	}
	if ways != 1 {
		fault("set exactly one login method: a token file, AppRole or Kubernetes (%d are set)", ways)
	}
	if a := c.AppRole; a != nil && (a.RoleID == "" || a.SecretIDFile == "") {
		fault("logging in to Vault with AppRole needs a role ID and a secret ID file")
	}
	if k := c.Kubernetes; k != nil && (k.Role == "" || k.TokenPath == "") {
		fault("the Kubernetes login method needs a role in Vault and the path of a service account token")
	}
	return base, errors.Join(errs...)
}

func (c *Config) loadRoots() (*x509.CertPool, error) {
	path := c.CAFile
	if path == "" {
		return nil, nil
	}
	raw, err := readFile(path, maxAnswer)
	if err != nil {
		return nil, fmt.Errorf("%w: reading the CA file: %w", ErrInvalid, err)
	}
	pool, err := certfile.Pool(raw)
	if err != nil {
		return nil, fmt.Errorf("%w: CA file %s: %v", ErrInvalid, path, err)
	}
	return pool, nil
}

// String names the server for messages. It includes no credentials.
func (c *Client) String() string {
	if c.cfg.Namespace != "" {
		return c.base.Host + "/" + strings.Trim(c.cfg.Namespace, "/")
	}
	return c.base.Host
}

// Do calls path (such as "pki/cert/ca_chain", without /v1/) with in as JSON, unless it is nil, and decodes the answer's
// data into out, unless that is nil. It logs in first where there is no live token, and once more if the server denies
// the call, subject to a backoff: see minRelogin. Errors wrap ErrInvalid, ErrDenied, ErrNotFound or ErrUnavailable.
func (c *Client) Do(ctx context.Context, method, path string, in, out any) error {
	if probe.Active(ctx) {
		return c.doForProbe(ctx, method, path, in, out)
	}
	return c.do(ctx, method, path, in, out)
}

func (c *Client) do(ctx context.Context, method, path string, in, out any) error {
	token, err := c.login(ctx, "")
	if err == nil {
		err = c.call(ctx, method, path, token, in, &answer{Data: out})
		if errors.Is(err, ErrDenied) {
			fresh, loginErr := c.login(ctx, token)
			switch {
			case loginErr != nil:
				err = loginErr
			case fresh != token:
				if err = c.call(ctx, method, path, fresh, in, &answer{Data: out}); !errors.Is(err, ErrDenied) {
					c.ResumeLogins(ctx)
				}
			}
		}
	}
	if s := c.last.Load(); s != nil && s.unknown { // if the lookup had worked, only a policy could deny the call
		err = probe.Certain.If(err, ErrDenied)
	}
	if err != nil {
		return fmt.Errorf("asking Vault at %s: %s %s: %w", c, method, path, err)
	}
	return nil
}

// answer holds the fields of an API response that the client reads.
type answer struct {
	Errors []string `json:"errors"`
	Auth   *auth    `json:"auth"`
	Data   any      `json:"data"`
}

// call makes one call. token may be empty: logging in needs none.
func (c *Client) call(ctx context.Context, method, path, token string, in any, out *answer) error {
	var body []byte
	if in != nil {
		var err error
		if body, err = json.Marshal(in); err != nil {
			return fmt.Errorf("%w: encoding the request: %v", ErrInvalid, err)
		}
		defer clear(body)
	}
	u := c.base.JoinPath("v1", path)
	if strings.Contains(path, "..") || strings.ContainsAny(path, "?#") {
		return fmt.Errorf("%w: invalid request path %q", ErrInvalid, path)
	}
	req, err := http.NewRequestWithContext(ctx, method, u.String(), bytes.NewReader(body))
	if err != nil {
		return fmt.Errorf("%w: creating the request: %v", ErrInvalid, err)
	}
	req.Header.Set("X-Vault-Request", "true")
	if token != "" {
		req.Header.Set("X-Vault-Token", token)
	}
	if c.cfg.Namespace != "" {
		req.Header.Set("X-Vault-Namespace", c.cfg.Namespace)
	}
	if in != nil {
		req.Header.Set("Content-Type", "application/json")
	}
	resp, err := c.http.Do(req)
	if err != nil {
		kind := ErrUnavailable
		if isUntrusted(err) {
			kind = ErrUntrusted
		}
		return fmt.Errorf("%w: %s", kind, redact(unwrapURL(err).Error(), token))
	}
	defer resp.Body.Close()
	raw, err := io.ReadAll(io.LimitReader(resp.Body, maxAnswer+1))
	defer clear(raw)
	if err != nil {
		return fmt.Errorf("%w: reading the answer: %s", ErrUnavailable, redact(err.Error(), token))
	}
	if len(raw) > maxAnswer {
		return fmt.Errorf("%w: Vault's response is larger than %d bytes", ErrInvalid, maxAnswer)
	}
	if resp.StatusCode >= 300 {
		return statusError(resp.StatusCode, raw, token, secretsOf(in))
	}
	if resp.StatusCode == http.StatusNoContent || out.Data == nil && len(bytes.TrimSpace(raw)) == 0 {
		return nil
	}
	// The decoder's errors may quote the answer, which may hold a secret: they are not passed on.
	if err := json.Unmarshal(raw, out); err != nil {
		return fmt.Errorf("%w: the response is not valid Vault API JSON. Check that the address belongs to a Vault "+
			"server", ErrInvalid)
	}
	return nil
}

// isUntrusted reports whether a certificate was refused for its issuer or name. An expired one does not count, because
// it will be renewed.
func isUntrusted(err error) bool {
	var root x509.UnknownAuthorityError
	var name x509.HostnameError
	return errors.As(err, &root) || errors.As(err, &name)
}

// unwrapURL drops the method and the URL, which the caller says in its own words.
func unwrapURL(err error) error {
	var u *url.Error
	if errors.As(err, &u) {
		return u.Err
	}
	return err
}

func statusError(code int, raw []byte, secrets ...any) error {
	var a answer
	said := ""
	if json.Unmarshal(raw, &a) == nil && len(a.Errors) > 0 {
		said = ": " + redact(strings.Join(a.Errors, "; "), secrets...)
	}
	kind, hint := ErrInvalid, ""
	switch {
	case code < 400:
		return fmt.Errorf("%w: Vault answered with a redirect (%d), and redirects are not followed. Use the address "+
			"of the active Vault server, or of a load balancer that routes to it", ErrUnavailable, code)
	case code == http.StatusForbidden || code == http.StatusUnauthorized:
		kind = ErrDenied
	case code == http.StatusNotFound:
		kind = ErrNotFound
	case code == http.StatusServiceUnavailable:
		kind, hint = ErrUnavailable, " (is Vault sealed?)"
	case code >= 500 || code == http.StatusTooManyRequests || code == http.StatusPreconditionFailed:
		kind = ErrUnavailable
	}
	return fmt.Errorf("%w: status %d%s%s", kind, code, hint, said)
}

// redact removes secrets from a server's message and truncates it.
func redact(s string, secrets ...any) string {
	for _, x := range secrets {
		switch x := x.(type) {
		case string:
			if x != "" {
				s = strings.ReplaceAll(s, x, "[redacted]")
			}
		case []string:
			for _, y := range x {
				s = redact(s, y)
			}
		}
	}
	s = strings.Map(func(r rune) rune {
		if r < ' ' || r == 0x7f {
			return ' '
		}
		return r
	}, s)
	return prose.Truncate(s, maxMessage)
}

// secretsOf returns the secrets in a request body.
func secretsOf(in any) []string {
	if m, ok := in.(map[string]string); ok {
		return []string{m["secret_id"], m["jwt"], m["plaintext"]}
	}
	return nil
}

// readSecret reads a file with a secret. If private is set, it refuses a file that others can read or change. Read
// access for the group is allowed, because Kubernetes gives secrets to non-root users that way.
func readSecret(path string, private bool) (string, error) {
	if st, err := os.Stat(path); err == nil && private && st.Mode().Perm()&0o027 != 0 {
		err := fmt.Errorf("%w: other users can read or change %s (mode %04o). To fix that, run: `chmod 0600 %s`",
			ErrInvalid, path, st.Mode().Perm(), shellword.Quote(path))
		return "", &durable.ModeError{Path: path, Err: err}
	}
	raw, err := readFile(path, maxSecret)
	if err != nil {
		return "", fmt.Errorf("%w: %v", ErrUnavailable, err)
	}
	defer clear(raw)
	text, err := textfile.Value(raw)
	if err != nil {
		return "", fmt.Errorf("%w: %s: %w", ErrInvalid, path, err)
	}
	s := string(text)
	if s == "" || strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r >= 0x7f }) {
		return "", fmt.Errorf("%w: the content of %s is invalid. The file must contain exactly one token, in "+
			"printable ASCII without spaces",
			ErrInvalid, path)
	}
	return s, nil
}

func readFile(path string, most int64) ([]byte, error) {
	st, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if !st.Mode().IsRegular() { // before opening it: a FIFO would block
		return nil, fmt.Errorf("%s is not a regular file", path)
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	raw, err := io.ReadAll(io.LimitReader(f, most+1))
	if err == nil && int64(len(raw)) > most {
		clear(raw)
		err = fmt.Errorf("%s is larger than %d bytes", path, most)
	}
	return raw, err
}
