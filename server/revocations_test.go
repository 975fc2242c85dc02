package server

import (
	"context"
	"crypto/x509"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/rpc"
	"countersign.io/countersign/server/servertest"
)

type revoking = adminv1.CreateRevocationRequest

// newRevocationWorld has an audit log that can be searched.
func newRevocationWorld(t *testing.T, edits ...func(*Config)) *scopeWorld {
	l, err := audit.New(audit.Config{Member: "m1", Dir: filepath.Join(privateDir(t), "audit"), Reserve: 1 << 16})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- l.Run(ctx) }()
	t.Cleanup(func() { cancel(); <-done })
	return newScopeWorld(t, append(edits, func(c *Config) { c.Audit = l })...)
}

func (w *scopeWorld) revoke(conn *grpc.ClientConn, req *revoking) error {
	return servertest.ErrOf(adminv1.NewRevocationsClient(conn).CreateRevocation(w.t.Context(), req))
}

func (w *scopeWorld) unrevoke(conn *grpc.ClientConn, name string) error {
	return servertest.ErrOf(adminv1.NewRevocationsClient(conn).DeleteRevocation(w.t.Context(),
		&adminv1.RevocationRequest{Name: name}))
}

func (w *scopeWorld) mintSerial(path string) string {
	_, public := servertest.NewKey(w.t)
	res, err := adminv1.NewMintClient(w.root).MintX509(w.t.Context(),
		&adminv1.MintX509Request{SpiffeId: secretsTD + path, PublicKey: public})
	w.ok(res, err)
	return res.Serial
}

// svidsThrough gets an X.509-SVID and a JWT-SVID for each identity of a process.
func (w *scopeWorld) svidsThrough(agent *grpc.ClientConn, uid int) (svids []revocation.SVID, _ error) {
	evidence := &workloadv1.Evidence{Selectors: []string{fmt.Sprint("unix:uid:", uid)}}
	tokens, err := workloadv1.NewWorkloadClient(agent).IssueJWT(w.t.Context(),
		&workloadv1.IssueJWTRequest{Evidence: evidence, Audience: []string{"a"}})
	if err != nil {
		return nil, err
	}
	for _, s := range tokens.Svids {
		parsed, err := jwtsvid.ParseInsecure(s.Token, []string{"a"})
		w.ok(nil, err)
		svids = append(svids, revocation.OfClaims(parsed.ID, parsed.Claims))
	}
	for _, s := range w.issueOne(w.t, agent, evidence).Svids {
		leaf, err := x509.ParseCertificate(s.Leaf)
		w.ok(nil, err)
		id, err := x509svid.IDFromCert(leaf)
		w.ok(nil, err)
		svids = append(svids, revocation.OfCertificate(id, leaf))
	}
	return svids, nil
}

// wantCovered applies the rule as a proxy does.
func (w *scopeWorld) wantCovered(svids []revocation.SVID, want bool) {
	w.t.Helper()
	if len(svids) < 2 {
		w.t.Fatalf("%d SVIDs", len(svids))
	}
	for _, s := range svids {
		if got := w.state.Revocations().Covers(&s, time.Now()) != nil; got != want {
			w.t.Errorf("%+v is covered: %v", s, got)
		}
	}
}

func (w *scopeWorld) processEntry(uid int, path string) {
	w.createEntry(w.t, &adminv1.Entry{
		Selectors: []string{"agent:kind:join_token", fmt.Sprint("unix:uid:", uid)}, SpiffeId: secretsTD + path,
	})
}

func TestRevokeAnID(t *testing.T) {
	w := newRevocationWorld(t)
	_, cert := w.agent(t, "n7", "")
	agent, web := w.dial(t, cert), secretsTD+"/web"
	get := func(uid int) []revocation.SVID {
		t.Helper()
		svids, err := w.svidsThrough(agent, uid)
		w.ok(nil, err)
		return svids
	}
	w.processEntry(71, "/web")
	w.processEntry(72, "/web")
	w.processEntry(72, "/other")
	first := get(71)
	w.ok(nil, w.revoke(w.root, &revoking{Id: web}))
	second := get(71)
	w.wantCovered(first, true)
	w.wantCovered(second, false)

	w.ok(nil, w.revoke(w.root, &revoking{Id: web, Block: durationpb.New(time.Hour)}))
	w.ok(nil, w.revoke(w.root, &revoking{Id: web})) // it must not end the block
	w.wantCovered(second, true)
	_, err := w.svidsThrough(agent, 71)
	w.wantDenied(err, "no new SVID until")
	if others := get(72); len(others) != 2 || others[0].ID.Path() != "/other" {
		t.Errorf("a workload with a second identity gets %+v", others)
	}
	_, public := servertest.NewKey(t)
	mint := adminv1.NewMintClient(w.root)
	w.wantDenied(servertest.ErrOf(mint.MintX509(t.Context(),
		&adminv1.MintX509Request{SpiffeId: web, PublicKey: public})), "no new SVID")
	w.wantDenied(servertest.ErrOf(mint.MintJWT(t.Context(),
		&adminv1.MintJWTRequest{SpiffeId: web, Audience: []string{"a"}})), "no new SVID")

	lift := &revoking{Id: web, Block: durationpb.New(0)}
	w.wantDenied(w.revoke(w.asScoped("on-call"), lift), "operator")
	w.ok(nil, w.revoke(w.asScoped("operator"), lift))
	w.wantCovered(get(71), false)
	w.wantCovered(append(first, second...), true)

	w.ok(nil, w.revoke(w.root, &revoking{Id: web, Block: durationpb.New(time.Hour)}))
	w.ok(nil, w.unrevoke(w.root, web))
	w.wantCovered(append(get(71), first...), false)
}

