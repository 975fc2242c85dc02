package simulation

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"maps"
	"path/filepath"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// The names are few on purpose, so that operations delete and create the same ones again.
var (
	ids         = []string{"spiffe://example.org/web", "spiffe://example.org/api", "spiffe://example.org/db", adminID}
	patterns    = append([]string{"spiffe://example.org/*"}, ids...)
	secretNames = []string{"shop/a", "shop/b"}
	prefixes    = []string{"shop/", "shop/", "shop/a"}
)

const (
	adminID   = "spiffe://example.org/ops" // only its entries may give a role
	partnerID = "spiffe://partner.example/shop"
)

// install starts everything, and gives each workload an identity.
func (w *world) install() {
	w.trouble.begin().outage = true
	w.makeIssuers()
	w.visitor = w.net.Listen(w.newAddress())
	w.home = w.newCluster(homeDomain, "m", members)
	for i, byToken := range []bool{false, false, true} {
		w.nodes = append(w.nodes, w.newNode(w.home, fmt.Sprint("n", i+1), byToken))
	}
	for _, n := range []*node{w.nodes[0], w.nodes[0], w.nodes[1], w.nodes[2]} {
		w.workloads = append(w.workloads, n.addWorkload())
	}
	w.workloads = append(w.workloads,
		&workload{
			subject: subject{"job", providerFact}, selectors: []string{"idp:claim:sub:job", "idp:name:ci"},
			token: func() string { return w.issuers.ci.token(map[string]any{"sub": "job", "tenant": "7"}) },
		},
		&workload{
			subject: subject{"pod", kubeFact}, selectors: []string{"k8s:cluster:prod", "k8s:sa:pod"},
			token: func() string { return w.issuers.kube.podToken("pod") },
		})
	w.lastTouched = w.workloads[0]
	a := w.newAdmin(w.home.members[0], w.plan.Seed)
	set := func(method string, req any, changes facts) {
		a.method = method
		w.must(a.change(req, changes))
	}
	set(adminv1.Providers_AddProvider_FullMethodName, w.provider(), facts{providerFact: present})
	set(adminv1.Admin_AddKubeCluster_FullMethodName, w.kubeCluster(), facts{kubeFact: present})
	if w.plan.Partner {
		w.installPartner()
		set(adminv1.Federation_CreateFederation_FullMethodName, w.partner.invitation(), facts{federationFact: present})
	}
	if w.plan.Site {
		w.installSite()
	}
	for _, x := range w.workloads {
		e, changes := a.newEntry(x)
		for e.SpiffeId == adminID {
			e, changes = a.newEntry(x)
		}
		set(adminv1.Admin_CreateEntry_FullMethodName, e, changes)
	}
	e := &adminv1.Entry{
		SpiffeId: adminID, Selectors: w.workloads[2].selectors, AdminRole: oneOf(a.rand, "", "operator"),
	}
	set(adminv1.Admin_CreateEntry_FullMethodName, e, facts{w.factOfEntry(e): valueOfEntry(e)})
	for _, method := range []string{
		adminv1.Secrets_PutSecret_FullMethodName, adminv1.Secrets_SetSecretPolicy_FullMethodName,
		adminv1.Intentions_CreateIntention_FullMethodName, adminv1.Scopes_CreateScope_FullMethodName,
	} {
		for range 3 {
			a.generate(method)
		}
	}
	if w.plan.Pods {
		w.installPods(a)
	}
	if w.plan.has(revocations) {
		w.installDenial(set)
	}
	if w.plan.has(leases) {
		w.installDatabase(a)
	}
	if w.plan.has(accounts) {
		a.generate(adminv1.ACME_CreateACMEAccount_FullMethodName)
	}
	if w.plan.has(logins) {
		set(adminv1.Providers_AddProvider_FullMethodName, w.loginProvider(), facts{loginFact: present})
		a.generate(adminv1.Roles_PutRoleBinding_FullMethodName)
	}
}

func (w *world) installPartner() {
	w.partner = w.newCluster(partnerDomain, "p", 1)
	n := w.newNode(w.partner, "pn", false)
	w.partnersWorkload = n.addWorkload()
	at := w.partner.members[0]
	w.must(w.home.readBundle())
	_, err := adminv1.NewFederationClient(at).CreateFederation(background, w.home.invitation())
	w.must(err)
	_, err = at.admin().CreateEntry(background, &adminv1.Entry{
		SpiffeId: partnerID, Selectors: w.partnersWorkload.selectors, FederatesWith: []string{homeDomain},
	})
	w.must(err)
}

// invitation is what the other trust domain needs in order to federate with this one.
func (c *cluster) invitation() *adminv1.PutFederationRequest {
	e, err := adminv1.NewFederationClient(c.intact()).DescribeEndpoint(background, &adminv1.DescribeEndpointRequest{})
	c.w.must(err)
	return &adminv1.PutFederationRequest{
		TrustDomain: e.TrustDomain, Url: e.Url, Profile: identity.ProfileSPIFFE, EndpointId: e.EndpointId,
		Bundle: e.Bundle,
	}
}

