package server_test

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/ca"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// roleOfRPC repeats the role that each RPC needs, so that a change must be made deliberately in two places.
func roleOfRPC() map[string]identity.AdminRole {
	out := map[string]identity.AdminRole{}
	for role, methods := range map[identity.AdminRole]string{
		identity.AdminReader: `BackupKeys/GetBackupKey
			Admin/ListKubeClusters Admin/GetEntry Admin/ListEntries Admin/ListAgents Admin/GetAgent Admin/GetBundle Admin/Status
			Admin/ClusterStatus Admin/ListAuthorities JoinTokens/ListJoinTokens Admin/SealStatus Admin/QueryAudit Audit/QueryCluster Checkup/Examine Checkup/Clock Trust/GetRotation Trust/WatchRotation
			Intentions/GetIntention Intentions/ListIntentions Intentions/IntentionStatus Intentions/ExplainIntention Intentions/ListTraffic Mesh/ListMesh
			Secrets/ListSecrets Secrets/ShowSecret Secrets/ListSecretPolicies Secrets/CheckSecretAccess Secrets/ListSecretUses
			Transit/ListTransitKeys Transit/GetTransitKey Logging/GetLogLevel ACME/ListACMEAccounts ACME/GetACMEAccount
			Manifests/Export Manifests/Diff Preview/Try
			Databases/ListDatabases Databases/ListLeases Migrations/GetMigration Providers/ListProviders Providers/GetProvider
			Roles/ListRoleBindings Roles/WhoAmI Scopes/GetScope Scopes/ListScopes Anchors/GetAnchors
			Revocations/GetRevocation Revocations/ListRevocations
			Insight/Search Insight/DescribeIdentity Insight/ListEvents Insight/ListLaggingAgents Insight/WatchChanges
			Live/GetActivity Live/ListIdentities Live/CountHolders Live/ListWorkloads Live/ExplainEntries
			Federation/ListFederations Federation/GetFederation Federation/DescribeEndpoint Health/Check Health/List Health/Watch ServerReflection/ServerReflectionInfo`,
		// None of these may give anybody an identity, a secret or a connection.
		identity.AdminOnCall: `Admin/BanAgent Admin/EvictAgent Admin/TransferLeader Preview/BanAgent Preview/EvictAgent
			Logging/SetLogLevel JoinTokens/RevokeJoinToken Federation/RefreshFederation Revocations/CreateRevocation`,
		identity.AdminOperator: `Admin/CreateToken Admin/CreateEntry Admin/UpdateEntry Admin/DeleteEntry
			Intentions/CreateIntention Intentions/UpdateIntention Intentions/DeleteIntention Intentions/PreviewIntention
			Secrets/PutSecret Secrets/GetSecret Secrets/DestroySecret Secrets/SetSecretPolicy Secrets/DeleteSecretPolicy
			Transit/CreateTransitKey Transit/RotateTransitKey Transit/UpdateTransitKey Transit/DeleteTransitKey
			Preview/ChangeIntentions Preview/SetSecretPolicy Preview/DeleteSecretPolicy
			Databases/RotateDatabase SecretSyncs/ReadForSync
			ACME/CreateACMEAccount ACME/UpdateACMEAccount ACME/RekeyACMEAccount ACME/DeleteACMEAccount
			ACME/RemoveACMEClient Debug/Capture
			Manifests/Apply Revocations/DeleteRevocation
			Preview/CreateEntry Preview/UpdateEntry Preview/DeleteEntry Mint/MintX509 Mint/MintJWT`,
		identity.AdminSecurity: `Admin/AddKubeCluster Admin/DeleteKubeCluster Admin/RotateSeal Admin/RewrapSeal Admin/DropSeal Admin/RemoveMember Admin/SaveBackup BackupReceipts/ConfirmBackup
			BackupKeys/SetBackupKey BackupKeys/SaveBackupWithKey
			Preview/AddKubeCluster Preview/DeleteKubeCluster Preview/RemoveMember Preview/RotateSeal Preview/DropSeal
			Federation/CreateFederation Federation/UpdateFederation Federation/DeleteFederation Trust/Rotate Trust/ChangeRotation Trust/Rollback Trust/AllowRoot Trust/PrepareAuthority Trust/ActivateAuthority Trust/TaintAuthority Trust/RevokeAuthority
			Databases/AddDatabase Databases/ResumeDatabase Databases/DeleteDatabase Providers/AddProvider Providers/DeleteProvider
			Providers/PreviewAddProvider Providers/PreviewDeleteProvider
			Roles/PutRoleBinding Roles/DeleteRoleBinding Scopes/CreateScope Scopes/UpdateScope Scopes/DeleteScope
			Migrations/StartMigration Migrations/FinishMigration Migrations/AbortMigration
			Upgrades/FinishUpgrade Timekeeping/ConfirmTime Anchors/AcknowledgeLoss`,
	} {
		for _, m := range strings.Fields(methods) {
			out[m] = role
		}
	}
	return out
}

