package identities_test

import (
	"crypto/x509"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// wantCovered applies the rule as a proxy does.
func wantCovered(w *world.ScopeWorld, svids []revocation.SVID, want bool) {
	w.T.Helper()
	if len(svids) < 2 {
		w.T.Fatalf("%d SVIDs", len(svids))
	}
	for _, s := range svids {
		if got := w.State.Revocations().Covers(&s, time.Now()) != nil; got != want {
			w.T.Errorf("%+v is covered: %v", s, got)
		}
	}
}

func TestRevokeAnID(t *testing.T) {
	w := world.NewRevocationWorld(t)
	_, cert := w.Agent(t, "n7", "")
	agent, web := w.Dial(t, cert), world.SecretsTD+"/web"
	get := func(uid int) []revocation.SVID {
		t.Helper()
		svids, err := w.SvidsThrough(agent, uid)
		w.OK(nil, err)
		return svids
	}
	w.ProcessEntry(71, "/web")
	w.ProcessEntry(72, "/web")
	w.ProcessEntry(72, "/other")
	first := get(71)
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Id: web}))
	second := get(71)
	wantCovered(w, first, true)
	wantCovered(w, second, false)

	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Id: web, Block: durationpb.New(time.Hour)}))
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Id: web})) // it must not end the block
	wantCovered(w, second, true)
	_, err := w.SvidsThrough(agent, 71)
	w.WantDenied(err, "no new SVID until")
	if others := get(72); len(others) != 2 || others[0].ID.Path() != "/other" {
		t.Errorf("a workload with a second identity gets %+v", others)
	}
	_, public := servertest.NewKey(t)
	mint := adminv1.NewMintClient(w.Root)
	w.WantDenied(servertest.ErrOf(mint.MintX509(t.Context(),
		&adminv1.MintX509Request{SpiffeId: web, PublicKey: public})), "no new SVID")
	w.WantDenied(servertest.ErrOf(mint.MintJWT(t.Context(),
		&adminv1.MintJWTRequest{SpiffeId: web, Audience: []string{"a"}})), "no new SVID")

	lift := &world.Revoking{Id: web, Block: durationpb.New(0)}
	w.WantDenied(w.Revoke(w.AsScoped("on-call"), lift), "operator")
	w.OK(nil, w.Revoke(w.AsScoped("operator"), lift))
	wantCovered(w, get(71), false)
	wantCovered(w, append(first, second...), true)

	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Id: web, Block: durationpb.New(time.Hour)}))
	w.OK(nil, w.Unrevoke(w.Root, web))
	wantCovered(w, append(get(71), first...), false)
}

func TestRevokeAnAgent(t *testing.T) {
	w := world.NewRevocationWorld(t)
	w.ProcessEntry(71, "/web")
	connect := func(name, node string) (identity.Agent, *grpc.ClientConn, []revocation.SVID) {
		a, cert := w.Agent(t, name, node)
		conn := w.Dial(t, cert)
		svids, err := w.SvidsThrough(conn, 71)
		w.OK(nil, err)
		return a, conn, svids
	}
	a, stolen, earlier := connect("n7", "node-7")
	_, _, neighbours := connect("n8", "node-8")
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Agent: a.ID}))
	_, public := servertest.NewKey(t)
	_, err := nodev1.NewNodeClient(stolen).Renew(t.Context(), &nodev1.RenewRequest{PublicKey: public})
	servertest.WantCode(t, err, codes.Unauthenticated, "was revoked", "must attest again")
	_, _, later := connect("n7", "node-7")
	wantCovered(w, earlier, true)
	wantCovered(w, append(later, neighbours...), false)

	_, _, sameNode := connect("n9", "node-7")
	w.OK(w.Admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: a.ID}))
	wantCovered(w, append(later, sameNode...), true)
	wantCovered(w, neighbours, false)
	servertest.WantCode(t, w.Unrevoke(w.Root, a.ID), codes.FailedPrecondition, "evict --banned")
	w.OK(w.Admin(t).EvictAgent(t.Context(), &adminv1.NameRequest{Name: a.ID, Banned: true}))
	wantCovered(w, later, true)
}

// The interceptor has admitted the agent, and its SVID is revoked before the handler signs.
func TestRevocationDuringARenewal(t *testing.T) {
	w := world.NewRevocationWorld(t)
	a, cert := w.Agent(t, "n7", "")
	var chain []*x509.Certificate
	for _, der := range cert.Certificate {
		c, err := x509.ParseCertificate(der)
		w.OK(nil, err)
		chain = append(chain, c)
	}
	id, _ := x509svid.IDFromCert(chain[0])
	ctx := rpc.WithCall(t.Context(), rpc.Call{Agent: &a, Caller: rpc.Caller{
		Kind: rpc.Agent, ID: id, Chain: &chain, Issued: chain[0].NotBefore, Expires: chain[0].NotAfter,
	}})
	_, public := servertest.NewKey(t)
	w.OK(w.Services.Admission.Renew(ctx, &nodev1.RenewRequest{PublicKey: public}))
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Agent: a.ID}))
	if _, err := w.Services.Admission.Renew(ctx, &nodev1.RenewRequest{PublicKey: public}); err == nil {
		t.Error("a thief gets an SVID that the revocation does not cover")
	}
}