func (w *world) provider() *adminv1.AddProviderRequest {
	ci := w.issuers.ci
	return &adminv1.AddProviderRequest{
		Provider: &adminv1.Provider{Name: ci.name, Issuer: ci.url(), Jwks: ci.jwks(), Require: []string{"tenant=7"}},
	}
}

func (w *world) kubeCluster() *adminv1.KubeCluster {
	kube := w.issuers.kube
	return &adminv1.KubeCluster{
		Name: kube.name, Issuer: kube.url(), Audience: "countersign", Jwks: kube.jwks(), NoDefaultId: true,
	}
}

// issuers stand in for the outside parties that vouch for nodes and workloads.
type issuers struct {
	ci, kube tokenIssuer
	nodes    *tls.Certificate
}

func (w *world) makeIssuers() {
	w.issuers = issuers{
		ci: tokenIssuer{w, "ci", w.newKey()}, kube: tokenIssuer{w, "prod", w.newKey()},
		nodes: w.newCertificate("nodes", nil),
	}
	web := w.newCertificate("web", w.issuers.nodes)
	key, err := x509.MarshalPKCS8PrivateKey(web.PrivateKey)
	w.must(err)
	for name, block := range map[string]*pem.Block{
		"nodes.pem": {Type: "CERTIFICATE", Bytes: w.issuers.nodes.Leaf.Raw},
		"web.pem":   {Type: "CERTIFICATE", Bytes: web.Leaf.Raw}, "web.key": {Type: "PRIVATE KEY", Bytes: key},
	} {
		w.writeFile(filepath.Join(w.dir, name), pem.EncodeToMemory(block))
	}
	backupKey := make([]byte, 32)
	rand.Read(backupKey)
	w.writeFile(filepath.Join(w.dir, "backup.key"), backupKey)
}

func (w *world) newKey() *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	w.must(err)
	return key
}

func (w *world) publicKey(key *ecdsa.PrivateKey) []byte {
	der, err := x509.MarshalPKIXPublicKey(key.Public())
	w.must(err)
	return der
}

// newCertificate returns a root if there is no issuer.
func (w *world) newCertificate(name string, issuer *tls.Certificate) *tls.Certificate {
	template := newTemplate(name, time.Now().Add(-year), time.Now().Add(10*year))
	template.IsCA = issuer == nil
	return w.sign(template, w.newKey(), issuer)
}

func newTemplate(name string, from, until time.Time) *x509.Certificate {
	return &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, NotBefore: from, NotAfter: until, BasicConstraintsValid: true,
	}
}

func newCATemplate(name string, from, until time.Time) *x509.Certificate {
	template := newTemplate(name, from, until)
	template.IsCA, template.KeyUsage = true, x509.KeyUsageCertSign
	return template
}

// sign returns a self-signed certificate if there is no issuer.
func (w *world) sign(template *x509.Certificate, key *ecdsa.PrivateKey, issuer *tls.Certificate) *tls.Certificate {
	if issuer == nil {
		issuer = &tls.Certificate{Leaf: template, PrivateKey: key}
	}
	der, err := x509.CreateCertificate(rand.Reader, template, issuer.Leaf, key.Public(), issuer.PrivateKey)
	w.must(err)
	return w.certificate(key, der)
}

func (w *world) certificate(key any, chain ...[]byte) *tls.Certificate {
	leaf, err := x509.ParseCertificate(chain[0])
	w.must(err)
	return &tls.Certificate{Certificate: chain, PrivateKey: key, Leaf: leaf}
}

// tokenIssuer signs tokens as a kube cluster or an identity provider does.
type tokenIssuer struct {
	w    *world
	name string
	key  *ecdsa.PrivateKey
}

func (i tokenIssuer) url() string { return "https://" + i.name + ".test" }

func (i tokenIssuer) jwks() []byte {
	raw, err := json.Marshal(jose.JSONWebKeySet{
		Keys: []jose.JSONWebKey{{Key: i.key.Public(), KeyID: i.name, Algorithm: "ES256", Use: "sig"}},
	})
	i.w.must(err)
	return raw
}

func (i tokenIssuer) token(more map[string]any) string {
	now := time.Now().Unix()
	claims := map[string]any{"iss": i.url(), "aud": "countersign", "iat": now, "nbf": now, "exp": now + 3600}
	maps.Copy(claims, more)
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: i.key},
		new(jose.SignerOptions).WithHeader("kid", i.name))
	i.w.must(err)
	token, err := jwt.Signed(signer).Claims(claims).Serialize()
	i.w.must(err)
	return token
}

func (i tokenIssuer) podToken(name string) string { return i.boundToken(name, name, name, "k1") }

func (i tokenIssuer) boundToken(account, pod, uid, node string) string {
	named := func(name string) map[string]string { return map[string]string{"name": name, "uid": name} }
	return i.token(map[string]any{"sub": "system:serviceaccount:shop:" + account, "kubernetes.io": map[string]any{
		"namespace": "shop", "serviceaccount": named(account), "pod": map[string]string{"name": pod, "uid": uid},
		"node": named(node),
	}})
}