// TestEveryRPCByEveryRole calls each RPC that operators have, as everybody.
func TestEveryRPCByEveryRole(t *testing.T) {
	w := world.New(t).Start(t)
	_, agentCert := w.Agent(t, "a1", "")
	callers := map[string]*grpc.ClientConn{
		"":        w.DialAdmin(t, w.Certificate(t, "/ns/prod/sa/web")),
		"guest":   w.DialAdmin(t, nil),
		"agent":   w.DialAdmin(t, agentCert),
		"member":  w.DialAdmin(t, w.Certificate(t, "/countersign/member/m1")),
		"as h2":   nil, // below
		"by name": w.DialAdmin(t, w.Certificate(t, "/admin")),
	}
	for _, role := range []identity.AdminRole{
		identity.AdminReader, identity.AdminOnCall, identity.AdminOperator, identity.AdminSecurity,
	} {
		callers[string(role)] = w.AsConn(t, role)
	}
	callers["as h2"] = w.Dial(t, w.Certificate(t, "/ops/security")) // the right SVID on the port of everybody else
	want, seen := roleOfRPC(), map[string]bool{}
	for _, r := range world.RPCsOf(w.Services.RPC.Admins) {
		short := r.Method[strings.LastIndexByte(r.Method, '.')+1:]
		need, ok := want[short]
		if !ok {
			t.Errorf("%s: nobody decided what role it needs", r.Method)
			continue
		}
		seen[short] = true
		if got := rpc.RowOf(r.Method); got.Role != need || got.By&(rpc.Remote|rpc.Local) != rpc.Remote|rpc.Local {
			t.Errorf("%s: the rule is %+v, want %s", r.Method, got, need)
		}
		for name, conn := range callers {
			err := world.Try(t, conn, r)
			code := status.Code(err)
			switch role := identity.AdminRole(name); {
			case name == "guest" || name == "agent" || name == "member": // the connection itself
				if code != codes.Unavailable {
					t.Errorf("%s by %s on a connection for admins: %v", r.Method, name, err)
				}
			case name == "as h2":
				if (code == codes.OK && !strings.HasSuffix(r.Method, "Health/Check")) ||
					(code != codes.OK && code != codes.Unimplemented && code != codes.PermissionDenied) {
					t.Errorf("%s on a connection that is not for admins: %v", r.Method, err)
				}
			case name == "" || name == "by name":
				if code != codes.PermissionDenied || !strings.Contains(err.Error(), "is not an admin") {
					t.Errorf("%s by a workload: %v", r.Method, err)
				}
			// the empty message is for no agent, see TestOperatorsCannotRise
			case short == "Admin/CreateToken" && role == identity.AdminOperator:
			case role.Includes(need):
				if code == codes.PermissionDenied || code == codes.Unauthenticated || code == codes.Unimplemented {
					t.Errorf("%s by %s: %v: it needs %s", r.Method, name, err, need)
				}
			default:
				if code != codes.PermissionDenied || !strings.Contains(err.Error(), "needs the role "+string(need)) {
					t.Errorf("%s by %s: %v: it needs %s", r.Method, name, err, need)
				}
			}
		}
	}
	for _, m := range slices.Sorted(maps.Keys(want)) {
		if !seen[m] {
			t.Errorf("%s is not served to admins", m)
		}
	}
	if a, b, c := world.RPCsOf(w.Services.RPC.Socket), world.RPCsOf(w.Services.RPC.Admins),
		world.RPCsOf(w.Services.RPC.Candidates); !slices.Equal(a, b) || !slices.Equal(a, c) {
		t.Errorf("on the socket %v\non the port %v\nof candidates %v", a, b, c)
	}
}

