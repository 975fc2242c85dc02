package admin_test

import (
	"crypto/tls"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

const alice = "spiffe://example.org/countersign/person/company/alice_at_example.org/"

func TestLoginGivesTheHighestRole(t *testing.T) {
	w := world.NewPeopleWorld(t)
	w.Bind("staff", "reader")
	w.Bind("others", "security")
	revision := w.State.Revision()
	cert, err := w.LogIn("company", func(nonce string) string {
		return w.Company.IDToken(world.Claims{"nonce": nonce})
	})
	w.State.Must(err)
	if w.State.Revision() != revision {
		t.Error("a login caused a write")
	}
	if lasts := cert.Leaf.NotAfter.Sub(cert.Leaf.NotBefore); lasts > time.Hour+identity.Backdate {
		t.Errorf("the session lasts %v", lasts)
	}
	conn := w.DialAdmin(t, cert)
	w.WantRole(conn, "operator")
	if e := w.WantEvent(t, audit.IssuePerson, audit.OK); e.Serial != cert.Leaf.SerialNumber.Text(16) ||
		e.Details.Get("name") != "alice@example.org" || e.Details.Get("sub") != "u-1" ||
		e.Details.Get("binding") != "platform" {
		t.Errorf("the login is recorded as %+v", e)
	}
	_, err = adminv1.NewRolesClient(conn).PutRoleBinding(t.Context(), &adminv1.PutRoleBindingRequest{})
	servertest.WantCode(t, err, codes.PermissionDenied, "needs the role security")
	if e := w.WantEvent(t, "admin.put_role_binding", audit.Refused); !strings.HasPrefix(e.Who.ID, alice) ||
		e.Who.Kind != "admin" || e.Who.Role != "operator" {
		t.Errorf("the call is recorded as %+v", e.Who)
	}

	many := []string{"staff", "a\x00b"}
	for i := range 200 { // as many as Entra sends
		many = append(many, fmt.Sprint("group-", i))
	}
	w.WantRole(w.DialAdmin(t, w.MustLogIn(world.Claims{"groups": many})), "reader")
	namesake, unverified := w.MustLogIn(world.Claims{"sub": "u-2"}), w.MustLogIn(world.Claims{"email_verified": false})
	if namesake.Leaf.URIs[0].Path == cert.Leaf.URIs[0].Path ||
		!strings.Contains(unverified.Leaf.URIs[0].Path, "/company/u-1/") {
		t.Errorf("a namesake is %v, and an unverified address gives %v", namesake.Leaf.URIs, unverified.Leaf.URIs)
	}
}

func TestLoginRefuses(t *testing.T) {
	w := world.NewPeopleWorld(t)
	ago := func(d time.Duration) int64 { return time.Now().Add(-d).Unix() }
	token := w.Company.IDToken
	const refused, denied = codes.Unauthenticated, codes.PermissionDenied
	for name, c := range map[string]struct {
		provider, token string
		code            codes.Code
		says            string
	}{
		"a foreign group": {
			"company", token(world.Claims{"groups": []string{"Platform"}}), denied, "no group of",
		},
		"no groups":           {"company", token(world.Claims{"groups": nil}), denied, "has no groups"},
		"another key's nonce": {"company", token(world.Claims{"nonce": api.LoginNonce(nil)}), refused, "nonce"},
		"a nonce of any type": {"company", token(world.Claims{"nonce": []string{}}), refused, "nonce"},
		"another audience":    {"company", token(world.Claims{"aud": "wiki"}), refused, "audience"},
		"another client":      {"company", token(world.Claims{"azp": "wiki"}), refused, "another client"},
		"two audiences": {
			"company", token(world.Claims{"aud": []string{"countersign", "wiki"}}), refused, "azp",
		},
		"an old token":          {"company", token(world.Claims{"iat": ago(time.Hour)}), refused, "five minutes"},
		"no time of issue":      {"company", token(world.Claims{"iat": nil}), refused, "five minutes"},
		"an expired token":      {"company", token(world.Claims{"exp": ago(time.Hour)}), refused, "expired"},
		"another issuer":        {"company", w.CI.IDToken(nil), refused, "does not match the issuer"},
		"another issuer's key":  {"company", w.CI.IDToken(world.Claims{"iss": w.Company.URL}), refused, "key"},
		"a pod's token":         {"company", w.PodToken(t, world.Pod{}), refused, "does not match the issuer"},
		"a workloads' provider": {"ci", w.CI.IDToken(nil), refused, "configured for logins"},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := w.LogIn(c.provider, func(string) string { return c.token })
			servertest.WantCode(t, err, c.code, c.says)
		})
	}
	if issued := w.Audit.Find(audit.IssuePerson, audit.OK); len(issued) > 0 {
		t.Errorf("issued: %+v", issued)
	}
	// A binding is for one provider's group, and an unverified address is nobody's.
	w.State.Must(w.AddCompany(func(p *adminv1.Provider) {
		p.Name, p.Issuer, p.CaPem, p.Audience = "guests", w.CI.URL, w.CI.CA, "people"
		p.Require = []string{"email=alice@example.org"}
	}))
	_, err := w.LogIn("guests", func(nonce string) string {
		return w.CI.IDToken(world.Claims{"aud": "people", "nonce": nonce})
	})
	servertest.WantCode(t, err, denied, "no group of")
	_, err = w.LogIn("guests", func(string) string {
		return w.CI.IDToken(world.Claims{"aud": "people", "email_verified": "false"})
	})
	servertest.WantCode(t, err, refused, "has not verified")
	w.MustSVID(w.CI.Token(nil), "/ci/shop") // the issuer still serves its workloads
}

