package server

import (
	"context"
	"crypto/tls"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/dynamicpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/rpc"
	"countersign.io/countersign/server/servertest"
)

// scopeWorld has the scopes shop and payroll. The word payroll is in every record of that team, and in no other.
type scopeWorld struct {
	*peopleWorld
	root   *grpc.ClientConn // the admin socket
	scopes adminv1.ScopesClient
}

func teamScope(name string) *adminv1.Scope {
	return &adminv1.Scope{
		Name: name, Ids: []string{secretsTD + "/ns/" + name + "/*"}, Selectors: []string{"k8s:ns:" + name},
		Secrets: []string{name + "/", "transit/" + name}, DnsNames: []string{"*." + name + ".example.org"},
	}
}

func newScopeWorld(t *testing.T, edits ...func(*Config)) *scopeWorld {
	w := &scopeWorld{peopleWorld: newPeopleWorld(t, edits...)}
	w.root = dialWith(t, w.socket, insecure.NewCredentials())
	w.scopes = adminv1.NewScopesClient(w.root)
	w.registerCluster(t)
	w.createScope("shop")
	w.createScope("payroll")
	return w
}

func (w *scopeWorld) ok(_ any, err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *scopeWorld) createScope(name string) {
	w.ok(w.scopes.CreateScope(w.t.Context(), teamScope(name)))
}

// mintAdmin connects with an SVID that has the power of the path's entries.
func (w *scopeWorld) mintAdmin(path string) *grpc.ClientConn {
	key, public := servertest.NewKey(w.t)
	res, err := adminv1.NewMintClient(w.root).MintX509(w.t.Context(),
		&adminv1.MintX509Request{SpiffeId: secretsTD + path, PublicKey: public})
	w.ok(res, err)
	return w.dialAdmin(w.t, &tls.Certificate{Certificate: res.Chain, PrivateKey: key})
}

// asScoped connects as a new admin with a role such as operator@shop.
func (w *scopeWorld) asScoped(role identity.AdminRole) *grpc.ClientConn {
	path := "/ci/" + strings.ReplaceAll(string(role), "@", "-")
	w.adminEntry(w.t, path, role)
	return w.mintAdmin(path)
}

// populate gives a team one record of each kind.
func (w *scopeWorld) populate(team string) (entry string) {
	ctx, id := w.t.Context(), secretsTD+"/ns/"+team+"/web"
	w.ok(w.local.PutSecret(ctx, &secretv1.PutRequest{Name: team + "/key", Value: []byte(team)}))
	w.policy(team + "/ /ns/" + team + "/* read")
	w.ok(w.state.CreateIntention(ctx, w.srv.cfg.Now(), identity.Intention{
		ID: team, From: identity.Pattern(id), To: identity.Pattern(id + "2"), Action: identity.Deny,
	}))
	w.ok(adminv1.NewACMEClient(w.root).CreateACMEAccount(ctx, &adminv1.CreateACMEAccountRequest{
		Account:    &adminv1.ACMEAccount{Name: team, SpiffeId: id, DnsNames: []string{"www." + team + ".example.org"}},
		WithoutKey: true,
	}))
	w.ok(adminv1.NewTransitClient(w.root).CreateTransitKey(ctx,
		&adminv1.CreateTransitKeyRequest{Name: team, Type: "aes256-gcm"}))
	w.bind(team, "operator@"+team)
	// Its second selector gives countersign check something to find.
	return w.createEntry(w.t, &adminv1.Entry{Selectors: []string{"k8s:ns:" + team, "k8s:cluster:x"}, SpiffeId: id}).Id
}

func (w *scopeWorld) putSecret(conn *grpc.ClientConn, name string) error {
	return servertest.ErrOf(adminv1.NewSecretsClient(conn).PutSecret(w.t.Context(),
		&secretv1.PutRequest{Name: name, Value: []byte("v")}))
}

func (w *scopeWorld) wantDenied(err error, words ...string) {
	w.t.Helper()
	servertest.WantCode(w.t, err, codes.PermissionDenied, words...)
}