// An operator cannot use permitted calls to gain a higher role.
func TestOperatorsCannotRise(t *testing.T) {
	w := world.NewUpperCluster(t)
	boss := w.AdminEntry(t, "/boss", identity.AdminSecurity)
	peer := w.AdminEntry(t, "/peer", identity.AdminReader)
	below := w.DownstreamEntry(t, "/below")
	plain := w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:ns:plain"}, SpiffeId: "spiffe://example.org/plain",
	})
	conn := w.AsConn(t, identity.AdminOperator)
	op, mint := adminv1.NewAdminClient(conn), adminv1.NewMintClient(conn)
	sec := w.As(t, identity.AdminSecurity)
	ctx := servertest.Context(t)
	_, pub := servertest.NewKey(t)
	entry := func(id string, edit func(*adminv1.Entry)) *adminv1.Entry {
		e := &adminv1.Entry{Selectors: []string{"k8s:ns:mine"}, SpiffeId: "spiffe://example.org/" + id}
		if edit != nil {
			edit(e)
		}
		return e
	}
	changed := func(e *adminv1.Entry, edit func(*adminv1.Entry)) *adminv1.Entry {
		c := &adminv1.Entry{
			Id: e.Id, Selectors: e.Selectors, SpiffeId: e.SpiffeId, AdminRole: e.AdminRole, Downstream: e.Downstream,
		}
		edit(c)
		return c
	}
	own := func(e *adminv1.Entry) { e.Selectors = []string{"k8s:ns:mine"} }
	for name, call := range map[string]func() error{
		"an admin entry": func() error {
			_, err := op.CreateEntry(ctx, entry("x", func(e *adminv1.Entry) { e.Admin = true }))
			return err
		},
		"an entry with a role": func() error {
			_, err := op.CreateEntry(ctx, entry("x", func(e *adminv1.Entry) { e.AdminRole = "reader" }))
			return err
		},
		"a downstream entry": func() error {
			_, err := op.CreateEntry(ctx, entry("x", func(e *adminv1.Entry) { e.Downstream = true }))
			return err
		},
		"an entry for an admin's ID":  func() error { _, err := op.CreateEntry(ctx, entry("boss", nil)); return err },
		"one for a cluster below's":   func() error { _, err := op.CreateEntry(ctx, entry("below", nil)); return err },
		"another's selectors":         func() error { _, err := op.UpdateEntry(ctx, changed(boss, own)); return err },
		"a reader's selectors":        func() error { _, err := op.UpdateEntry(ctx, changed(peer, own)); return err },
		"a cluster below's selectors": func() error { _, err := op.UpdateEntry(ctx, changed(below, own)); return err },
		"taking the role away": func() error {
			_, err := op.UpdateEntry(ctx, changed(boss, func(e *adminv1.Entry) { e.AdminRole = "" }))
			return err
		},
		"moving an entry there": func() error {
			_, err := op.UpdateEntry(ctx, changed(plain, func(e *adminv1.Entry) { e.SpiffeId = boss.SpiffeId }))
			return err
		},
		"a role for an entry": func() error {
			_, err := op.UpdateEntry(ctx, changed(plain, func(e *adminv1.Entry) { e.AdminRole = "operator" }))
			return err
		},
		"deleting an admin": func() error {
			_, err := op.DeleteEntry(ctx, &adminv1.NameRequest{Name: boss.Id})
			return err
		},
		"deleting a cluster below": func() error {
			_, err := op.DeleteEntry(ctx, &adminv1.NameRequest{Name: below.Id})
			return err
		},
		"a member's token": func() error {
			_, err := op.CreateToken(ctx, &adminv1.CreateTokenRequest{Purpose: identity.JoinServer})
			return err
		},
		"a token for nobody knows": func() error {
			_, err := op.CreateToken(ctx, &adminv1.CreateTokenRequest{Purpose: "x"})
			return err
		},
		"an admin's certificate": func() error {
			_, err := mint.MintX509(ctx, &adminv1.MintX509Request{SpiffeId: boss.SpiffeId, PublicKey: pub})
			return err
		},
		"a reader's certificate": func() error {
			_, err := mint.MintX509(ctx, &adminv1.MintX509Request{SpiffeId: peer.SpiffeId, PublicKey: pub})
			return err
		},
		"a cluster below's": func() error {
			_, err := mint.MintX509(ctx, &adminv1.MintX509Request{SpiffeId: below.SpiffeId, PublicKey: pub})
			return err
		},
		"an admin's JWT": func() error {
			_, err := mint.MintJWT(ctx, &adminv1.MintJWTRequest{SpiffeId: boss.SpiffeId, Audience: []string{"a"}})
			return err
		},
	} {
		if err := call(); status.Code(err) != codes.PermissionDenied ||
			!strings.Contains(err.Error(), "needs the role security") {
			t.Errorf("%s: %v", name, err)
		}
	}
	// The operator's own calls work, and the higher role may make all of them.
	if _, err := op.UpdateEntry(ctx,
		changed(plain, func(e *adminv1.Entry) { e.X509Ttl = durationpb.New(time.Hour) })); err != nil {
		t.Error(err)
	}
	if _, err := op.DeleteEntry(ctx, &adminv1.NameRequest{Name: plain.Id}); err != nil {
		t.Error(err)
	}
	if _, err := op.CreateToken(ctx, &adminv1.CreateTokenRequest{Purpose: identity.JoinAgent}); err != nil {
		t.Error(err)
	}
	if _, err := sec.UpdateEntry(ctx, changed(peer, func(e *adminv1.Entry) { e.AdminRole = "operator" })); err != nil {
		t.Error(err)
	}
	if _, err := sec.CreateToken(ctx, &adminv1.CreateTokenRequest{Purpose: identity.JoinServer}); err != nil {
		t.Error(err)
	}
	if _, err := sec.DeleteEntry(ctx, &adminv1.NameRequest{Name: boss.Id}); err != nil {
		t.Error(err)
	}
	// The refusal is on record: who, as what, about what.
	e := w.WantEvent(t, "admin.create_token", audit.Refused)
	if e.Who.Kind != "admin" || e.Who.Role != "operator" || e.Who.ID != "spiffe://example.org/ops/operator" ||
		e.Who.Serial == "" || e.Who.Address == "" || e.Details.Get("purpose") == "" {
		t.Errorf("recorded as %+v", e)
	}
	if e := w.WantEvent(t, "admin.delete_entry", audit.Refused); len(e.Subjects) != 2 {
		t.Errorf("recorded as %+v", e)
	}
}