func TestRevokeAnAgent(t *testing.T) {
	w := newRevocationWorld(t)
	w.processEntry(71, "/web")
	connect := func(name, node string) (identity.Agent, *grpc.ClientConn, []revocation.SVID) {
		a, cert := w.agent(t, name, node)
		conn := w.dial(t, cert)
		svids, err := w.svidsThrough(conn, 71)
		w.ok(nil, err)
		return a, conn, svids
	}
	a, stolen, earlier := connect("n7", "node-7")
	_, _, neighbours := connect("n8", "node-8")
	w.ok(nil, w.revoke(w.root, &revoking{Agent: a.ID}))
	_, public := servertest.NewKey(t)
	_, err := nodev1.NewNodeClient(stolen).Renew(t.Context(), &nodev1.RenewRequest{PublicKey: public})
	servertest.WantCode(t, err, codes.Unauthenticated, "was revoked", "must attest again")
	_, _, later := connect("n7", "node-7")
	w.wantCovered(earlier, true)
	w.wantCovered(append(later, neighbours...), false)

	_, _, sameNode := connect("n9", "node-7")
	w.ok(w.admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: a.ID}))
	w.wantCovered(append(later, sameNode...), true)
	w.wantCovered(neighbours, false)
	servertest.WantCode(t, w.unrevoke(w.root, a.ID), codes.FailedPrecondition, "evict --banned")
	w.ok(w.admin(t).EvictAgent(t.Context(), &adminv1.NameRequest{Name: a.ID, Banned: true}))
	w.wantCovered(later, true)
}

// The interceptor has admitted the agent, and its SVID is revoked before the handler signs.
func TestRevocationDuringARenewal(t *testing.T) {
	w := newRevocationWorld(t)
	a, cert := w.agent(t, "n7", "")
	var chain []*x509.Certificate
	for _, der := range cert.Certificate {
		c, err := x509.ParseCertificate(der)
		w.ok(nil, err)
		chain = append(chain, c)
	}
	id, _ := x509svid.IDFromCert(chain[0])
	ctx := rpc.WithCall(t.Context(), rpc.Call{Agent: &a, Caller: rpc.Caller{
		Kind: rpc.Agent, ID: id, Chain: &chain, Issued: chain[0].NotBefore, Expires: chain[0].NotAfter,
	}})
	_, public := servertest.NewKey(t)
	w.ok(w.srv.admission.Renew(ctx, &nodev1.RenewRequest{PublicKey: public}))
	w.ok(nil, w.revoke(w.root, &revoking{Agent: a.ID}))
	if _, err := w.srv.admission.Renew(ctx, &nodev1.RenewRequest{PublicKey: public}); err == nil {
		t.Error("a thief gets an SVID that the revocation does not cover")
	}
}

func TestRevokeAPerson(t *testing.T) {
	w := newRevocationWorld(t)
	alice := claims{"email": "Alice@example.org"}
	session, bob := w.mustLogIn(alice), w.mustLogIn(claims{"email": "bob@example.org", "sub": "2"})
	w.ok(nil, w.revoke(w.root, &revoking{Person: "alice@Example.org"}))
	_, err := adminv1.NewAdminClient(w.dialAdmin(t, session)).Status(t.Context(), &adminv1.Empty{})
	servertest.WantCode(t, err, codes.Unauthenticated, "countersign login")
	w.wantRole(w.dialAdmin(t, bob), "operator")
	w.wantRole(w.dialAdmin(t, w.mustLogIn(alice)), "operator")
	w.ok(nil, w.revoke(w.root, &revoking{Person: "alice@example.org", Block: durationpb.New(time.Hour)}))
	w.wantRefusal(alice, codes.PermissionDenied, "no new SVID")
	w.ok(nil, w.unrevoke(w.root, "alice@example.org"))
	w.wantRole(w.dialAdmin(t, session), "operator")
}

