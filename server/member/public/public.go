// Package public serves the HTTPS ports of a member: the bundle endpoint and OIDC discovery, which need no
// authentication, the port for Vault's clients, and the ACME port.
package public

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/origins"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/server/member/internal/exports"
)

// Config configures Listen. Bundle and SVID are not called before Run.
type Config struct {
	Server *config.Server
	Bundle func() *identity.Bundle
	// Stale, if set, reports that Bundle may have keys that were revoked long ago. They are then not served.
	Stale func() bool
	// SVID returns the bundle endpoint's certificate for the https_spiffe profile.
	SVID func(*tls.ClientHelloInfo) (*tls.Certificate, error)
	// Exports, if set, serves the mesh's exports to partners, beside the bundle.
	Exports http.Handler
	// VaultAPI serves vault_api.listen. It is not called before Run either.
	VaultAPI http.Handler
	// ACMEServer serves acme_server.listen, and ACMECertificate is that port's certificate unless files are configured.
	ACMEServer      http.Handler
	ACMECertificate func(*tls.ClientHelloInfo) (*tls.Certificate, error)
	Log             *slog.Logger
	// Origins raises the per-address limits of shared addresses, and is told when one is reached. It may be nil.
	Origins *origins.Policy
	// Listen binds a port; nil: net.Listen.
	Listen func(network, address string) (net.Listener, error)
}

// Ports are a member's public ports.
type Ports struct {
	c         Config
	listeners []net.Listener
	ports     []*federation.Public
	acme      *federation.ACME // nil without ACME
	http      net.Listener     // for ACME's HTTP challenges, or nil
	// files has what fromFiles returned, by setting.
	files map[string]func(*tls.ClientHelloInfo) (*tls.Certificate, error)
}

// Listen binds the configured ports, of which there may be none.
func Listen(c Config) (*Ports, error) {
	if c.Listen == nil {
		c.Listen = net.Listen
	}
	p := &Ports{c: c, files: map[string]func(*tls.ClientHelloInfo) (*tls.Certificate, error){}}
	if err := p.listen(); err != nil {
		return nil, errors.Join(err, p.Close())
	}
	if err := p.openVaultAPI(); err != nil {
		return nil, errors.Join(err, p.Close())
	}
	if err := p.openACMEServer(); err != nil {
		return nil, errors.Join(err, p.Close())
	}
	return p, nil
}

// Close releases the ports that Run has not closed.
func (p *Ports) Close() error {
	var errs []error
	for _, l := range p.listeners {
		if err := l.Close(); !errors.Is(err, net.ErrClosed) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// listen binds the ports and registers their handlers.
func (p *Ports) listen() error {
	c := p.c.Server.Public
	if c.Listen != "" {
		certificate, protocols, err := p.webCertificate()
		if err != nil {
			return err
		}
		port := federation.PublicConfig{Certificate: certificate, Protocols: protocols}
		if err := p.openPort("public.listen", c.Listen, port); err != nil {
			return err
		}
	}
	if c.SPIFFEListen != "" {
		port := federation.PublicConfig{Certificate: p.c.SVID}
		if err := p.openPort("public.spiffe_listen", c.SPIFFEListen, port); err != nil {
			return err
		}
	}
	endpoint := federation.NewEndpoint(federation.EndpointConfig{
		Bundle: p.c.Bundle, RefreshHint: p.c.Server.Federation.RefreshHint, Log: p.c.Log,
		WIT: p.c.Server.Drafts.WIT,
	})
	for _, port := range p.ports {
		port.Handle(federation.EndpointPath, p.unlessStale(endpoint))
		if p.c.Exports != nil {
			port.Handle(exports.Path, p.unlessStale(p.c.Exports))
		}
	}
	if c.Listen == "" || p.c.Server.OIDC.Issuer == "" {
		return nil
	}
	// OIDC clients verify against the web's roots, so only that port serves them.
	oidc := federation.OIDCConfig{
		Issuer: p.c.Server.OIDC.Issuer, Bundle: p.c.Bundle, MaxAge: p.c.Server.OIDC.MaxAge, Log: p.c.Log,
	}
	discovery, err := federation.NewDiscovery(oidc)
	if err != nil {
		return err
	}
	at, keys := federation.OIDCPaths(p.c.Server.OIDC.Issuer)
	p.ports[0].Handle(at, discovery)
	p.ports[0].Handle(keys, p.unlessStale(federation.NewKeys(oidc)))
	base := strings.TrimSuffix(keys, federation.KeysPath)
	p.ports[0].Handle(base+federation.AuthorizePath, http.HandlerFunc(federation.RefuseLogin))
	return nil
}

// unlessStale makes a verifier keep the keys that it has, or ask another member, while this one is cut off.
func (p *Ports) unlessStale(keys http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if p.c.Stale == nil || !p.c.Stale() {
			keys.ServeHTTP(w, r)
			return
		}
		w.Header().Set("Cache-Control", "no-store")
		http.Error(w, "this member has not heard from a leader within max_staleness, and may have missed a "+
			"revocation. Try another member", http.StatusServiceUnavailable)
	})
}