// No template and no other entry leads to an admin's ID.
func TestOnlyAdminEntriesGiveTheirIDs(t *testing.T) {
	chief := spiffeid.RequireFromString("spiffe://example.org/shop/chief")
	w := world.New(t, func(c *server.Config) {
		c.AdminRoles = map[spiffeid.ID]identity.AdminRole{chief: identity.AdminSecurity}
	}).Start(t)
	w.RegisterCluster(t)
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:ns:shop"}, SpiffeId: "spiffe://example.org/{k8s:ns}/{k8s:sa}",
	})
	w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:other"}, SpiffeId: "spiffe://example.org/shop/web"})
	given := func(ns, sa string) error {
		_, _, err := w.Services.Issuance.Entitled([]identity.Selector{
			"k8s:cluster:" + world.Cluster, identity.Selector("k8s:ns:" + ns), identity.Selector("k8s:sa:" + sa),
		}, time.Now())
		return err
	}
	for _, ns := range []string{"shop", "other"} {
		if err := given(ns, "web"); err != nil {
			t.Fatalf("%s: %v", ns, err)
		}
	}
	reader := w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:ops"}, SpiffeId: "spiffe://example.org/shop/web",
		AdminRole: "reader",
	})
	for _, ns := range []string{"shop", "other"} {
		if err := given(ns, "web"); !errors.Is(err, identity.ErrDenied) {
			t.Errorf("%s: %v", ns, err)
		}
	}
	if err := given("ops", "any"); err != nil {
		t.Error(err)
	}
	// An entry of more power takes the ID from one of less.
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:top"}, SpiffeId: "spiffe://example.org/shop/web",
		AdminRole: "security",
	})
	if err := given("ops", "any"); !errors.Is(err, identity.ErrDenied) {
		t.Errorf("%s: %v", reader.Id, err)
	}
	if err := given("top", "any"); err != nil {
		t.Error(err)
	}
	// By configuration.
	if err := given("shop", "chief"); !errors.Is(err, identity.ErrDenied) ||
		!strings.Contains(err.Error(), "admin.ids") {
		t.Errorf("by a template: %v", err)
	}
	w.CreateEntry(t, &adminv1.Entry{
		Selectors: []string{"k8s:cluster:" + world.Cluster, "k8s:ns:it"}, SpiffeId: chief.String(),
	})
	if err := given("it", "any"); err != nil {
		t.Errorf("spelt out: %v", err)
	}
	if _, err := w.As(t, identity.AdminOperator).CreateEntry(servertest.Context(t), &adminv1.Entry{
		Selectors: []string{"k8s:ns:mine"}, SpiffeId: chief.String(),
	}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("an operator gives it to another: %v", err)
	}
}

