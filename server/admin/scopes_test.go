package admin_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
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
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// populate gives a team one record of each kind.
func populate(w *world.ScopeWorld, team string) (entry string) {
	ctx, id := w.T.Context(), world.SecretsTD+"/ns/"+team+"/web"
	w.OK(w.Local.PutSecret(ctx, &secretv1.PutRequest{Name: team + "/key", Value: []byte(team)}))
	w.Policy(team + "/ /ns/" + team + "/* read")
	w.OK(w.State.CreateIntention(ctx, w.Config.Now(), identity.Intention{
		ID: team, From: identity.Pattern(id), To: identity.Pattern(id + "2"), Action: identity.Deny,
	}))
	w.OK(adminv1.NewACMEClient(w.Root).CreateACMEAccount(ctx, &adminv1.CreateACMEAccountRequest{
		Account:    &adminv1.ACMEAccount{Name: team, SpiffeId: id, DnsNames: []string{"www." + team + ".example.org"}},
		WithoutKey: true,
	}))
	w.OK(adminv1.NewTransitClient(w.Root).CreateTransitKey(ctx,
		&adminv1.CreateTransitKeyRequest{Name: team, Type: "aes256-gcm"}))
	w.Bind(team, "operator@"+team)
	// Its second selector gives countersign check something to find.
	return w.CreateEntry(w.T, &adminv1.Entry{Selectors: []string{"k8s:ns:" + team, "k8s:cluster:x"}, SpiffeId: id}).Id
}

func putSecret(w *world.ScopeWorld, conn *grpc.ClientConn, name string) error {
	return servertest.ErrOf(adminv1.NewSecretsClient(conn).PutSecret(w.T.Context(),
		&secretv1.PutRequest{Name: name, Value: []byte("v")}))
}

