package server

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server/servertest"
)

// present logs in as a client does, with the tokens of the company. changes are as for idptest.Issuer.Token.
func (w *peopleWorld) present(changes claims, otherAccessToken string) (role string, _ error) {
	_, public := servertest.NewKey(w.t)
	id, access := w.company.Tokens(api.LoginNonce(public), changes)
	req := &adminv1.LogInRequest{Provider: "company", IdToken: id, PublicKey: public, HasAccessToken: true}
	res, err := adminv1.NewLoginClient(w.guest).LogIn(w.t.Context(), req)
	if res.GetNeedsAccessToken() {
		if req.AccessToken = access; otherAccessToken != "" {
			req.AccessToken = otherAccessToken
		}
		res, err = adminv1.NewLoginClient(w.guest).LogIn(w.t.Context(), req)
	}
	if strings.Contains(w.audit.Text(), access) || err != nil && strings.Contains(err.Error(), access) {
		w.t.Errorf("the access token is in a record, or in %v", err)
	}
	return res.GetBinding().GetRole(), err
}

func (w *peopleWorld) wantLogin(changes claims, role string) {
	w.t.Helper()
	if got, err := w.present(changes, ""); got != role {
		w.t.Errorf("with %.100v: got the role %q and %v, want %s", changes, got, err, role)
	}
}

func (w *peopleWorld) wantRefusal(changes claims, code codes.Code, says ...string) {
	w.t.Helper()
	servertest.WantCode(w.t, servertest.ErrOf(w.present(changes, "")), code, says...)
}

func TestJobTokenIsNoLogin(t *testing.T) {
	w := newPeopleWorld(t)
	w.state.Must(w.addCompany(func(p *adminv1.Provider) { p.Audience = "console" }))
	with, without := claims{"aud": "console"}, claims{"aud": "console", "nonce": nil}
	w.wantLogin(without, "operator")
	w.wantRefusal(claims{"aud": "console", "nonce": nil, "pipeline_id": "9"}, codes.Unauthenticated, "a CI job's")

	jobs, err := w.add(func(p *adminv1.Provider) { p.Issuer, p.CaPem = w.company.URL, w.company.CA })
	if !strings.Contains(strings.Join(jobs.GetWarnings(), ""), "need a nonce") {
		t.Errorf("the issuer is added for jobs with %v, %v", jobs, err)
	}
	w.wantRefusal(without, codes.Unauthenticated, "registered for workloads too", "--allow-no-nonce")
	w.wantLogin(with, "operator")

	allow := func(p *adminv1.Provider) { p.Audience, p.Login.AllowNoNonce = "console", true }
	w.state.Must(w.addCompany(allow))
	conn := w.dialAdmin(t, w.mustLogIn(without))
	w.wantRole(conn, "operator")
	w.state.Must(w.addCompany(func(p *adminv1.Provider) { p.Audience = "console" }))
	w.wantRole(conn, "")

	const gitlab = "https://gitlab.com"
	w.state.Must(w.addCompany(func(p *adminv1.Provider) { p.Issuer, p.CaPem, p.Jwks = gitlab, nil, w.company.JWKS() }))
	w.wantRefusal(claims{"iss": gitlab, "nonce": nil}, codes.Unauthenticated, "is a CI system")
	w.wantLogin(claims{"iss": gitlab}, "operator")
}

func TestLoginWithEntraAndManyGroups(t *testing.T) {
	w := newPeopleWorld(t)
	w.company.Behave(idptest.Entra(200))
	w.wantLogin(nil, "operator")
	w.wantRefusal(claims{"iat": time.Now().Add(-11 * time.Minute).Unix()}, codes.Unauthenticated, "ten minutes")
	w.company.Behave(idptest.Entra(201))
	w.wantRefusal(nil, codes.PermissionDenied, "too many groups", "assigned to the application")

	w.company.Behave(idptest.Habits{})
	w.wantLogin(claims{"groups": idptest.Groups(1000)}, "operator")
	if n := w.company.UserInfos.Load(); n > 0 {
		t.Errorf("UserInfo was asked %d times without need", n)
	}
}

