package world

import (
	"crypto/tls"
	"crypto/x509"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
)

// Present logs in as a client does, with the tokens of the company. changes are as for idptest.Issuer.Token.
func (w *PeopleWorld) Present(changes Claims, otherAccessToken string) (role string, _ error) {
	_, public := servertest.NewKey(w.T)
	id, access := w.Company.Tokens(api.LoginNonce(public), changes)
	req := &adminv1.LogInRequest{Provider: "company", IdToken: id, PublicKey: public, HasAccessToken: true}
	res, err := adminv1.NewLoginClient(w.Guest).LogIn(w.T.Context(), req)
	if res.GetNeedsAccessToken() {
		req.AccessToken = access
		if otherAccessToken != "" {
			req.AccessToken = otherAccessToken
		}
		res, err = adminv1.NewLoginClient(w.Guest).LogIn(w.T.Context(), req)
	}
	if strings.Contains(w.Audit.Text(), access) || (err != nil && strings.Contains(err.Error(), access)) {
		w.T.Errorf("the access token is in a record, or in %v", err)
	}
	return res.GetBinding().GetRole(), err
}

func (w *PeopleWorld) WantRefusal(changes Claims, code codes.Code, says ...string) {
	w.T.Helper()
	servertest.WantCode(w.T, servertest.ErrOf(w.Present(changes, "")), code, says...)
}

// PeopleWorld adds the provider company, whose group platform has the role operator.
type PeopleWorld struct {
	*ProviderWorld
	Company *idptest.Issuer
	Roles   adminv1.RolesClient
}

// NewPeopleWorld starts a PeopleWorld.
func NewPeopleWorld(t *testing.T, edits ...func(*server.Config)) *PeopleWorld {
	w := &PeopleWorld{ProviderWorld: NewProviderWorld(t, edits...), Company: idptest.New(t)}
	w.Roles = adminv1.NewRolesClient(DialWith(t, w.Socket, insecure.NewCredentials()))
	w.State.Must(w.AddCompany(nil))
	w.Bind("platform", "operator")
	return w
}

func (w *PeopleWorld) AddCompany(edit func(*adminv1.Provider)) error {
	p := &adminv1.Provider{Name: "company", Issuer: w.Company.URL, CaPem: w.Company.CA, Login: &adminv1.LoginSettings{}}
	if edit != nil {
		edit(p)
	}
	return servertest.ErrOf(w.Providers.AddProvider(w.T.Context(),
		&adminv1.AddProviderRequest{Provider: p, Replace: true}))
}

// Bind names the binding as its group.
func (w *PeopleWorld) Bind(group, role string) {
	ctx := Accepting(w.T.Context(), "role-raised")
	w.State.Must(servertest.ErrOf(w.Roles.PutRoleBinding(ctx, &adminv1.PutRoleBindingRequest{
		Binding: &adminv1.RoleBinding{Name: group, Provider: "company", Group: group, Role: role}, Replace: true,
	})))
}

func (w *PeopleWorld) Unbind(name string) {
	w.State.Must(servertest.ErrOf(w.Roles.DeleteRoleBinding(w.T.Context(),
		&adminv1.DeleteRoleBindingRequest{Name: name})))
}

// LogIn presents the token that is made for the nonce of a new key.
func (w *PeopleWorld) LogIn(provider string, token func(nonce string) string) (*tls.Certificate, error) {
	key, public := servertest.NewKey(w.T)
	res, err := adminv1.NewLoginClient(w.Guest).LogIn(w.T.Context(),
		&adminv1.LogInRequest{Provider: provider, IdToken: token(api.LoginNonce(public)), PublicKey: public})
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(res.Svid.Chain[0])
	return &tls.Certificate{Certificate: res.Svid.Chain, PrivateKey: key, Leaf: leaf}, err
}

func (w *PeopleWorld) MustLogIn(changes Claims) *tls.Certificate {
	w.T.Helper()
	cert, err := w.LogIn("company", func(string) string { return w.Company.IDToken(changes) })
	w.State.Must(err)
	return cert
}

// WantRole asks on an open connection. An empty role means that the session has ended.
func (w *PeopleWorld) WantRole(conn *grpc.ClientConn, role string) {
	w.T.Helper()
	me, err := adminv1.NewRolesClient(conn).WhoAmI(w.T.Context(), &adminv1.WhoAmIRequest{})
	if role == "" {
		servertest.WantCode(w.T, err, codes.PermissionDenied, "has ended")
	} else if me.GetRole() != role {
		w.T.Errorf("want the role %s: got %v, %v", role, me, err)
	}
}
