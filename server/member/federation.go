package member

import (
	"context"
	"crypto/x509"
	"slices"
	"time"

	"countersign.io/countersign/ca/federation"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/identities/federations"
	"countersign.io/countersign/server/member/internal/exports"
	"countersign.io/countersign/server/member/internal/publish"
)

type exportsFetcher = func(context.Context, identity.Federation, string, string) (*imports.Catalog, error)

// federation gives the server access to the bundles and the exports of other trust domains.
func (m *member) federation() (federations.Settings, exportsFetcher, error) {
	c := m.c
	clients := &certfile.Follower[*federation.Client]{
		Load: input.Roots("federation.web_ca_file", c.Federation.WebCAFile),
		Build: func(roots *x509.CertPool) (*federation.Client, error) {
			return federation.NewClient(federation.ClientConfig{
				WebRoots: roots, Now: m.hooks.now, Dial: m.dialer.Connect,
			}), nil
		},
	}
	if _, err := clients.Get(); err != nil {
		return federations.Settings{}, nil, err
	}
	fetch := func(ctx context.Context, f identity.Federation) (*identity.Bundle, error) {
		client, _ := clients.Get() // there is one already
		bundle, err := client.Fetch(ctx, f)
		m.probes.Used(ctx, probe.ID{Kind: probe.Federation, Name: f.TrustDomain}, err)
		return bundle, err
	}
	m.fetchBundle = fetch
	fetchExports := func(ctx context.Context, f identity.Federation, cluster, have string) (*imports.Catalog, error) {
		own, err := m.ca.EndpointCertificate()
		if err != nil {
			return nil, err
		}
		client, _ := clients.Get()
		return exports.Fetch(ctx, client, own, f, cluster, have)
	}
	f := federations.Settings{
		RefreshHint: c.Federation.RefreshHint, DialMember: m.dialForQuestion,
		Refresher: federation.NewRefresher(federation.RefresherConfig{Fetch: fetch, Log: m.log}),
	}
	if c.Public.Listen != "" {
		profile := identity.ProfileSPIFFE
		if c.Public.TLS.CertFile != "" || c.Public.TLS.ACME != nil {
			profile = identity.ProfileWeb
		}
		f.Endpoints = append(f.Endpoints, federations.Endpoint{
			Profile: profile, URL: c.Public.URL + federation.EndpointPath,
		})
	}
	if c.Public.SPIFFEListen != "" {
		f.Endpoints = append(f.Endpoints, federations.Endpoint{
			Profile: identity.ProfileSPIFFE, URL: c.Public.SPIFFEURL + federation.EndpointPath,
		})
	}
	return f, fetchExports, nil
}

// exportsHandler is made before the store and the server exist. They will before the ports are served.
func (m *member) exportsHandler() *exports.Handler {
	return &exports.Handler{
		Federated:   func(trustDomain string) *identity.Bundle { return m.store.Federated(trustDomain) },
		Credentials: func() *authn.Checker { return m.server.Credentials() },
		Await: func(ctx context.Context, cluster, partner, have string) (*imports.Catalog, error) {
			return m.server.AwaitExports(ctx, cluster, partner, have)
		},
		Now: m.hooks.now, Log: m.log,
	}
}

// requestingKubelets names the kube cluster whose kubelets request their pods' certificates, if there is one.
func (m *member) requestingKubelets() string {
	if k := &m.c.Kubernetes; k.PodCertificates {
		return k.Cluster
	}
	return ""
}

// publishAhead returns how long a new key must be published before it signs. That applies whichever member's port
// serves the keys.
func (m *member) publishAhead(kind identity.AuthorityKind) time.Duration {
	switch {
	case kind == identity.AuthorityX509:
		return m.c.ACMEServer.PublishAhead
	case m.c.OIDC.Issuer != "":
		return federation.PublishAhead(m.c.OIDC.MaxAge)
	}
	return 0
}

// newPublisher makes the publisher if oidc.publish names a bucket, and returns what a rotation asks it. Otherwise it
// returns nil.
func (m *member) newPublisher() func(keyID string) (time.Duration, error) {
	if m.c.OIDC.Publish.Bucket == "" {
		return nil
	}
	m.publisher = publish.New(publish.Config{
		OIDC: m.c.OIDC, Bundle: m.store.WorkloadBundle, ReadBarrier: m.node.ReadBarrier, Log: m.log,
	})
	return m.publisher.Uploaded
}

// wakePublisher tells the publisher of each change of the bundle.
func (m *member) wakePublisher(ctx context.Context) {
	_ = m.store.Watch(ctx, func(changes []identity.Change) { // it ends only when the member stops
		if slices.ContainsFunc(changes, func(c identity.Change) bool { return c.Bundle || c.Reset }) {
			m.publisher.Wake()
		}
	})
}
