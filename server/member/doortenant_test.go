package member

import (
	"crypto/ecdsa"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
)

// tenant has records and credentials of every kind, and shares none with other tenants.
type tenant struct {
	*doorWorld
	name                    string
	watched, plain, ci, sso tokenIssuer
	kubeconfig              string
	podsEnd                 chan struct{}
	entries                 []*adminv1.Entry
	agent                   *tls.Certificate
	credentials             []*credential
}

// credential is what a thief may have copied.
type credential struct {
	kind     string
	cert     *tls.Certificate
	bearer   string // for Vault's port
	podToken string // for issuance, and for a login at Vault's port
	lease    string
}

func tenantID(tenant, name string) string { return "spiffe://leak.test/" + tenant + "/" + name }

func (w *doorWorld) newTenant(name string) *tenant {
	x := &tenant{
		doorWorld: w, name: name, podsEnd: make(chan struct{}), watched: w.issuer(name + "-watched"),
		plain: w.issuer(name + "-plain"), ci: w.issuer(name + "-ci"), sso: w.issuer(name + "-sso"),
	}
	x.kubeconfig = x.watched.apiServer(x.podsEnd, "agent", "served", "alone")
	x.addClusters("shop/agent")
	x.addProviders()
	x.bind()
	x.agent = x.attest()
	ofAgent := "agent:id:" + x.agentID()
	ofPod := func(cluster tokenIssuer, name string) []string {
		return []string{"k8s:cluster:" + cluster.name, "k8s:sa:" + name}
	}
	powerful := func(name string, selectors ...string) *adminv1.Entry {
		return &adminv1.Entry{
			SpiffeId: tenantID(x.name, name), Selectors: selectors, AdminRole: "operator", Downstream: name != "job",
			JwtTtl: durationpb.New(time.Hour), // it must outlast the test on a busy machine
		}
	}
	x.entries = []*adminv1.Entry{
		powerful("process", ofAgent, "unix:uid:1"), powerful("served", ofPod(x.watched, "served")...),
		powerful("alone", ofPod(x.watched, "alone")...), powerful("unwatched", ofPod(x.plain, "unwatched")...),
		powerful("job", "idp:name:"+x.ci.name, "idp:claim:sub:job"),
		{SpiffeId: tenantID(name, "listed"), Selectors: []string{ofAgent, "unix:uid:2"}},
	}
	x.createEntries()
	x.obtainCredentials()
	return x
}

func (x *tenant) api() adminv1.AdminClient { return adminv1.NewAdminClient(x.socket) }

func (x *tenant) agentID() string { return x.agent.Leaf.URIs[0].String() }

func (x *tenant) addClusters(agentAccount string) {
	for cluster, kubeconfig := range map[tokenIssuer]string{x.watched: x.kubeconfig, x.plain: ""} {
		x.ok(x.api().AddKubeCluster(x.t.Context(), &adminv1.KubeCluster{
			Name: cluster.name, Issuer: cluster.url(), Audience: "countersign", Jwks: cluster.jwks(),
			Kubeconfig: kubeconfig, AgentAccounts: []string{agentAccount}, NoDefaultId: true, Replace: true,
		}))
	}
}

func (x *tenant) deleteClusters() {
	for _, cluster := range []tokenIssuer{x.watched, x.plain} {
		x.ok(x.api().DeleteKubeCluster(x.t.Context(), &adminv1.NameRequest{Name: cluster.name}))
	}
}

func (x *tenant) addProviders() {
	// A provider that is added again finds the entries and the binding of its former self.
	ctx := callmeta.Accept(x.t.Context(), callmeta.ByFlag, "name-in-use")
	for _, p := range []*adminv1.Provider{
		{Name: x.ci.name, Issuer: x.ci.url(), Jwks: x.ci.jwks(), Require: []string{"tenant=7"}},
		{Name: x.sso.name, Issuer: x.sso.url(), Jwks: x.sso.jwks(), Login: &adminv1.LoginSettings{}},
	} {
		x.ok(adminv1.NewProvidersClient(x.socket).AddProvider(ctx, &adminv1.AddProviderRequest{Provider: p}))
	}
}

func (x *tenant) deleteProviders() {
	for _, name := range []string{x.ci.name, x.sso.name} {
		x.ok(adminv1.NewProvidersClient(x.socket).DeleteProvider(x.t.Context(), &adminv1.ProviderRequest{Name: name}))
	}
}

