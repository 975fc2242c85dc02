package server

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server/servertest"
)

const alice = "spiffe://example.org/countersign/person/company/alice_at_example.org/"

// peopleWorld adds the provider company, whose group platform has the role operator.
type peopleWorld struct {
	*providerWorld
	company *idptest.Issuer
	roles   adminv1.RolesClient
}

func newPeopleWorld(t *testing.T, edits ...func(*Config)) *peopleWorld {
	w := &peopleWorld{providerWorld: newProviderWorld(t, edits...), company: idptest.New(t)}
	w.roles = adminv1.NewRolesClient(dialWith(t, w.socket, insecure.NewCredentials()))
	w.state.Must(w.addCompany(nil))
	w.bind("platform", "operator")
	return w
}

func (w *peopleWorld) addCompany(edit func(*adminv1.Provider)) error {
	p := &adminv1.Provider{Name: "company", Issuer: w.company.URL, CaPem: w.company.CA, Login: &adminv1.LoginSettings{}}
	if edit != nil {
		edit(p)
	}
	return servertest.ErrOf(w.providers.AddProvider(w.t.Context(),
		&adminv1.AddProviderRequest{Provider: p, Replace: true}))
}

// bind names the binding as its group.
func (w *peopleWorld) bind(group, role string) {
	ctx := accepting(w.t.Context(), "role-raised")
	w.state.Must(servertest.ErrOf(w.roles.PutRoleBinding(ctx, &adminv1.PutRoleBindingRequest{
		Binding: &adminv1.RoleBinding{Name: group, Provider: "company", Group: group, Role: role}, Replace: true,
	})))
}

func (w *peopleWorld) unbind(name string) {
	w.state.Must(servertest.ErrOf(w.roles.DeleteRoleBinding(w.t.Context(),
		&adminv1.DeleteRoleBindingRequest{Name: name})))
}

// logIn presents the token that is made for the nonce of a new key.
func (w *peopleWorld) logIn(provider string, token func(nonce string) string) (*tls.Certificate, error) {
	key, public := servertest.NewKey(w.t)
	res, err := adminv1.NewLoginClient(w.guest).LogIn(w.t.Context(),
		&adminv1.LogInRequest{Provider: provider, IdToken: token(api.LoginNonce(public)), PublicKey: public})
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(res.Svid.Chain[0])
	return &tls.Certificate{Certificate: res.Svid.Chain, PrivateKey: key, Leaf: leaf}, err
}

func (w *peopleWorld) mustLogIn(changes claims) *tls.Certificate {
	w.t.Helper()
	cert, err := w.logIn("company", func(string) string { return w.company.IDToken(changes) })
	w.state.Must(err)
	return cert
}

// wantRole asks on an open connection. An empty role means that the session has ended.
func (w *peopleWorld) wantRole(conn *grpc.ClientConn, role string) {
	w.t.Helper()
	me, err := adminv1.NewRolesClient(conn).WhoAmI(w.t.Context(), &adminv1.WhoAmIRequest{})
	if role == "" {
		servertest.WantCode(w.t, err, codes.PermissionDenied, "has ended")
	} else if me.GetRole() != role {
		w.t.Errorf("want the role %s: got %v, %v", role, me, err)
	}
}