// scopedCalls repeats the methods that a role in a scope may call, so that one is added deliberately in two places.
const scopedCalls = `Admin/Status Admin/ClusterStatus Admin/GetBundle Admin/ListAuthorities Checkup/Clock Roles/WhoAmI
	Federation/ListFederations Federation/GetFederation Health/Check Health/List Health/Watch Insight/WatchChanges
	Admin/ListEntries Admin/GetEntry Admin/ListKubeClusters Roles/ListRoleBindings Scopes/ListScopes Scopes/GetScope
	Intentions/ListIntentions Intentions/GetIntention Intentions/IntentionStatus Intentions/ExplainIntention
	Intentions/ListTraffic Mesh/ListMesh ACME/ListACMEAccounts ACME/GetACMEAccount Checkup/Examine
	Secrets/ListSecrets Secrets/ShowSecret Secrets/ListSecretUses Secrets/ListSecretPolicies Secrets/CheckSecretAccess
	Transit/ListTransitKeys Transit/GetTransitKey Databases/ListDatabases Databases/ListLeases
	Insight/Search Insight/DescribeIdentity Insight/ListEvents Admin/QueryAudit Audit/QueryCluster
	Live/ListIdentities Live/CountHolders Live/ExplainEntries Live/ListWorkloads Preview/Try
	Mint/MintX509 Mint/MintJWT Admin/CreateToken Secrets/PutSecret Secrets/GetSecret Secrets/DestroySecret
	Transit/CreateTransitKey Transit/UpdateTransitKey Transit/RotateTransitKey Transit/DeleteTransitKey
	Databases/RotateDatabase Manifests/Export Manifests/Diff Manifests/Apply SecretSyncs/ReadForSync
	Admin/CreateEntry Admin/UpdateEntry Admin/DeleteEntry Preview/CreateEntry Preview/UpdateEntry Preview/DeleteEntry
	Intentions/CreateIntention Intentions/UpdateIntention Intentions/DeleteIntention Intentions/PreviewIntention
	Preview/ChangeIntentions Secrets/SetSecretPolicy Secrets/DeleteSecretPolicy Preview/SetSecretPolicy
	Preview/DeleteSecretPolicy ACME/CreateACMEAccount ACME/UpdateACMEAccount ACME/RekeyACMEAccount
	ACME/DeleteACMEAccount ACME/RemoveACMEClient
	Revocations/CreateRevocation Revocations/DeleteRevocation Revocations/GetRevocation Revocations/ListRevocations`

// callWith makes any call, and returns the answers as text. Every text field of the request has the value.
func callWith(t *testing.T, conn *grpc.ClientConn, r servedRPC, value string) (answers string, _ error) {
	name := protoreflect.FullName(strings.ReplaceAll(r.method[1:], "/", "."))
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(name)
	if err != nil {
		t.Fatal(err)
	}
	method := d.(protoreflect.MethodDescriptor)
	req := dynamicpb.NewMessage(method.Input())
	for fields, i := method.Input().Fields(), 0; i < fields.Len() && value != ""; i++ {
		switch f := fields.Get(i); {
		case f.Kind() != protoreflect.StringKind, f.Name() == "page_token":
		case f.IsList():
			req.Mutable(f).List().Append(protoreflect.ValueOfString(value))
		default:
			req.Set(f, protoreflect.ValueOfString(value))
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), servertest.Deadline)
	defer cancel()
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, r.method)
	if err != nil {
		return "", err
	}
	s.SendMsg(req)
	s.CloseSend()
	for {
		resp := dynamicpb.NewMessage(method.Output())
		if err := s.RecvMsg(resp); status.Code(err) == codes.Unknown { // io.EOF
			return answers, nil
		} else if err != nil {
			return answers, err
		}
		if answers += prototext.Format(resp); strings.Contains(r.method, "Watch") {
			return answers, nil
		}
	}
}

// Every method is refused for a scoped admin, or else shows and changes nothing of another team, whatever it is asked.
func TestEveryRPCByAScopedAdmin(t *testing.T) {
	w := newScopeWorld(t)
	w.populate("shop")
	theirs := []string{"", w.populate("payroll"), "payroll", "payroll/", "payroll/key", "payroll/web", "k8s:ns:payroll",
		secretsTD + "/ns/payroll/web", "/ns/payroll/web", "web"}
	operator, reader := w.asScoped("operator@shop"), w.asScoped("reader@shop")
	rules, listed, revision := w.srv.scopes.Rules(), strings.Fields(scopedCalls), w.state.Revision()
	if len(rules) != len(listed) {
		t.Errorf("%d methods have a rule, and the test lists %d", len(rules), len(listed))
	}
	var seen []string
	for _, r := range rpcsOf(w.srv.rpc.Admins) {
		short := r.method[strings.LastIndexByte(r.method, '.')+1:]
		rule, scoped := rules[r.method]
		if scoped != slices.Contains(listed, short) {
			t.Errorf("%s has a rule: %v", short, scoped)
		}
		if r.streaming && (rule.Ask != nil || rule.Unary != nil) || !r.streaming && rule.Stream != nil {
			t.Errorf("%s has a rule of the wrong form, which would not run", short)
		}
		if rpc.RowOf(r.method).Role != identity.AdminReader {
			w.wantDenied(try(t, reader, r), "needs the role", "reader@shop")
		}
		if !scoped {
			w.wantDenied(try(t, operator, r), "needs the role", "operator@shop")
			continue
		}
		for _, value := range theirs {
			answers, err := callWith(t, operator, r, value)
			if strings.Contains(answers, "payroll") ||
				!strings.Contains(value, "payroll") && strings.Contains(fmt.Sprint(err), "payroll") {
				t.Errorf("%s with %q reveals %s, %v", short, value, answers, err)
			}
			if strings.Contains(answers, "shop") ||
				strings.Contains(answers, "Kubernetes cluster x is not registered") {
				seen = append(seen, short)
			}
		}
	}
	if w.state.Revision() != revision {
		t.Error("one of the calls has changed something")
	}
	for _, short := range strings.Fields(`Admin/ListEntries Intentions/ListIntentions Secrets/ListSecrets Insight/Search
		Secrets/ListSecretPolicies Transit/ListTransitKeys ACME/ListACMEAccounts Roles/ListRoleBindings Scopes/ListScopes
		Live/ListIdentities Checkup/Examine Manifests/Export`) {
		if !slices.Contains(seen, short) {
			t.Errorf("%s does not show the scope's own record", short)
		}
	}
}