// The current state decides the role, whatever the SVID says.
func TestPowerEnds(t *testing.T) {
	boss := spiffeid.RequireFromString("spiffe://example.org/chief")
	w := world.New(t, func(c *server.Config) {
		c.AdminRoles = map[spiffeid.ID]identity.AdminRole{boss: identity.AdminOperator}
	}).Start(t)
	ctx := servertest.Context(t)
	status1 := func(c adminv1.AdminClient) error { _, err := c.Status(ctx, &adminv1.Empty{}); return err }
	entry := w.AdminEntry(t, "/ops/one", identity.AdminOperator)
	one := adminv1.NewAdminClient(w.DialAdmin(t, w.Certificate(t, "/ops/one")))
	if err := status1(one); err != nil {
		t.Fatal(err)
	}
	if e := w.WantEvent(t, "admin.status", audit.OK); e.Who.Kind != "admin" || e.Who.Role != "operator" ||
		e.Who.Serial == "" {
		t.Errorf("recorded as %+v", e)
	}
	entry.AdminRole = "reader"
	entry, err := w.Admin(t).UpdateEntry(ctx, entry)
	if err != nil {
		t.Fatal(err)
	}
	if err := status1(one); err != nil {
		t.Fatal(err)
	}
	_, err = one.EvictAgent(ctx, &adminv1.NameRequest{Name: "x"})
	servertest.WantCode(t, err, codes.PermissionDenied, "has the role reader")
	stream, err := one.QueryAudit(ctx, &adminv1.AuditQuery{Follow: true})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := w.Admin(t).DeleteEntry(ctx, &adminv1.NameRequest{Name: entry.Id}); err != nil {
		t.Fatal(err)
	}
	servertest.WantCode(t, status1(one), codes.PermissionDenied, "is not an admin")
	for err = nil; err == nil; {
		_, err = stream.Recv()
	}
	servertest.WantCode(t, err, codes.PermissionDenied, "is not an admin")
	if e := w.WantEvent(t, "admin.status", audit.Refused); e.Who.Kind != "workload" ||
		e.Who.ID != "spiffe://example.org/ops/one" || e.Who.Serial == "" {
		t.Errorf("recorded as %+v", e)
	}
	// An entry that has expired, though nobody swept it.
	w.AdminEntry(t, "/ops/short", identity.AdminReader, func(e *adminv1.Entry) {
		e.ExpiresAt = timestamppb.New(time.Now().Add(30 * time.Minute))
	})
	short := adminv1.NewAdminClient(w.DialAdmin(t, w.Certificate(t, "/ops/short")))
	chief := adminv1.NewAdminClient(w.DialAdmin(t, w.Certificate(t, "/chief")))
	for _, c := range []adminv1.AdminClient{short, chief} {
		if err := status1(c); err != nil {
			t.Fatal(err)
		}
	}
	w.Ahead.Store(int64(45 * time.Minute))
	servertest.WantCode(t, status1(short), codes.PermissionDenied, "is not an admin")
	if err := status1(chief); err != nil {
		t.Fatal(err)
	}
	// A member that is cut off does not know who is an admin.
	w.Stale.Store(int64(2 * time.Hour))
	servertest.WantCode(t, status1(chief), codes.Unavailable, "cannot check admin roles")
	if err := status1(w.Admin(t)); err != nil {
		t.Errorf("on the socket: %v", err)
	}
	w.Stale.Store(0)
	stream, err = chief.QueryAudit(ctx, &adminv1.AuditQuery{Follow: true})
	if err != nil {
		t.Fatal(err)
	}
	w.Ahead.Store(int64(2 * time.Hour))
	servertest.WantCode(t, status1(chief), codes.Unauthenticated, "expired")
	for err = nil; err == nil; {
		_, err = stream.Recv()
	}
	servertest.WantCode(t, err, codes.Unauthenticated, "expired")
}