// scopedCalls repeats the methods that a role in a scope may call, so that one is added deliberately in two places.
const scopedCalls = `Admin/Status Admin/ClusterStatus Admin/GetBundle Admin/ListAuthorities Checkup/Clock Roles/WhoAmI
	Federation/ListFederations Federation/GetFederation Health/Check Health/List Health/Watch Insight/WatchChanges
	Admin/ListAgents Admin/GetAgent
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
func callWith(t *testing.T, conn *grpc.ClientConn, r world.ServedRPC, value string) (answers string, _ error) {
	name := protoreflect.FullName(strings.ReplaceAll(r.Method[1:], "/", "."))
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
	s, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, r.Method)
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
		answers += prototext.Format(resp)
		if strings.Contains(r.Method, "Watch") {
			return answers, nil
		}
	}
}

// Every method is refused for a scoped admin, or else shows and changes nothing of another team, whatever it is asked.
func TestEveryRPCByAScopedAdmin(t *testing.T) {
	w := world.NewScopeWorld(t)
	populate(w, "shop")
	theirs := []string{
		"", populate(w, "payroll"), "payroll", "payroll/", "payroll/key", "payroll/web", "k8s:ns:payroll",
		world.SecretsTD + "/ns/payroll/web", "/ns/payroll/web", "web",
	}
	operator, reader := w.AsScoped("operator@shop"), w.AsScoped("reader@shop")
	rules, listed, revision := w.Services.Scopes.Rules(), strings.Fields(scopedCalls), w.State.Revision()
	if len(rules) != len(listed) {
		t.Errorf("%d methods have a rule, and the test lists %d", len(rules), len(listed))
	}
	var seen []string
	for _, r := range world.RPCsOf(w.Services.RPC.Admins) {
		short := r.Method[strings.LastIndexByte(r.Method, '.')+1:]
		rule, scoped := rules[r.Method]
		if scoped != slices.Contains(listed, short) {
			t.Errorf("%s has a rule: %v", short, scoped)
		}
		if (r.Streaming && (rule.Ask != nil || rule.Unary != nil)) || (!r.Streaming && rule.Stream != nil) {
			t.Errorf("%s has a rule of the wrong form, which would not run", short)
		}
		if rpc.RowOf(r.Method).Role != identity.AdminReader {
			w.WantDenied(world.Try(t, reader, r), "role", "reader@shop")
		}
		if !scoped {
			w.WantDenied(world.Try(t, operator, r), "role", "operator@shop")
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
	if w.State.Revision() != revision {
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
	w := world.NewScopeWorld(t)
	w.AdminEntry(t, "/ns/shop/boss", identity.AdminSecurity)
	w.OK(w.Local.SetSecretPolicy(t.Context(), &adminv1.SecretPolicy{
		Prefix: "shop/vault/", Id: world.SecretsTD + "/ns/shop/vault", Can: []string{"read"}, Guarded: true,
	}))
	conn := w.AsScoped("operator@shop")
	_, public := servertest.NewKey(t)
	mint := func(path string, names ...string) error {
		return servertest.ErrOf(adminv1.NewMintClient(conn).MintX509(t.Context(),
			&adminv1.MintX509Request{SpiffeId: world.SecretsTD + path, PublicKey: public, DnsNames: names}))
	}
	w.OK(nil, mint("/ns/shop/web", "web.shop.example.org"))
	w.WantDenied(mint("/ns/payroll/web"), "scope shop", "not within the scope's IDs")
	w.WantDenied(mint("/ns/shop/web", "web.payroll.example.org"), "DNS name")
	w.WantDenied(mint("/ns/shop/boss"), "needs the role security")
	w.WantDenied(mint("/ns/shop/vault"), "needs the role security")
	w.OK(nil, putSecret(w, conn, "shop/b"))
	w.WantDenied(putSecret(w, conn, "shop/vault/b"), "needs the role security")
	w.WantDenied(putSecret(w, conn, "shopping/b"), "not within the scope's secrets")
	w.WantDenied(servertest.ErrOf(adminv1.NewAdminClient(conn).CreateToken(t.Context(),
		&adminv1.CreateTokenRequest{Purpose: identity.JoinAgent})), "join token")
	for name, code := range map[string]codes.Code{"shop/c": codes.OK, "payroll/c": codes.PermissionDenied} {
		raw, _ := proto.Marshal(&secretv1.PutRequest{Name: name, Value: []byte("v")})
		_, err := adminv1.NewPreviewClient(conn).Try(t.Context(),
			&adminv1.TryRequest{Method: adminv1.Secrets_PutSecret_FullMethodName, Request: raw})
		servertest.WantCode(t, err, code)
	}
	if e := w.WantEvent(t, audit.MintX509, audit.Refused); e.Who.Role != "operator@shop" {
		t.Errorf("the caller is recorded as %+v", e.Who)
	}
}

func TestScopedRoleEndsWithItsScope(t *testing.T) {
	w := world.NewScopeWorld(t)
	w.Bind("shop", "operator@shop")
	logIn := func() (*tls.Certificate, error) {
		return w.LogIn("company", func(string) string {
			return w.Company.IDToken(world.Claims{"groups": []string{"shop"}})
		})
	}
	cert, err := logIn()
	w.OK(cert, err)
	admins := []*grpc.ClientConn{w.AsScoped("operator@shop"), w.DialAdmin(t, cert)}
	each := func(code codes.Code, words ...string) {
		t.Helper()
		for _, conn := range admins {
			servertest.WantCode(t, putSecret(w, conn, "shop/b"), code, words...)
		}
	}
	each(codes.OK)
	narrow := world.TeamScope("shop")
	narrow.Secrets = []string{"shop/web/"}
	w.OK(w.Scopes.UpdateScope(t.Context(), narrow))
	each(codes.PermissionDenied, "not within the scope's secrets")

	deleted, err := w.Scopes.DeleteScope(t.Context(), &adminv1.ScopeRequest{Name: "shop"})
	w.OK(deleted, err)
	if !strings.Contains(fmt.Sprint(deleted.Warnings), "role binding shop") {
		t.Errorf("the deletion says %v", deleted)
	}
	each(codes.PermissionDenied, "scope shop was deleted")
	w.CreateScope("shop")
	w.Bind("shop", "operator@shop") // the same binding, which is still that of the earlier scope
	admins = append(admins, w.MintAdmin("/ci/operator-shop"))
	each(codes.PermissionDenied, "scope shop was deleted")
	w.WantDenied(servertest.ErrOf(logIn()))

	w.Unbind("shop")
	w.Bind("shop", "operator@shop")
	each(codes.PermissionDenied)
	cert, err = logIn()
	w.OK(cert, err)
	w.OK(nil, putSecret(w, w.DialAdmin(t, cert), "shop/b"))
}

// A change of scope is a new role, so an SVID never gains another scope, or the whole trust domain.
func TestSVIDKeepsItsScope(t *testing.T) {
	w := world.NewScopeWorld(t)
	e := w.AdminEntry(t, "/ci/a", "operator@shop")
	w.Bind("team", "operator@shop")
	admins := []*grpc.ClientConn{w.MintAdmin("/ci/a"), w.DialAdmin(t,
		w.MustLogIn(world.Claims{"groups": []string{"team"}}))}
	for _, role := range []string{"operator", "operator@payroll", "operator@shop"} {
		e.AdminRole, e.Revision = role, 0
		w.OK(w.Admin(t).UpdateEntry(world.Accepting(t.Context(), "role-raised"), e))
		w.Bind("team", role)
		for _, conn := range admins {
			w.WantDenied(servertest.ErrOf(adminv1.NewRolesClient(conn).WhoAmI(t.Context(), &adminv1.WhoAmIRequest{})))
		}
		w.WantRole(w.MintAdmin("/ci/a"), role)
	}
	e.AdminRole = "operator@nowhere"
	servertest.WantCode(t, servertest.ErrOf(w.Admin(t).UpdateEntry(t.Context(), e)),
		codes.FailedPrecondition, "Create it first")
}

func TestPersonInTwoTeams(t *testing.T) {
	w := world.NewScopeWorld(t)
	w.CreateScope("mail")
	w.Bind("shop", "operator@shop")
	w.Bind("payroll", "reader@payroll")
	w.Bind("mail", "operator@mail")
	w.Bind("staff", "reader")
	as := func(groups ...string) *grpc.ClientConn {
		return w.DialAdmin(t, w.MustLogIn(world.Claims{"groups": groups}))
	}
	conn := as("shop", "payroll", "mail")
	w.WantRole(conn, "operator@mail,reader@payroll,operator@shop")
	w.OK(nil, putSecret(w, conn, "shop/b"))
	w.OK(nil, putSecret(w, conn, "mail/b"))
	w.WantDenied(putSecret(w, conn, "payroll/b"))
	w.OK(nil, putSecret(w, w.Root, "payroll/b"))
	w.OK(adminv1.NewSecretsClient(conn).ShowSecret(t.Context(), &adminv1.SecretRequest{Name: "payroll/b"}))
	w.Unbind("mail") // the first, which the serial number names
	w.WantRole(conn, "reader@payroll,operator@shop")

	staff := as("staff", "shop", "payroll")
	w.WantRole(staff, "reader,operator@shop")
	w.OK(adminv1.NewAdminClient(staff).ListAgents(t.Context(), &adminv1.ListRequest{}))
	w.OK(nil, putSecret(w, staff, "shop/b"))
	w.WantDenied(putSecret(w, staff, "payroll/b"))
	w.WantRole(as("platform", "shop"), "operator")
}

func TestScopedPagesNameNothingOutside(t *testing.T) {
	w := world.NewScopeWorld(t)
	for _, name := range []string{"a", "payroll/a", "payroll/b", "shop/b", "shop/c", "shopping", "z/a", "z/b"} {
		w.OK(nil, putSecret(w, w.Root, name))
	}
	c := adminv1.NewSecretsClient(w.AsScoped("reader@shop"))
	var names []string
	for req, more := (&adminv1.ListSecretsRequest{PageSize: 2}), true; more; more = req.PageToken != "" {
		page, err := c.ListSecrets(t.Context(), req)
		w.OK(page, err)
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