func TestScopedMintsAndSecrets(t *testing.T) {
	w := newScopeWorld(t)
	w.adminEntry(t, "/ns/shop/boss", identity.AdminSecurity)
	w.ok(w.local.SetSecretPolicy(t.Context(), &adminv1.SecretPolicy{
		Prefix: "shop/vault/", Id: secretsTD + "/ns/shop/vault", Can: []string{"read"}, Guarded: true,
	}))
	conn := w.asScoped("operator@shop")
	_, public := servertest.NewKey(t)
	mint := func(path string, names ...string) error {
		return servertest.ErrOf(adminv1.NewMintClient(conn).MintX509(t.Context(),
			&adminv1.MintX509Request{SpiffeId: secretsTD + path, PublicKey: public, DnsNames: names}))
	}
	w.ok(nil, mint("/ns/shop/web", "web.shop.example.org"))
	w.wantDenied(mint("/ns/payroll/web"), "scope shop", "not within the scope's IDs")
	w.wantDenied(mint("/ns/shop/web", "web.payroll.example.org"), "DNS name")
	w.wantDenied(mint("/ns/shop/boss"), "needs the role security")
	w.wantDenied(mint("/ns/shop/vault"), "needs the role security")
	w.ok(nil, w.putSecret(conn, "shop/b"))
	w.wantDenied(w.putSecret(conn, "shop/vault/b"), "needs the role security")
	w.wantDenied(w.putSecret(conn, "shopping/b"), "not within the scope's secrets")
	w.wantDenied(servertest.ErrOf(adminv1.NewAdminClient(conn).CreateToken(t.Context(),
		&adminv1.CreateTokenRequest{Purpose: identity.JoinAgent})), "join token")
	for name, code := range map[string]codes.Code{"shop/c": codes.OK, "payroll/c": codes.PermissionDenied} {
		raw, _ := proto.Marshal(&secretv1.PutRequest{Name: name, Value: []byte("v")})
		_, err := adminv1.NewPreviewClient(conn).Try(t.Context(),
			&adminv1.TryRequest{Method: adminv1.Secrets_PutSecret_FullMethodName, Request: raw})
		servertest.WantCode(t, err, code)
	}
	if e := w.wantEvent(t, audit.MintX509, audit.Refused); e.Who.Role != "operator@shop" {
		t.Errorf("the caller is recorded as %+v", e.Who)
	}
}

func TestScopedRoleEndsWithItsScope(t *testing.T) {
	w := newScopeWorld(t)
	w.bind("shop", "operator@shop")
	logIn := func() (*tls.Certificate, error) {
		return w.logIn("company", func(string) string { return w.company.IDToken(claims{"groups": []string{"shop"}}) })
	}
	cert, err := logIn()
	w.ok(cert, err)
	admins := []*grpc.ClientConn{w.asScoped("operator@shop"), w.dialAdmin(t, cert)}
	each := func(code codes.Code, words ...string) {
		t.Helper()
		for _, conn := range admins {
			servertest.WantCode(t, w.putSecret(conn, "shop/b"), code, words...)
		}
	}
	each(codes.OK)
	narrow := teamScope("shop")
	narrow.Secrets = []string{"shop/web/"}
	w.ok(w.scopes.UpdateScope(t.Context(), narrow))
	each(codes.PermissionDenied, "not within the scope's secrets")

	deleted, err := w.scopes.DeleteScope(t.Context(), &adminv1.ScopeRequest{Name: "shop"})
	if w.ok(deleted, err); !strings.Contains(fmt.Sprint(deleted.Warnings), "role binding shop") {
		t.Errorf("the deletion says %v", deleted)
	}
	each(codes.PermissionDenied, "scope shop was deleted")
	w.createScope("shop")
	w.bind("shop", "operator@shop") // the same binding, which is still that of the earlier scope
	admins = append(admins, w.mintAdmin("/ci/operator-shop"))
	each(codes.PermissionDenied, "scope shop was deleted")
	w.wantDenied(servertest.ErrOf(logIn()))

	w.unbind("shop")
	w.bind("shop", "operator@shop")
	each(codes.PermissionDenied)
	cert, err = logIn()
	w.ok(cert, err)
	w.ok(nil, w.putSecret(w.dialAdmin(t, cert), "shop/b"))
}