func (x *tenant) bind() {
	x.ok(adminv1.NewRolesClient(x.socket).PutRoleBinding(x.t.Context(), &adminv1.PutRoleBindingRequest{
		Binding: &adminv1.RoleBinding{Name: x.name, Provider: x.sso.name, Group: "ops", Role: "operator"},
	}))
}

func (x *tenant) unbind() {
	x.ok(adminv1.NewRolesClient(x.socket).DeleteRoleBinding(x.t.Context(),
		&adminv1.DeleteRoleBindingRequest{Name: x.name}))
}

func (x *tenant) deleteAccount() {
	x.ok(x.admin.DeleteACMEAccount(x.t.Context(), &adminv1.DeleteACMEAccountRequest{Name: x.name}))
}

func (x *tenant) deleteClient() {
	a, err := x.admin.GetACMEAccount(x.t.Context(), &adminv1.GetACMEAccountRequest{Name: x.name})
	x.must(err)
	req := &adminv1.RemoveACMEClientRequest{Name: x.name, Client: a.Clients[0].Id}
	x.ok(x.admin.RemoveACMEClient(x.t.Context(), req))
}

func (x *tenant) createEntries() {
	for i, e := range x.entries {
		e.Id, e.Revision = "", 0
		created, err := x.api().CreateEntry(x.t.Context(), e)
		x.must(err)
		x.entries[i] = created
	}
}

func (x *tenant) deleteEntries() {
	for _, e := range x.entries {
		x.ok(x.api().DeleteEntry(x.t.Context(), &adminv1.NameRequest{Name: e.Id}))
	}
}

func (x *tenant) updateEntries(edit func(*adminv1.Entry)) {
	for _, e := range x.entries {
		edit(e)
		e.Revision = 0
		x.ok(x.api().UpdateEntry(x.t.Context(), e))
	}
}

// replaceInSelectors changes the last selector of each entry, which names its workload.
func (x *tenant) replaceInSelectors(edit func(string) string) {
	x.updateEntries(func(e *adminv1.Entry) {
		i := slices.IndexFunc(e.Selectors, func(s string) bool {
			return strings.Contains(s, ":sa:") || strings.Contains(s, ":sub:") || strings.Contains(s, ":uid:")
		})
		e.Selectors[i] = edit(e.Selectors[i])
	})
}

func (x *tenant) ban() {
	x.ok(x.api().BanAgent(x.t.Context(), &adminv1.NameRequest{Name: x.agentID()}))
}

func (x *tenant) evict(banned bool) {
	x.ok(x.api().EvictAgent(x.t.Context(), &adminv1.NameRequest{Name: x.agentID(), Banned: banned}))
}

func (x *tenant) person() string { return x.name + "@example.org" }

func (x *tenant) revoke(req *adminv1.CreateRevocationRequest) {
	x.ok(adminv1.NewRevocationsClient(x.socket).CreateRevocation(x.t.Context(), req))
}

// revokeSerials includes a member's, which must have no effect.
func (x *tenant) revokeSerials() {
	for _, c := range x.credentials {
		if c.cert == nil {
			continue
		}
		leaf, err := x509.ParseCertificate(c.cert.Certificate[0])
		x.must(err)
		x.revoke(&adminv1.CreateRevocationRequest{Serial: leaf.SerialNumber.Text(16), Force: true})
	}
}

func (x *tenant) revokeIDs(block *durationpb.Duration) {
	x.revoke(&adminv1.CreateRevocationRequest{Person: x.person(), Block: block})
	for _, c := range x.credentials {
		if c.lease != "" {
			x.revoke(&adminv1.CreateRevocationRequest{Id: c.cert.Leaf.URIs[0].String(), Block: block})
		}
	}
}

func (w *doorWorld) newKey() (*ecdsa.PrivateKey, []byte) {
	key := newKey(w.t)
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	w.must(err)
	return key, public
}

func (w *doorWorld) certificate(key *ecdsa.PrivateKey, chain ...[]byte) *tls.Certificate {
	leaf, err := x509.ParseCertificate(chain[0])
	w.must(err)
	return &tls.Certificate{Certificate: chain, PrivateKey: key, Leaf: leaf}
}

// persist repeats a call while the member asks for that, as it does for a moment after a change of its verifiers.
func (w *doorWorld) persist(call func() error) {
	w.t.Helper()
	var err error
	until(w.t, "the member is available", func() bool { err = call(); return status.Code(err) != codes.Unavailable })
	w.must(err)
}