func TestLoginGivesTheHighestRole(t *testing.T) {
	w := newPeopleWorld(t)
	w.bind("staff", "reader")
	w.bind("others", "security")
	revision := w.state.Revision()
	cert, err := w.logIn("company", func(nonce string) string { return w.company.IDToken(claims{"nonce": nonce}) })
	w.state.Must(err)
	if w.state.Revision() != revision {
		t.Error("a login caused a write")
	}
	if lasts := cert.Leaf.NotAfter.Sub(cert.Leaf.NotBefore); lasts > time.Hour+identity.Backdate {
		t.Errorf("the session lasts %v", lasts)
	}
	conn := w.dialAdmin(t, cert)
	w.wantRole(conn, "operator")
	if e := w.wantEvent(t, audit.IssuePerson, audit.OK); e.Serial != cert.Leaf.SerialNumber.Text(16) ||
		e.Details.Get("name") != "alice@example.org" || e.Details.Get("sub") != "u-1" ||
		e.Details.Get("binding") != "platform" {
		t.Errorf("the login is recorded as %+v", e)
	}
	_, err = adminv1.NewRolesClient(conn).PutRoleBinding(t.Context(), &adminv1.PutRoleBindingRequest{})
	servertest.WantCode(t, err, codes.PermissionDenied, "needs the role security")
	if e := w.wantEvent(t, "admin.put_role_binding", audit.Refused); !strings.HasPrefix(e.Who.ID, alice) ||
		e.Who.Kind != "admin" || e.Who.Role != "operator" {
		t.Errorf("the call is recorded as %+v", e.Who)
	}

	many := []string{"staff", "a\x00b"}
	for i := range 200 { // as many as Entra sends
		many = append(many, fmt.Sprint("group-", i))
	}
	w.wantRole(w.dialAdmin(t, w.mustLogIn(claims{"groups": many})), "reader")
	namesake, unverified := w.mustLogIn(claims{"sub": "u-2"}), w.mustLogIn(claims{"email_verified": false})
	if namesake.Leaf.URIs[0].Path == cert.Leaf.URIs[0].Path ||
		!strings.Contains(unverified.Leaf.URIs[0].Path, "/company/u-1/") {
		t.Errorf("a namesake is %v, and an unverified address gives %v", namesake.Leaf.URIs, unverified.Leaf.URIs)
	}
}

func TestLoginRefuses(t *testing.T) {
	w := newPeopleWorld(t)
	ago := func(d time.Duration) int64 { return time.Now().Add(-d).Unix() }
	token := w.company.IDToken
	const refused, denied = codes.Unauthenticated, codes.PermissionDenied
	for name, c := range map[string]struct {
		provider, token string
		code            codes.Code
		says            string
	}{
		"a foreign group":       {"company", token(claims{"groups": []string{"Platform"}}), denied, "no group of"},
		"no groups":             {"company", token(claims{"groups": nil}), denied, "has no groups"},
		"another key's nonce":   {"company", token(claims{"nonce": api.LoginNonce(nil)}), refused, "nonce"},
		"a nonce of any type":   {"company", token(claims{"nonce": []string{}}), refused, "nonce"},
		"another audience":      {"company", token(claims{"aud": "wiki"}), refused, "audience"},
		"another client":        {"company", token(claims{"azp": "wiki"}), refused, "another client"},
		"two audiences":         {"company", token(claims{"aud": []string{"countersign", "wiki"}}), refused, "azp"},
		"an old token":          {"company", token(claims{"iat": ago(time.Hour)}), refused, "five minutes"},
		"no time of issue":      {"company", token(claims{"iat": nil}), refused, "five minutes"},
		"an expired token":      {"company", token(claims{"exp": ago(time.Hour)}), refused, "expired"},
		"another issuer":        {"company", w.ci.IDToken(nil), refused, "does not match the issuer"},
		"another issuer's key":  {"company", w.ci.IDToken(claims{"iss": w.company.URL}), refused, "key"},
		"a pod's token":         {"company", w.podToken(t, pod{}), refused, "does not match the issuer"},
		"a workloads' provider": {"ci", w.ci.IDToken(nil), refused, "configured for logins"},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := w.logIn(c.provider, func(string) string { return c.token })
			servertest.WantCode(t, err, c.code, c.says)
		})
	}
	if issued := w.audit.Find(audit.IssuePerson, audit.OK); len(issued) > 0 {
		t.Errorf("issued: %+v", issued)
	}
	// A binding is for one provider's group, and an unverified address is nobody's.
	w.state.Must(w.addCompany(func(p *adminv1.Provider) {
		p.Name, p.Issuer, p.CaPem, p.Audience = "guests", w.ci.URL, w.ci.CA, "people"
		p.Require = []string{"email=alice@example.org"}
	}))
	_, err := w.logIn("guests", func(nonce string) string {
		return w.ci.IDToken(claims{"aud": "people", "nonce": nonce})
	})
	servertest.WantCode(t, err, denied, "no group of")
	_, err = w.logIn("guests", func(string) string {
		return w.ci.IDToken(claims{"aud": "people", "email_verified": "false"})
	})
	servertest.WantCode(t, err, refused, "has not verified")
	w.mustSVID(w.ci.Token(nil), "/ci/shop") // the issuer still serves its workloads
}