func TestSessionEndsWithItsBinding(t *testing.T) {
	w := world.NewPeopleWorld(t)
	cert := w.MustLogIn(nil)
	conn := w.DialAdmin(t, cert)
	stream, err := healthv1.NewHealthClient(conn).Watch(servertest.Context(t), &healthv1.HealthCheckRequest{})
	w.State.Must(err)
	w.State.Must(servertest.ErrOf(stream.Recv()))
	w.Bind("platform", "reader")
	w.WantRole(conn, "reader")

	w.Unbind("platform")
	w.WantRole(conn, "")
	w.WantRole(w.DialAdmin(t, cert), "")
	for err == nil {
		_, err = stream.Recv()
	}
	servertest.WantCode(t, err, codes.PermissionDenied, "has ended")
	w.Bind("platform", "reader")
	w.WantRole(conn, "") // binding the group again revives no session

	conn = w.DialAdmin(t, w.MustLogIn(nil))
	w.State.Must(w.AddCompany(func(p *adminv1.Provider) { p.Login.NameClaim = "name" }))
	w.WantRole(conn, "reader")
	w.State.Must(w.AddCompany(func(p *adminv1.Provider) { p.Login.GroupsClaim = "teams" }))
	w.WantRole(conn, "")

	conn = w.DialAdmin(t, w.MustLogIn(world.Claims{"teams": "platform"}))
	w.WantRole(conn, "reader")
	w.State.Must(servertest.ErrOf(w.Providers.DeleteProvider(t.Context(), &adminv1.ProviderRequest{Name: "company"})))
	w.WantRole(conn, "")
}

func TestPersonIsNoWorkload(t *testing.T) {
	w := world.NewPeopleWorld(t)
	cert := w.MustLogIn(nil)
	id, admin := cert.Leaf.URIs[0], world.DialWith(t, w.Socket, insecure.NewCredentials())

	// Nothing but a login gives the ID, and the ID alone gives no role.
	_, public := servertest.NewKey(t)
	mint := adminv1.NewMintClient(admin)
	for _, err := range []error{
		servertest.ErrOf(mint.MintX509(t.Context(),
			&adminv1.MintX509Request{SpiffeId: id.String(), PublicKey: public})),
		servertest.ErrOf(mint.MintJWT(t.Context(),
			&adminv1.MintJWTRequest{SpiffeId: id.String(), Audience: []string{"a"}})),
		servertest.ErrOf(w.Admin(t).CreateEntry(t.Context(),
			&adminv1.Entry{Selectors: []string{"k8s:ns:a"}, SpiffeId: id.String()})),
	} {
		servertest.WantCode(t, err, codes.InvalidArgument, "reserved for Countersign")
	}
	w.WantRole(w.DialAdmin(t, w.Certificate(t, id.Path)), "")

	// A person's token proves no workload.
	w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"idp:name:company"}, SpiffeId: world.SecretsTD + "/anybody"})
	servertest.WantCode(t, servertest.ErrOf(w.SVID(w.Company.IDToken(nil))), codes.Unauthenticated, "issuer")

	// The verifiers of workloads refuse the SVID, and so does a member on any other connection than an admin's.
	roots, err := x509bundle.ParseRaw(w.TD, w.State.Bundle().X509[0])
	w.State.Must(err)
	w.State.Must(verifyAsPeer(w.Certificate(t, "/web"), roots))
	if err := verifyAsPeer(cert, roots); err == nil || !strings.Contains(err.Error(), "critical extension") {
		t.Errorf("go-spiffe: %v", err)
	}
	_, err = healthv1.NewHealthClient(w.Dial(t, cert)).Check(t.Context(), &healthv1.HealthCheckRequest{})
	servertest.WantCode(t, err, codes.Unavailable)
}

func verifyAsPeer(cert *tls.Certificate, roots x509bundle.Source) error {
	_, _, err := x509svid.ParseAndVerify(cert.Certificate, roots)
	return err
}