func (x *tenant) attest() (svid *tls.Certificate) {
	x.persist(func() (err error) {
		svid, err = x.attestWith(x.watched.podToken("agent"))
		return err
	})
	return svid
}

func (x *tenant) attestWith(token string) (*tls.Certificate, error) {
	conn := x.dial(x.members[0], nil, "h2")
	defer conn.Close()
	key, public := x.newKey()
	stream, err := nodev1.NewNodeClient(conn).Attest(x.t.Context())
	x.must(err)
	x.must(stream.Send(&nodev1.AttestRequest{Step: &nodev1.AttestRequest_Begin_{Begin: &nodev1.AttestRequest_Begin{
		PublicKey: public, KubeCluster: x.watched.name,
		Evidence: &nodev1.AttestRequest_Begin_KubeToken{KubeToken: token},
	}}}))

	res, err := stream.Recv()
	if err != nil {
		return nil, err
	}
	return x.certificate(key, res.GetSvid().Chain...), nil
}

// issue gets an X.509-SVID through an agent, or without one.
func (x *tenant) issue(agent *tls.Certificate, token string, selectors ...string) *tls.Certificate {
	conn := x.dial(x.members[0], agent, "h2")
	defer conn.Close()
	key, public := x.newKey()
	var res *workloadv1.IssueX509Response
	x.persist(func() (err error) {
		res, err = workloadv1.NewWorkloadClient(conn).IssueX509(x.t.Context(), &workloadv1.IssueX509Request{
			Requests: []*workloadv1.X509Request{
				{Evidence: &workloadv1.Evidence{Token: token, Selectors: selectors}, PublicKey: public},
			},
		})
		if err == nil && res.Results[0].Error != nil {
			err = api.ToStatus(api.ErrorFromWire(res.Results[0].Error))
		}
		return err
	})
	return x.certificate(key, append([][]byte{res.Results[0].Svids[0].Leaf}, res.IssuerChain...)...)
}

func (x *tenant) mint(name string) *tls.Certificate {
	key, public := x.newKey()
	res, err := adminv1.NewMintClient(x.socket).MintX509(x.t.Context(),
		&adminv1.MintX509Request{SpiffeId: tenantID(x.name, name), PublicKey: public})
	x.must(err)
	return x.certificate(key, res.Chain...)
}

func (x *tenant) logIn() *tls.Certificate {
	conn := x.dial(x.members[0], nil, "h2")
	defer conn.Close()
	key, public := x.newKey()
	token := x.sso.token(map[string]any{
		"sub": "u-1", "email": x.person(), "groups": []string{"ops"}, "nonce": api.LoginNonce(public),
	})
	var res *adminv1.LogInResponse
	x.persist(func() (err error) {
		res, err = adminv1.NewLoginClient(conn).LogIn(x.t.Context(),
			&adminv1.LogInRequest{Provider: x.sso.name, IdToken: token, PublicKey: public})
		return err
	})
	return x.certificate(key, res.Svid.Chain...)
}

func (x *tenant) orderByACME() *tls.Certificate {
	client, name, key := x.join(x.create(x.name, identity.ChallengeNone)), "www."+x.name+".test", newKey(x.t)
	chain, _, err := client.CreateOrderCert(x.t.Context(), client.order(name).FinalizeURL,
		x.csr(&x509.CertificateRequest{DNSNames: []string{name}}, key), true)
	x.must(err)
	return x.certificate(key, chain...)
}

func (x *tenant) vaultToken(cert *tls.Certificate, path, body string) string {
	var code int
	var token string
	var err error
	until(x.t, "the member is available", func() bool {
		code, token, err = x.vault(x.members[0], cert, "", path, body)
		return code != http.StatusServiceUnavailable
	})
	if err != nil || code != http.StatusOK {
		x.t.Fatalf("%s: status %d, %v", path, code, err)
	}
	return token
}

func loginBody(token string) string { return fmt.Sprintf(`{"jwt": %q}`, token) }

// loggedIn returns a workload's token together with a Vault token for it.
func (x *tenant) loggedIn(kind, token string) *credential {
	return &credential{kind: kind, podToken: token, bearer: x.vaultToken(nil, "auth/any/login", loginBody(token))}
}