func TestGroupsFromUserInfo(t *testing.T) {
	w := newPeopleWorld(t)
	for _, h := range []idptest.Habits{idptest.GitLab(), idptest.Okta(5000)} {
		w.company.Behave(h)
		w.wantLogin(nil, "operator")
	}
	w.wantRefusal(claims{"groups": "sales"}, codes.PermissionDenied, "no group of") // the ID token decides

	_, bobs := w.company.Tokens("", claims{"sub": "u-2"})
	for _, c := range []struct {
		changes     claims
		token, says string
	}{
		{nil, bobs, "at_hash"}, {claims{"at_hash": nil}, bobs, "different subject"},
		{claims{"at_hash": nil}, "unknown", "invalid_token"},
	} {
		servertest.WantCode(t, servertest.ErrOf(w.present(c.changes, c.token)), codes.Unauthenticated, c.says)
	}
	for _, status := range []int{http.StatusTooManyRequests, http.StatusServiceUnavailable} {
		w.company.FailUserInfo(status)
		w.wantRefusal(nil, codes.Unavailable, "UserInfo", "Try again later")
	}
}

// Entra ID never says that an address is verified, so one binding by address has every login ask UserInfo.
func TestRoleFromTheIDTokenOutlastsAnOutageOfUserInfo(t *testing.T) {
	w := newPeopleWorld(t)
	w.state.Must(servertest.ErrOf(w.roles.PutRoleBinding(t.Context(), &adminv1.PutRoleBindingRequest{
		Binding: &adminv1.RoleBinding{Name: "alice", Provider: "company", Email: "alice@example.org", Role: "security"},
	})))
	w.company.Behave(idptest.Okta(1))
	grouped := claims{"groups": "platform"}
	w.wantLogin(grouped, "security")
	w.company.FailUserInfo(http.StatusServiceUnavailable)
	w.wantLogin(grouped, "operator")
	w.wantRefusal(claims{"groups": "sales"}, codes.Unavailable, "UserInfo")
	w.company.FailUserInfo(http.StatusUnauthorized)
	w.wantRefusal(grouped, codes.Unauthenticated, "answers 401")
}

func TestRolesByDomainAndAddress(t *testing.T) {
	w := newPeopleWorld(t)
	w.unbind("platform")
	w.company.Behave(idptest.Google())
	bind := func(b *adminv1.RoleBinding) error {
		b.Provider = "company"
		return servertest.ErrOf(w.roles.PutRoleBinding(t.Context(),
			&adminv1.PutRoleBindingRequest{Binding: b, Replace: true}))
	}
	staff := &adminv1.RoleBinding{Name: "staff", Domain: "example.org", Role: "reader"}
	w.state.Must(bind(staff))
	w.state.Must(bind(&adminv1.RoleBinding{Name: "kim", Email: "Kim@example.org", Role: "security"}))
	for _, b := range []*adminv1.RoleBinding{
		{Group: "a", Domain: "example.org"}, {Email: "*@example.org"}, {Domain: "@example.org"}, {},
	} {
		b.Name, b.Role = "bad", "reader"
		servertest.WantCode(t, bind(b), codes.InvalidArgument)
	}

	w.wantLogin(nil, "reader")
	w.wantLogin(claims{"email": "kim@example.org"}, "security")
	w.wantLogin(claims{"email": "\u212aim@example.org"}, "reader")
	w.wantLogin(claims{"email": "kim@example.org", "email_verified": false}, "reader")
	w.wantLogin(claims{"email": "kim@example.org", "email_verified": nil}, "reader")
	w.wantRefusal(claims{"hd": nil, "groups": []string{"example.org", "Kim@example.org"}}, codes.PermissionDenied, "hd")

	w.company.Behave(idptest.Okta(1)) // it has verified alice's address, not the one in the ID token
	w.wantRefusal(claims{"email": "kim@example.org"}, codes.PermissionDenied, "alice@example.org")

	conn := w.dialAdmin(t, w.mustLogIn(claims{"hd": "example.org"}))
	w.wantRole(conn, "reader")
	staff.Domain = "example.com"
	w.state.Must(bind(staff))
	w.wantRole(conn, "")
}