// A change needs the power as the cluster knows it, not only as this member does.
func TestChangesAskTheLeaderWhoIsAnAdmin(t *testing.T) {
	var w *world.World
	barrier := func() error { return nil }
	w = world.New(t, func(c *server.Config) {
		c.Cluster.ReadBarrier = func(context.Context) error {
			return barrier()
		}
	}).
		Start(t)
	entry := w.AdminEntry(t, "/ops/one", identity.AdminOperator)
	conn := w.DialAdmin(t, w.Certificate(t, "/ops/one"))
	c, ctx := adminv1.NewAdminClient(conn), servertest.Context(t)
	if _, err := c.CreateToken(ctx, &adminv1.CreateTokenRequest{Purpose: identity.JoinAgent}); err != nil {
		t.Fatal(err)
	}
	_, pub := servertest.NewKey(t)
	calls := map[string]func() error{
		"a change": func() error {
			_, err := c.CreateToken(ctx, &adminv1.CreateTokenRequest{Purpose: identity.JoinAgent})
			return err
		},
		"an entry": func() error {
			_, err := c.CreateEntry(ctx, &adminv1.Entry{
				Selectors: []string{"k8s:ns:x"}, SpiffeId: "spiffe://example.org/x",
			})
			return err
		},
		"a mint": func() error {
			_, err := adminv1.NewMintClient(conn).MintX509(ctx,
				&adminv1.MintX509Request{SpiffeId: "spiffe://example.org/x", PublicKey: pub})
			return err
		},
	}
	barrier = func() error { return fmt.Errorf("%w: no leader", identity.ErrUnavailable) }
	for name, call := range calls {
		if err := call(); status.Code(err) != codes.Unavailable {
			t.Errorf("%s without a leader: %v", name, err)
		}
	}
	// The barrier brings the news.
	barrier = sync.OnceValue(func() error { return w.State.DeleteEntry(context.Background(), entry.Id) })
	servertest.WantCode(t, calls["a mint"](), codes.PermissionDenied, "is not an admin")
	if n := len(w.Audit.Find(audit.MintX509, audit.OK)); n != 0 {
		t.Errorf("%d certificates were minted", n)
	}
}