func TestSessionEndsWithItsBinding(t *testing.T) {
	w := newPeopleWorld(t)
	cert := w.mustLogIn(nil)
	conn := w.dialAdmin(t, cert)
	stream, err := healthv1.NewHealthClient(conn).Watch(servertest.Context(t), &healthv1.HealthCheckRequest{})
	w.state.Must(err)
	w.state.Must(servertest.ErrOf(stream.Recv()))
	w.bind("platform", "reader")
	w.wantRole(conn, "reader")

	w.unbind("platform")
	w.wantRole(conn, "")
	w.wantRole(w.dialAdmin(t, cert), "")
	for err == nil {
		_, err = stream.Recv()
	}
	servertest.WantCode(t, err, codes.PermissionDenied, "has ended")
	w.bind("platform", "reader")
	w.wantRole(conn, "") // binding the group again revives no session

	conn = w.dialAdmin(t, w.mustLogIn(nil))
	w.state.Must(w.addCompany(func(p *adminv1.Provider) { p.Login.NameClaim = "name" }))
	w.wantRole(conn, "reader")
	w.state.Must(w.addCompany(func(p *adminv1.Provider) { p.Login.GroupsClaim = "teams" }))
	w.wantRole(conn, "")

	conn = w.dialAdmin(t, w.mustLogIn(claims{"teams": "platform"}))
	w.wantRole(conn, "reader")
	w.state.Must(servertest.ErrOf(w.providers.DeleteProvider(t.Context(), &adminv1.ProviderRequest{Name: "company"})))
	w.wantRole(conn, "")
}

func TestPersonIsNoWorkload(t *testing.T) {
	w := newPeopleWorld(t)
	cert := w.mustLogIn(nil)
	id, admin := cert.Leaf.URIs[0], dialWith(t, w.socket, insecure.NewCredentials())

	// Nothing but a login gives the ID, and the ID alone gives no role.
	_, public := servertest.NewKey(t)
	mint := adminv1.NewMintClient(admin)
	for _, err := range []error{
		servertest.ErrOf(mint.MintX509(t.Context(),
			&adminv1.MintX509Request{SpiffeId: id.String(), PublicKey: public})),
		servertest.ErrOf(mint.MintJWT(t.Context(),
			&adminv1.MintJWTRequest{SpiffeId: id.String(), Audience: []string{"a"}})),
		servertest.ErrOf(w.admin(t).CreateEntry(t.Context(),
			&adminv1.Entry{Selectors: []string{"k8s:ns:a"}, SpiffeId: id.String()})),
	} {
		servertest.WantCode(t, err, codes.InvalidArgument, "reserved for Countersign")
	}
	w.wantRole(w.dialAdmin(t, w.certificate(t, id.Path)), "")

	// A person's token proves no workload.
	w.createEntry(t, &adminv1.Entry{Selectors: []string{"idp:name:company"}, SpiffeId: secretsTD + "/anybody"})
	servertest.WantCode(t, servertest.ErrOf(w.svid(w.company.IDToken(nil))), codes.Unauthenticated, "issuer")

	// The verifiers of workloads refuse the SVID, and so does a member on any other connection than an admin's.
	roots, err := x509bundle.ParseRaw(w.td, w.state.Bundle().X509[0])
	w.state.Must(err)
	w.state.Must(verifyAsPeer(w.certificate(t, "/web"), roots))
	if err := verifyAsPeer(cert, roots); err == nil || !strings.Contains(err.Error(), "critical extension") {
		t.Errorf("go-spiffe: %v", err)
	}
	_, err = healthv1.NewHealthClient(w.dial(t, cert)).Check(t.Context(), &healthv1.HealthCheckRequest{})
	servertest.WantCode(t, err, codes.Unavailable)
}

func verifyAsPeer(cert *tls.Certificate, roots x509bundle.Source) error {
	_, _, err := x509svid.ParseAndVerify(cert.Certificate, roots)
	return err
}
