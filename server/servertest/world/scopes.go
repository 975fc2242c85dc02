package world

import (
	"crypto/tls"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
)

// ScopeWorld has the scopes shop and payroll. The word payroll is in every record of that team, and in no other.
type ScopeWorld struct {
	*PeopleWorld
	Root   *grpc.ClientConn // the admin socket
	Scopes adminv1.ScopesClient
}

// TeamScope returns the scope of a team whose namespace and secrets have this name.
func TeamScope(name string) *adminv1.Scope {
	return &adminv1.Scope{
		Name: name, Ids: []string{SecretsTD + "/ns/" + name + "/*"}, Selectors: []string{"k8s:ns:" + name},
		Secrets: []string{name + "/", "transit/" + name}, DnsNames: []string{"*." + name + ".example.org"},
	}
}

// NewScopeWorld starts a ScopeWorld.
func NewScopeWorld(t *testing.T, edits ...func(*server.Config)) *ScopeWorld {
	w := &ScopeWorld{PeopleWorld: NewPeopleWorld(t, edits...)}
	w.Root = DialWith(t, w.Socket, insecure.NewCredentials())
	w.Scopes = adminv1.NewScopesClient(w.Root)
	w.RegisterCluster(t)
	w.CreateScope("shop")
	w.CreateScope("payroll")
	return w
}

func (w *ScopeWorld) OK(_ any, err error) {
	w.T.Helper()
	if err != nil {
		w.T.Fatal(err)
	}
}

func (w *ScopeWorld) CreateScope(name string) {
	w.OK(w.Scopes.CreateScope(w.T.Context(), TeamScope(name)))
}

// MintAdmin connects with an SVID that has the power of the path's entries.
func (w *ScopeWorld) MintAdmin(path string) *grpc.ClientConn {
	key, public := servertest.NewKey(w.T)
	res, err := adminv1.NewMintClient(w.Root).MintX509(w.T.Context(),
		&adminv1.MintX509Request{SpiffeId: SecretsTD + path, PublicKey: public})
	w.OK(res, err)
	return w.DialAdmin(w.T, &tls.Certificate{Certificate: res.Chain, PrivateKey: key})
}

// AsScoped connects as a new admin with a role such as operator@shop.
func (w *ScopeWorld) AsScoped(role identity.AdminRole) *grpc.ClientConn {
	path := "/ci/" + strings.ReplaceAll(string(role), "@", "-")
	w.AdminEntry(w.T, path, role)
	return w.MintAdmin(path)
}

func (w *ScopeWorld) WantDenied(err error, words ...string) {
	w.T.Helper()
	servertest.WantCode(w.T, err, codes.PermissionDenied, words...)
}

func (w *ScopeWorld) ApplyAs(conn *grpc.ClientConn, file string, o *ApplyOptions,
	accept ...string) (answer string, _ error) {
	res, err := ApplyWorld{w.SecretsWorld, conn}.Send(file, o, false, accept...)
	return fmt.Sprint(res), err
}