func TestAdminsAreLimited(t *testing.T) {
	w := world.New(t, func(c *server.Config) { c.Limits.AdminRate, c.Limits.AdminBurst = 0.001, 3 }).Start(t)
	a, b := w.As(t, identity.AdminReader), w.As(t, identity.AdminOperator)
	ctx := servertest.Context(t)
	for range 3 {
		if _, err := a.Status(ctx, &adminv1.Empty{}); err != nil {
			t.Fatal(err)
		}
	}
	_, err := a.Status(ctx, &adminv1.Empty{})
	servertest.WantCode(t, err, codes.ResourceExhausted, "too many calls")
	if _, err := b.Status(ctx, &adminv1.Empty{}); err != nil {
		t.Errorf("another admin: %v", err)
	}
}

// A controller that has much to do is slowed down, and not refused.
func TestAdminsWaitForATurn(t *testing.T) {
	w := world.New(t, func(c *server.Config) { c.Limits.AdminRate, c.Limits.AdminBurst = 50, 1 }).Start(t)
	a, began := w.As(t, identity.AdminReader), time.Now()
	for range 6 {
		if _, err := a.Status(servertest.Context(t), &adminv1.Empty{}); err != nil {
			t.Fatal(err)
		}
	}
	if took := time.Since(began); took < 90*time.Millisecond {
		t.Errorf("six calls took %v", took)
	}
}

// A caller with an SVID and no role stays a stranger whatever its ALPN, so its connections give way to others.
func TestWorkloadsOnAdminConnectionsStayStrangers(t *testing.T) {
	w := world.NewOn(t, rpc.ListenConfig{MaxStrangers: 2}).Start(t)
	admin := w.As(t, identity.AdminReader)
	if _, err := admin.Status(servertest.Context(t), &adminv1.Empty{}); err != nil {
		t.Fatal(err)
	}
	for range 3 {
		_, err := adminv1.NewAdminClient(w.DialAdmin(t, w.Certificate(t, "/ns/prod/sa/web"))).
			Status(servertest.Context(t), &adminv1.Empty{})
		servertest.WantCode(t, err, codes.PermissionDenied)
	}
	n, enlisted := w.Port.Counts()
	if n > 2 || enlisted != 1 {
		t.Errorf("%d strangers, %d that are known", n, enlisted)
	}
	// They get no more memory than guests do.
	big := &adminv1.Entry{Hint: strings.Repeat("x", rpc.MaxGuestMessage+1)}
	_, err := adminv1.NewAdminClient(w.DialAdmin(t, w.Certificate(t, "/ns/prod/sa/web"))).
		CreateEntry(servertest.Context(t), big)
	servertest.WantCode(t, err, codes.ResourceExhausted, "larger than max")
	_, err = w.As(t, identity.AdminOperator).CreateEntry(servertest.Context(t), big)
	servertest.WantCode(t, err, codes.InvalidArgument)
}

// An SVID from before its ID became an admin's gives no role.
func TestSVIDsFromBeforeGiveNoPower(t *testing.T) {
	w := world.New(t).Start(t)
	early := w.Certificate(t, "/ops/chief")
	w.AdminEntry(t, "/ops/chief", identity.AdminSecurity)
	_, err := adminv1.NewAdminClient(w.DialAdmin(t, early)).Status(servertest.Context(t), &adminv1.Empty{})
	servertest.WantCode(t, err, codes.PermissionDenied, "before that ID became an admin", "Get a new SVID",
		"SVID for spiffe://")
}

