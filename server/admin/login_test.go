package admin_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func wantLogin(w *world.PeopleWorld, changes world.Claims, role string) {
	w.T.Helper()
	if got, err := w.Present(changes, ""); got != role {
		w.T.Errorf("with %.100v: got the role %q and %v, want %s", changes, got, err, role)
	}
}

func TestJobTokenIsNoLogin(t *testing.T) {
	w := world.NewPeopleWorld(t)
	w.State.Must(w.AddCompany(func(p *adminv1.Provider) { p.Audience = "console" }))
	with, without := world.Claims{"aud": "console"}, world.Claims{"aud": "console", "nonce": nil}
	wantLogin(w, without, "operator")
	w.WantRefusal(world.Claims{"aud": "console", "nonce": nil, "pipeline_id": "9"}, codes.Unauthenticated, "a CI job's")

	jobs, err := w.Add(func(p *adminv1.Provider) { p.Issuer, p.CaPem = w.Company.URL, w.Company.CA })
	if !strings.Contains(strings.Join(jobs.GetWarnings(), ""), "need a nonce") {
		t.Errorf("the issuer is added for jobs with %v, %v", jobs, err)
	}
	w.WantRefusal(without, codes.Unauthenticated, "registered for workloads too", "--allow-no-nonce")
	wantLogin(w, with, "operator")

	allow := func(p *adminv1.Provider) { p.Audience, p.Login.AllowNoNonce = "console", true }
	w.State.Must(w.AddCompany(allow))
	conn := w.DialAdmin(t, w.MustLogIn(without))
	w.WantRole(conn, "operator")
	w.State.Must(w.AddCompany(func(p *adminv1.Provider) { p.Audience = "console" }))
	w.WantRole(conn, "")

	const gitlab = "https://gitlab.com"
	w.State.Must(w.AddCompany(func(p *adminv1.Provider) { p.Issuer, p.CaPem, p.Jwks = gitlab, nil, w.Company.JWKS() }))
	w.WantRefusal(world.Claims{"iss": gitlab, "nonce": nil}, codes.Unauthenticated, "is a CI system")
	wantLogin(w, world.Claims{"iss": gitlab}, "operator")
}

func TestLoginWithEntraAndManyGroups(t *testing.T) {
	w := world.NewPeopleWorld(t)
	w.Company.Behave(idptest.Entra(200))
	wantLogin(w, nil, "operator")
	w.WantRefusal(world.Claims{"iat": time.Now().Add(-11 * time.Minute).Unix()}, codes.Unauthenticated, "ten minutes")
	w.Company.Behave(idptest.Entra(201))
	w.WantRefusal(nil, codes.PermissionDenied, "too many groups", "assigned to the application")

	w.Company.Behave(idptest.Habits{})
	wantLogin(w, world.Claims{"groups": idptest.Groups(1000)}, "operator")
	if n := w.Company.UserInfos.Load(); n > 0 {
		t.Errorf("UserInfo was asked %d times without need", n)
	}
}

func TestGroupsFromUserInfo(t *testing.T) {
	w := world.NewPeopleWorld(t)
	for _, h := range []idptest.Habits{idptest.GitLab(), idptest.Okta(5000)} {
		w.Company.Behave(h)
		wantLogin(w, nil, "operator")
	}
	w.WantRefusal(world.Claims{"groups": "sales"}, codes.PermissionDenied, "no group of") // the ID token decides

	_, bobs := w.Company.Tokens("", world.Claims{"sub": "u-2"})
	for _, c := range []struct {
		changes     world.Claims
		token, says string
	}{
		{nil, bobs, "at_hash"}, {world.Claims{"at_hash": nil}, bobs, "different subject"},
		{world.Claims{"at_hash": nil}, "unknown", "invalid_token"},
	} {
		servertest.WantCode(t, servertest.ErrOf(w.Present(c.changes, c.token)), codes.Unauthenticated, c.says)
	}
	for _, status := range []int{http.StatusTooManyRequests, http.StatusServiceUnavailable} {
		w.Company.FailUserInfo(status)
		w.WantRefusal(nil, codes.Unavailable, "UserInfo", "Try again later")
	}
}

// Entra ID never says that an address is verified, so one binding by address has every login ask UserInfo.
func TestRoleFromTheIDTokenOutlastsAnOutageOfUserInfo(t *testing.T) {
	w := world.NewPeopleWorld(t)
	w.State.Must(servertest.ErrOf(w.Roles.PutRoleBinding(t.Context(), &adminv1.PutRoleBindingRequest{
		Binding: &adminv1.RoleBinding{Name: "alice", Provider: "company", Email: "alice@example.org", Role: "security"},
	})))
	w.Company.Behave(idptest.Okta(1))
	grouped := world.Claims{"groups": "platform"}
	wantLogin(w, grouped, "security")
	w.Company.FailUserInfo(http.StatusServiceUnavailable)
	wantLogin(w, grouped, "operator")
	w.WantRefusal(world.Claims{"groups": "sales"}, codes.Unavailable, "UserInfo")
	w.Company.FailUserInfo(http.StatusUnauthorized)
	w.WantRefusal(grouped, codes.Unauthenticated, "answers 401")
}

func TestRolesByDomainAndAddress(t *testing.T) {
	w := world.NewPeopleWorld(t)
	w.Unbind("platform")
	w.Company.Behave(idptest.Google())
	bind := func(b *adminv1.RoleBinding) error {
		b.Provider = "company"
		return servertest.ErrOf(w.Roles.PutRoleBinding(t.Context(),
			&adminv1.PutRoleBindingRequest{Binding: b, Replace: true}))
	}
	staff := &adminv1.RoleBinding{Name: "staff", Domain: "example.org", Role: "reader"}
	w.State.Must(bind(staff))
	w.State.Must(bind(&adminv1.RoleBinding{Name: "kim", Email: "Kim@example.org", Role: "security"}))
	for _, b := range []*adminv1.RoleBinding{
		{Group: "a", Domain: "example.org"}, {Email: "*@example.org"}, {Domain: "@example.org"}, {},
	} {
		b.Name, b.Role = "bad", "reader"
		servertest.WantCode(t, bind(b), codes.InvalidArgument)
	}

	wantLogin(w, nil, "reader")
	wantLogin(w, world.Claims{"email": "kim@example.org"}, "security")
	wantLogin(w, world.Claims{"email": "\u212aim@example.org"}, "reader")
	wantLogin(w, world.Claims{"email": "kim@example.org", "email_verified": false}, "reader")
	wantLogin(w, world.Claims{"email": "kim@example.org", "email_verified": nil}, "reader")
	w.WantRefusal(world.Claims{"hd": nil, "groups": []string{"example.org", "Kim@example.org"}}, codes.PermissionDenied,
		"hd")

	w.Company.Behave(idptest.Okta(1)) // it has verified alice's address, not the one in the ID token
	w.WantRefusal(world.Claims{"email": "kim@example.org"}, codes.PermissionDenied, "alice@example.org")

	conn := w.DialAdmin(t, w.MustLogIn(world.Claims{"hd": "example.org"}))
	w.WantRole(conn, "reader")
	staff.Domain = "example.com"
	w.State.Must(bind(staff))
	w.WantRole(conn, "")
}