func (x *tenant) awaitPods(members ...*testMember) {
	for _, m := range members {
		until(x.t, m.c.Name+" sees the pods", func() bool {
			_, complete := m.pods.KnownPods(x.watched.name)
			return complete
		})
	}
}

func (x *tenant) obtainCredentials() {
	x.awaitPods(x.members[0])
	alone, served := x.watched.podToken("alone"), x.issue(x.agent, x.watched.podToken("served"))
	conn := x.dial(x.members[0], x.agent, "h2")
	defer conn.Close()
	var tokens *workloadv1.IssueJWTResponse
	x.persist(func() (err error) {
		tokens, err = workloadv1.NewWorkloadClient(conn).IssueJWT(x.t.Context(), &workloadv1.IssueJWTRequest{
			Evidence: &workloadv1.Evidence{Token: x.watched.podToken("served")}, Audience: []string{"vault.leak.test"},
		})
		return err
	})
	member, err := x.members[2].ca.MemberCertificate()
	x.must(err)
	x.credentials = []*credential{
		{kind: "SVID of a process", cert: x.issue(x.agent, "", "unix:uid:1")},
		{kind: "SVID of a pod", cert: served},
		{kind: "SVID of an agentless pod", cert: x.issue(nil, alone)},
		{kind: "SVID of an unwatched pod", cert: x.issue(nil, x.plain.podToken("unwatched"))},
		{kind: "SVID of a CI job", cert: x.issue(nil, x.ci.token(map[string]any{"sub": "job", "tenant": "7"}))},
		{kind: "SVID in admin.ids", cert: x.issue(x.agent, "", "unix:uid:2")},
		{kind: "minted SVID", cert: x.mint("process")},
		{kind: "SVID of a person", cert: x.logIn()},
		{kind: "ACME certificate", cert: x.orderByACME()},
		{kind: "JWT-SVID of a pod", bearer: tokens.Svids[0].Token},
		{kind: "Vault token for an SVID", bearer: x.vaultToken(served, "auth/cert/login", "")},
		x.loggedIn("token of a pod", alone),
		x.loggedIn("token of a pod, for Vault", x.watched.accountToken("alone", "vault", true)),
		x.loggedIn("token of an account", x.watched.accountToken("alone", "countersign", false)),
		x.loggedIn("token of a CI job", x.ci.token(map[string]any{"sub": "job", "tenant": "7"})),
		{
			kind:     "token of a person",
			podToken: x.sso.token(map[string]any{"sub": "u-1", "email": x.person(), "groups": []string{"ops"}}),
		},
		{kind: "SVID of an agent", cert: x.agent},
		{kind: "SVID of a member", cert: member},
	}
}

// The leases are of a database that does not exist, so one that the leader ends stays on record.
const leaseDatabase = "orders"

// takeLeases records a lease for each SVID that Vault's port would give a database login.
func (x *tenant) takeLeases() {
	for _, c := range x.credentials {
		if c.cert == nil || c.cert.Leaf == nil || strings.Contains(c.cert.Leaf.URIs[0].Path, identity.ReservedPath) {
			continue
		}
		c.lease = x.putLease(dblogin.NewID(), revocation.OfCertificate(spiffeid.RequireFromURI(c.cert.Leaf.URIs[0]),
			c.cert.Leaf))
	}
}

func (w *doorWorld) putLease(id string, holder revocation.SVID) string {
	m, now := w.members[0], time.Now().UTC()
	w.ok(m.store.Writer(m.node).PutLease(w.t.Context(), secret.Lease{
		ID: id, Database: leaseDatabase, Identity: holder.ID.String(), Basis: holder.Basis, Made: true,
		Serial: holder.Serial.String(), Mark: uint64(holder.Mark), CreatedAt: now, ExpiresAt: now.Add(time.Hour),
	}))
	return id
}

// awaitLeases returns when the leader has judged all leases: it goes by their IDs, and must end this last one.
func (w *doorWorld) awaitLeases(round byte) {
	nobody := revocation.SVID{ID: spiffeid.RequireFromString("spiffe://other.test/nobody")}
	id := w.putLease(strings.Repeat("z", 25)+string('a'+round), nobody)
	until(w.t, "the leader has judged the leases", func() bool { return !w.leaseStands(w.members[0], id) })
}

func (w *doorWorld) leaseStands(m *testMember, id string) bool {
	l, ok := m.store.Lease(leaseDatabase, id)
	return ok && l.Ending == ""
}