func TestRevokeAPerson(t *testing.T) {
	w := world.NewRevocationWorld(t)
	alice := world.Claims{"email": "Alice@example.org"}
	session, bob := w.MustLogIn(alice), w.MustLogIn(world.Claims{"email": "bob@example.org", "sub": "2"})
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Person: "alice@Example.org"}))
	_, err := adminv1.NewAdminClient(w.DialAdmin(t, session)).Status(t.Context(), &adminv1.Empty{})
	servertest.WantCode(t, err, codes.Unauthenticated, "countersign login")
	w.WantRole(w.DialAdmin(t, bob), "operator")
	w.WantRole(w.DialAdmin(t, w.MustLogIn(alice)), "operator")
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Person: "alice@example.org", Block: durationpb.New(time.Hour)}))
	w.WantRefusal(alice, codes.PermissionDenied, "no new SVID")
	w.OK(nil, w.Unrevoke(w.Root, "alice@example.org"))
	w.WantRole(w.DialAdmin(t, session), "operator")
}

func TestRolesOfRevocations(t *testing.T) {
	w := world.NewRevocationWorld(t)
	w.AdminEntry(t, "/ns/shop/boss", identity.AdminReader)
	w.DownstreamEntry(t, "/below")
	a, _ := w.Agent(t, "n7", "")
	roles := []identity.AdminRole{"reader", "on-call", "operator@shop", "operator", "security"}
	conns := map[identity.AdminRole]*grpc.ClientConn{}
	for _, role := range roles {
		conns[role] = w.AsScoped(role)
	}
	day, shop, payroll := durationpb.New(24*time.Hour), "/ns/shop/web", "/ns/payroll/web"
	const unscoped = "operator security"
	for _, c := range []struct {
		req            *world.Revoking
		create, delete string
	}{
		{&world.Revoking{Id: world.SecretsTD + shop}, "on-call operator@shop " + unscoped, "operator@shop " + unscoped},
		{&world.Revoking{Serial: w.MintSerial(shop)}, "on-call operator@shop " + unscoped, "operator@shop " + unscoped},
		{&world.Revoking{Id: world.SecretsTD + shop + "2", Block: day}, "operator@shop " + unscoped, "operator@shop " +
			unscoped},
		{&world.Revoking{Id: world.SecretsTD + payroll}, "on-call " + unscoped, unscoped},
		{&world.Revoking{Serial: w.MintSerial(payroll)}, "on-call " + unscoped, unscoped},
		{&world.Revoking{Agent: a.ID}, "on-call " + unscoped, unscoped},
		{&world.Revoking{Agent: a.ID, Block: day}, unscoped, unscoped},
		{&world.Revoking{Serial: w.MintSerial("/ns/shop/boss")}, "security", "security"},
		{&world.Revoking{Id: world.SecretsTD + "/ns/shop/boss"}, "security", "security"},
		{&world.Revoking{Id: world.SecretsTD + "/below"}, "security", "security"},
		{&world.Revoking{Person: "alice@example.org"}, "security", "security"},
		{&world.Revoking{Serial: "abcdef0123456789", Force: true}, "security", "security"},
	} {
		for _, role := range roles {
			check := func(what, allowed string, err error) {
				if (err == nil) != slices.Contains(strings.Fields(allowed), string(role)) {
					t.Errorf("%s %v as %s: %v", what, c.req, role, err)
				}
				if role == "operator@shop" && c.req.Serial != "" && strings.Contains(fmt.Sprint(err), "payroll") {
					t.Errorf("the refusal tells whose the certificate is: %v", err)
				}
			}
			check("creating", c.create, w.Revoke(conns[role], c.req))
			w.OK(nil, w.Revoke(w.Root, c.req))
			check("deleting", c.delete, w.Unrevoke(conns[role], c.req.Serial+c.req.Id+c.req.Agent+c.req.Person))
		}
	}

	for _, path := range []string{shop, payroll} {
		w.OK(nil, w.Revoke(w.Root, &world.Revoking{Id: world.SecretsTD + path}))
	}
	list, err := adminv1.NewRevocationsClient(conns["operator@shop"]).ListRevocations(t.Context(),
		&adminv1.ListRevocationsRequest{})
	if err != nil || len(list.Revocations) != 1 || list.Revocations[0].Name != world.SecretsTD+shop {
		t.Errorf("a scoped admin lists %v, %v", list, err)
	}
}

func TestReportOfARevocation(t *testing.T) {
	w := world.NewRevocationWorld(t)
	web := world.SecretsTD + "/ns/shop/web"
	w.ProcessEntry(71, "/ns/shop/web")
	w.ProcessEntry(72, "/ns/shop/other")
	w.Policy("shop/ /ns/shop/* read")
	w.Policy("payroll/ /ns/shop/* read")
	read := func(uid int, name string) {
		w.Put(name, 0)
		w.Want(uid, name, "", codes.OK)
	}
	_, cert := w.Agent(t, "n7", "")
	agent := w.Dial(t, cert)
	w.Broker = secretv1.NewBrokerClient(agent) // the world's own agent gives a second identity
	read(71, "shop/before")
	w.OK(w.SvidsThrough(agent, 71))
	minted := w.MintSerial("/ns/shop/web")
	read(71, "shop/key")
	read(71, "payroll/key")
	read(72, "shop/others")
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Id: web}))
	read(71, "shop/after")
	w.MintSerial("/ns/shop/web")

	for conn, secrets := range map[*grpc.ClientConn][]string{
		w.Root: {"payroll/key", "shop/before", "shop/key"}, w.AsScoped("reader@shop"): {"shop/before", "shop/key"},
	} {
		r, err := adminv1.NewRevocationsClient(conn).GetRevocation(t.Context(), &adminv1.RevocationRequest{Name: web})
		w.OK(nil, err)
		if got := r.Report; !slices.Equal(got.Secrets, secrets) || got.ServedWorkloads != 1 || len(got.Holders) != 1 ||
			!strings.Contains(got.Holders[0].Who, minted) ||
			strings.Contains(fmt.Sprint(r.Warnings), "outside your scopes") != (len(secrets) == 2) {
			t.Errorf("want the secrets %v, one workload and one minted SVID: %v", secrets, r)
		}
	}
}