func (p *Ports) openPort(field, address string, c federation.PublicConfig) error {
	l, err := p.c.Listen("tcp", address)
	if err != nil {
		return fmt.Errorf("cannot open the port (%s: %s): %w. Stop the process that uses the port, or choose another "+
			"port",
			field, address, err)
	}
	p.listeners = append(p.listeners, l)
	c.TCP, c.Log, c.Origins = l, p.c.Log, p.c.Origins
	port, err := federation.NewPublic(c)
	if err != nil {
		return err
	}
	p.ports = append(p.ports, port)
	return nil
}

// Run serves until ctx ends. Without a leader it goes on serving the last known bundle.
func (p *Ports) Run(ctx context.Context) error {
	var g errgroup.Group // a port that fails does not stop the others
	for _, port := range p.ports {
		g.Go(func() error { return port.Run(ctx) })
	}
	if p.acme != nil {
		g.Go(func() error { return p.acme.Run(ctx) })
	}
	if l := p.http; l != nil {
		s := &http.Server{
			Handler: p.acme.Challenges(), ReadHeaderTimeout: 5 * time.Second, ReadTimeout: 10 * time.Second,
			WriteTimeout: 10 * time.Second, IdleTimeout: 10 * time.Second, MaxHeaderBytes: 8 << 10,
		}
		g.Go(func() error {
			stop := context.AfterFunc(ctx, func() { s.Close() })
			defer stop()
			if err := s.Serve(l); !errors.Is(err, http.ErrServerClosed) {
				return fmt.Errorf("serving public.tls.acme.http_listen: %w", err)
			}
			return nil
		})
	}
	return g.Wait()
}

// webCertificate returns the certificate of public.listen and the protocols that the port offers besides HTTP.
func (p *Ports) webCertificate() (func(*tls.ClientHelloInfo) (*tls.Certificate, error), []string, error) {
	t := p.c.Server.Public.TLS
	switch {
	case t.CertFile != "":
		certificate, err := p.fromFiles("public.tls", t.CertFile, t.KeyFile)
		return certificate, nil, err
	case t.ACME != nil:
		a, err := p.openACME()
		if err != nil {
			return nil, nil, err
		}
		return a.Certificate, a.Protocols(), nil
	}
	return p.c.SVID, nil, nil
}

// fromFiles returns a certificate that follows its files.
func (p *Ports) fromFiles(field, cert, key string) (func(*tls.ClientHelloInfo) (*tls.Certificate, error), error) {
	files := &certFiles{cert: cert, key: key}
	if _, err := files.load(time.Now()); err != nil {
		return nil, fmt.Errorf("%w: %s: %w", identity.ErrInvalid, field, err)
	}
	p.files[field] = func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
		c, err := files.load(time.Now())
		if err != nil {
			p.c.Log.Error("cannot use the changed "+field+"; still serving the previous certificate", "error", err)
		}
		return c, nil
	}
	return p.files[field], nil
}

// openVaultAPI binds the port for Vault's clients, if there is one.
func (p *Ports) openVaultAPI() error {
	c := p.c.Server.VaultAPI
	if c.Listen == "" {
		return nil
	}
	certificate, err := p.fromFiles("vault_api", c.CertFile, c.KeyFile)
	if err != nil {
		return err
	}
	port := federation.PublicConfig{Certificate: certificate, API: p.c.VaultAPI}
	return p.openPort("vault_api.listen", c.Listen, port)
}

// openACMEServer binds the port for ACME clients, if there is one.
func (p *Ports) openACMEServer() (err error) {
	c := p.c.Server.ACMEServer
	if c.Listen == "" {
		return nil
	}
	port := federation.PublicConfig{Certificate: p.c.ACMECertificate, API: p.c.ACMEServer, NoClientCertificate: true}
	// Traefik orders all its names at once, each on a connection of its own.
	port.MaxPerAddress, port.MaxConns = 512, 2048
	if c.CertFile != "" {
		if port.Certificate, err = p.fromFiles("acme_server", c.CertFile, c.KeyFile); err != nil {
			return err
		}
	}
	return p.openPort("acme_server.listen", c.Listen, port)
}

func (p *Ports) openACME() (*federation.ACME, error) {
	c := p.c.Server.Public.TLS.ACME
	var key []byte
	if c.EABKeyFile != "" {
		var err error
		if key, err = readEABKey(c.EABKeyFile); err != nil {
			return nil, fmt.Errorf("%w: public.tls.acme.eab_key_file: %w", identity.ErrInvalid, err)
		}
	}
	if c.HTTPListen != "" {
		l, err := p.c.Listen("tcp", c.HTTPListen)
		if err != nil {
			return nil, fmt.Errorf(
				"cannot open the port (public.tls.acme.http_listen: %s): %w. Stop the process that uses the port, or "+
					"choose another port",
				c.HTTPListen, err)
		}
		p.listeners = append(p.listeners, l)
		p.http = l
	}
	a, err := federation.NewACME(federation.ACMEConfig{
		Directory: c.Directory, Hosts: c.Hosts, Email: c.Email, HTTP: c.HTTPListen != "",
		LoadRoots: input.Roots("public.tls.acme.ca_file", c.CAFile), EABKeyID: c.EABKeyID, EABKey: key,
		Cache: acmeFiles(filepath.Join(p.c.Server.DataDir, "acme")), Log: p.c.Log,
	})
	if err != nil {
		return nil, fmt.Errorf("public.tls.acme: %w", err)
	}
	p.acme = a
	return a, nil
}