// A change of scope is a new role, so an SVID never gains another scope, or the whole trust domain.
func TestSVIDKeepsItsScope(t *testing.T) {
	w := newScopeWorld(t)
	e := w.adminEntry(t, "/ci/a", "operator@shop")
	w.bind("team", "operator@shop")
	admins := []*grpc.ClientConn{w.mintAdmin("/ci/a"), w.dialAdmin(t, w.mustLogIn(claims{"groups": []string{"team"}}))}
	for _, role := range []string{"operator", "operator@payroll", "operator@shop"} {
		e.AdminRole, e.Revision = role, 0
		w.ok(w.admin(t).UpdateEntry(t.Context(), e))
		w.bind("team", role)
		for _, conn := range admins {
			w.wantDenied(servertest.ErrOf(adminv1.NewRolesClient(conn).WhoAmI(t.Context(), &adminv1.WhoAmIRequest{})))
		}
		w.wantRole(w.mintAdmin("/ci/a"), role)
	}
	e.AdminRole = "operator@nowhere"
	servertest.WantCode(t, servertest.ErrOf(w.admin(t).UpdateEntry(t.Context(), e)),
		codes.FailedPrecondition, "Create it first")
}

func TestPersonInTwoTeams(t *testing.T) {
	w := newScopeWorld(t)
	w.createScope("mail")
	w.bind("shop", "operator@shop")
	w.bind("payroll", "reader@payroll")
	w.bind("mail", "operator@mail")
	w.bind("staff", "reader")
	as := func(groups ...string) *grpc.ClientConn { return w.dialAdmin(t, w.mustLogIn(claims{"groups": groups})) }
	conn := as("shop", "payroll", "mail")
	w.wantRole(conn, "operator@mail,reader@payroll,operator@shop")
	w.ok(nil, w.putSecret(conn, "shop/b"))
	w.ok(nil, w.putSecret(conn, "mail/b"))
	w.wantDenied(w.putSecret(conn, "payroll/b"))
	w.ok(nil, w.putSecret(w.root, "payroll/b"))
	w.ok(adminv1.NewSecretsClient(conn).ShowSecret(t.Context(), &adminv1.SecretRequest{Name: "payroll/b"}))
	w.unbind("mail") // the first, which the serial number names
	w.wantRole(conn, "reader@payroll,operator@shop")

	staff := as("staff", "shop", "payroll")
	w.wantRole(staff, "reader,operator@shop")
	w.ok(adminv1.NewAdminClient(staff).ListAgents(t.Context(), &adminv1.ListRequest{}))
	w.ok(nil, w.putSecret(staff, "shop/b"))
	w.wantDenied(w.putSecret(staff, "payroll/b"))
	w.wantRole(as("platform", "shop"), "operator")
}

func TestScopedPagesNameNothingOutside(t *testing.T) {
	w := newScopeWorld(t)
	for _, name := range []string{"a", "payroll/a", "payroll/b", "shop/b", "shop/c", "shopping", "z/a", "z/b"} {
		w.ok(nil, w.putSecret(w.root, name))
	}
	c := adminv1.NewSecretsClient(w.asScoped("reader@shop"))
	var names []string
	for req, more := (&adminv1.ListSecretsRequest{PageSize: 2}), true; more; more = req.PageToken != "" {
		page, err := c.ListSecrets(t.Context(), req)
		w.ok(page, err)
		for _, s := range page.Secrets {
			names = append(names, s.Name)
		}
		if req.PageToken = page.NextPageToken; req.PageToken != "" && !strings.HasPrefix(req.PageToken, "shop/") {
			t.Errorf("the token is %q", req.PageToken)
		}
	}
	if !slices.Equal(names, []string{"shop/a", "shop/b", "shop/c"}) {
		t.Errorf("listed %v", names)
	}
}
