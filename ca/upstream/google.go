//go:build gcp

package upstream

import (
	"cmp"
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	casapi "github.com/smallstep/certificates/cas/apiv1"
	"github.com/smallstep/certificates/cas/cloudcas"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable/dryrun"
	_ "countersign.io/countersign/internal/keys/cloudguard" // keeps tests away from the real clouds
	"countersign.io/countersign/internal/task/probe"
)

// GoogleConfig names an authority of Google's Certificate Authority Service.
type GoogleConfig struct {
	Authority   string // projects/P/locations/L/caPools/C/certificateAuthorities/A
	Credentials string // a service account's file; empty: those of the machine
	// NameConstraint asks the service to constrain the authority to the URIs of its trust domain.
	NameConstraint bool
}

// Google is an authority of Google's Certificate Authority Service.
type Google struct {
	cfg     GoogleConfig
	connect func(context.Context, casapi.Options) (*cloudcas.CloudCAS, error)
	client  atomic.Pointer[googleClient]
}

type googleClient struct {
	*cloudcas.CloudCAS
	credentials string // the version of the file that it has read
}

// NewGoogle creates the client. It sends no request.
func NewGoogle(ctx context.Context, cfg GoogleConfig) (*Google, error) {
	if dryrun.Active(ctx) { // the library may ask the machine's metadata service for credentials
		return nil, dryrun.ErrStopped
	}
	g := &Google{cfg: cfg, connect: cloudcas.New}
	if err := g.open(ctx); err != nil {
		return nil, fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	return g, nil
}

// open creates a client, unless the present one has read the same credentials. The library cannot close a client, so a
// new one after every failure would leak connections. A client refreshes the machine's own credentials by itself.
func (g *Google) open(ctx context.Context) error {
	credentials := probe.FileVersions(cmp.Or(g.cfg.Credentials, os.Getenv("GOOGLE_APPLICATION_CREDENTIALS")))
	if c := g.client.Load(); c != nil && c.credentials == credentials {
		return nil
	}

	options := casapi.Options{CertificateAuthority: g.cfg.Authority, CredentialsFile: g.cfg.Credentials}
	cas, err := g.connect(ctx, options)
	if err != nil {
		return fmt.Errorf("creating the client for Google's Certificate Authority Service: %w", err)
	}
	g.client.Store(&googleClient{cas, credentials})
	return nil
}

// String names the authority.
func (g *Google) String() string { return "google:" + g.cfg.Authority }

// Sign has the service sign a certificate with isCa: the pool's issuance policy must allow that, a URI name and a path
// length of 2.
func (g *Google) Sign(ctx context.Context, req *x509.CertificateRequest,
	ttl time.Duration) ([]byte, [][]byte, [][]byte, error) {
	tmpl, err := googleTemplate(req, g.cfg.NameConstraint)
	if err != nil {
		return nil, nil, nil, err
	}
	type answer struct {
		cert  *x509.Certificate
		chain []*x509.Certificate
		err   error
	}
	done := make(chan answer, 1)
	go func() { // the client takes no context; it has deadlines of its own
		cas := g.client.Load()
		resp, err := cas.CreateCertificate(&casapi.CreateCertificateRequest{Template: tmpl, CSR: req, Lifetime: ttl})
		if err != nil {
			done <- answer{err: fmt.Errorf("%w: %v. Check the service account's permissions and the CA pool's "+
				"issuance policy (docs/operate/upstream-ca.md)", identity.ErrUnavailable, err)}
			return
		}
		done <- answer{cert: resp.Certificate, chain: resp.CertificateChain}
	}()
	select {
	case a := <-done:
		if a.err != nil {
			return nil, nil, nil, a.err
		}
		chain, roots := split(a.chain)
		var err error
		if len(roots) == 0 {
			roots, err = g.roots(ctx)
		}
		return a.cert.Raw, chain, roots, err
	case <-ctx.Done():
		return nil, nil, nil, fmt.Errorf("%w: %v", identity.ErrUnavailable, ctx.Err())
	}
}

func (g *Google) roots(ctx context.Context) ([][]byte, error) {
	resp, err := g.client.Load().GetCertificateAuthority(&casapi.GetCertificateAuthorityRequest{Name: g.cfg.Authority})
	if err != nil {
		err = errors.Join(err, g.open(context.WithoutCancel(ctx))) // the client outlives this call
		return nil, fmt.Errorf("%w: %v", identity.ErrUnavailable, err)
	}
	return [][]byte{resp.RootCertificate.Raw}, nil
}

// Follow polls the root.
func (g *Google) Follow(ctx context.Context, _ <-chan identity.Below, report func(*identity.Above, error)) error {
	poll(ctx, nil, g.roots, report)
	return nil
}