func TestRolesOfRevocations(t *testing.T) {
	w := newRevocationWorld(t)
	w.adminEntry(t, "/ns/shop/boss", identity.AdminReader)
	w.downstreamEntry(t, "/below")
	a, _ := w.agent(t, "n7", "")
	roles := []identity.AdminRole{"reader", "on-call", "operator@shop", "operator", "security"}
	conns := map[identity.AdminRole]*grpc.ClientConn{}
	for _, role := range roles {
		conns[role] = w.asScoped(role)
	}
	day, shop, payroll := durationpb.New(24*time.Hour), "/ns/shop/web", "/ns/payroll/web"
	const unscoped = "operator security"
	for _, c := range []struct {
		req            *revoking
		create, delete string
	}{
		{&revoking{Id: secretsTD + shop}, "on-call operator@shop " + unscoped, "operator@shop " + unscoped},
		{&revoking{Serial: w.mintSerial(shop)}, "on-call operator@shop " + unscoped, "operator@shop " + unscoped},
		{&revoking{Id: secretsTD + shop + "2", Block: day}, "operator@shop " + unscoped, "operator@shop " + unscoped},
		{&revoking{Id: secretsTD + payroll}, "on-call " + unscoped, unscoped},
		{&revoking{Serial: w.mintSerial(payroll)}, "on-call " + unscoped, unscoped},
		{&revoking{Agent: a.ID}, "on-call " + unscoped, unscoped},
		{&revoking{Agent: a.ID, Block: day}, unscoped, unscoped},
		{&revoking{Serial: w.mintSerial("/ns/shop/boss")}, "security", "security"},
		{&revoking{Id: secretsTD + "/ns/shop/boss"}, "security", "security"},
		{&revoking{Id: secretsTD + "/below"}, "security", "security"},
		{&revoking{Person: "alice@example.org"}, "security", "security"},
		{&revoking{Serial: "abcdef0123456789", Force: true}, "security", "security"},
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
			check("creating", c.create, w.revoke(conns[role], c.req))
			w.ok(nil, w.revoke(w.root, c.req))
			check("deleting", c.delete, w.unrevoke(conns[role], c.req.Serial+c.req.Id+c.req.Agent+c.req.Person))
		}
	}

	for _, path := range []string{shop, payroll} {
		w.ok(nil, w.revoke(w.root, &revoking{Id: secretsTD + path}))
	}
	list, err := adminv1.NewRevocationsClient(conns["operator@shop"]).ListRevocations(t.Context(),
		&adminv1.ListRevocationsRequest{})
	if err != nil || len(list.Revocations) != 1 || list.Revocations[0].Name != secretsTD+shop {
		t.Errorf("a scoped admin lists %v, %v", list, err)
	}
}

func TestReportOfARevocation(t *testing.T) {
	w := newRevocationWorld(t)
	web := secretsTD + "/ns/shop/web"
	w.processEntry(71, "/ns/shop/web")
	w.processEntry(72, "/ns/shop/other")
	w.policy("shop/ /ns/shop/* read")
	w.policy("payroll/ /ns/shop/* read")
	read := func(uid int, name string) {
		w.put(name, 0)
		w.want(uid, name, "", codes.OK)
	}
	_, cert := w.agent(t, "n7", "")
	agent := w.dial(t, cert)
	w.broker = secretv1.NewBrokerClient(agent) // the world's own agent gives a second identity
	read(71, "shop/before")
	w.ok(w.svidsThrough(agent, 71))
	minted := w.mintSerial("/ns/shop/web")
	read(71, "shop/key")
	read(71, "payroll/key")
	read(72, "shop/others")
	w.ok(nil, w.revoke(w.root, &revoking{Id: web}))
	read(71, "shop/after")
	w.mintSerial("/ns/shop/web")

	for conn, secrets := range map[*grpc.ClientConn][]string{
		w.root: {"payroll/key", "shop/before", "shop/key"}, w.asScoped("reader@shop"): {"shop/before", "shop/key"},
	} {
		r, err := adminv1.NewRevocationsClient(conn).GetRevocation(t.Context(), &adminv1.RevocationRequest{Name: web})
		w.ok(nil, err)
		if got := r.Report; !slices.Equal(got.Secrets, secrets) || got.ServedWorkloads != 1 || len(got.Holders) != 1 ||
			!strings.Contains(got.Holders[0].Who, minted) ||
			strings.Contains(fmt.Sprint(r.Warnings), "outside your scopes") != (len(secrets) == 2) {
			t.Errorf("want the secrets %v, one workload and one minted SVID: %v", secrets, r)
		}
	}
}