// A cluster below may sign any name of the trust domain, and another trust domain its own: neither makes an admin.
func TestAdminsOfOtherClusters(t *testing.T) {
	w := world.NewUpperCluster(t)
	w.AdminEntry(t, "/boss", identity.AdminSecurity)
	ok := adminv1.NewAdminClient(w.DialAdmin(t, w.Certificate(t, "/boss")))
	if _, err := ok.Status(servertest.Context(t), &adminv1.Empty{}); err != nil {
		t.Fatal(err)
	}
	below := w.Nested(t, "/below")
	td := spiffeid.RequireTrustDomainFromString("other.org")
	foreign, err := ca.New(ca.Config{TrustDomain: td, MemberName: "m1"})
	if err != nil {
		t.Fatal(err)
	}
	a, der, err := ca.NewX509Authority(td, identity.P256, time.Hour, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	a.SealedKey = []byte("x")
	err = foreign.SetAuthorities([]identity.Authority{a}, func(identity.Authority) (crypto.Signer, error) {
		k, err := x509.ParsePKCS8PrivateKey(der)
		return k.(crypto.Signer), err
	})
	if err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		ca *ca.CA
		td spiffeid.TrustDomain
	}{"below": {below, w.TD}, "foreign": {foreign, td}} {
		key, _ := servertest.NewKey(t)
		p, err := c.ca.PrepareX509(identity.Issuance{
			ID: spiffeid.RequireFromPath(c.td, "/boss"), PublicKey: key.Public(),
		})
		if err != nil {
			t.Fatal(err)
		}
		svid, err := p.Issue()
		if err != nil {
			t.Fatal(err)
		}
		conn := w.DialAdmin(t, &tls.Certificate{Certificate: svid.Chain, PrivateKey: key})
		if _, err := adminv1.NewAdminClient(conn).Status(servertest.Context(t),
			&adminv1.Empty{}); status.Code(err) != codes.Unavailable {
			t.Errorf("%s: %v", name, err)
		}
	}
}

// Below an upstream's root others may sign too, without a mark of their own: they make no admins.
func TestAdminsByAnotherAuthority(t *testing.T) {
	w, u := world.NewUpperWorld(t)
	w.Start(t)
	w.AdminEntry(t, "/boss", identity.AdminSecurity)
	if _, err := adminv1.NewAdminClient(w.DialAdmin(t, w.Certificate(t, "/boss"))).Status(servertest.Context(t),
		&adminv1.Empty{}); err != nil {
		t.Fatal(err)
	}
	a, der, err := ca.NewX509AuthorityUnder(servertest.Context(t), w.TD, identity.P256, u, nil, time.Hour, time.Now)
	if err != nil {
		t.Fatal(err)
	}
	beside, err := ca.New(ca.Config{TrustDomain: w.TD, MemberName: "m9"})
	if err != nil {
		t.Fatal(err)
	}
	a.SealedKey = []byte("x")
	err = beside.SetAuthorities([]identity.Authority{a}, func(identity.Authority) (crypto.Signer, error) {
		k, err := x509.ParsePKCS8PrivateKey(der)
		return k.(crypto.Signer), err
	})
	if err != nil {
		t.Fatal(err)
	}
	key, _ := servertest.NewKey(t)
	p, err := beside.PrepareX509(identity.Issuance{
		ID: spiffeid.RequireFromPath(w.TD, "/boss"), PublicKey: key.Public(),
	})
	if err != nil {
		t.Fatal(err)
	}
	svid, err := p.Issue()
	if err != nil {
		t.Fatal(err)
	}
	_, err = adminv1.NewAdminClient(w.DialAdmin(t, &tls.Certificate{Certificate: svid.Chain, PrivateKey: key})).
		Status(servertest.Context(t), &adminv1.Empty{})
	servertest.WantCode(t, err, codes.PermissionDenied, "not issued by a member of this cluster")
	if e := w.WantEvent(t, "admin.status", audit.Refused); e.Who.Kind != "workload" {
		t.Errorf("recorded as %+v", e)
	}
}
