package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/servertest"
)

// newTwoIDWorld gives the process with uid 71 the IDs /web and /any.
func newTwoIDWorld(t *testing.T) (w *scopeWorld, agent *grpc.ClientConn) {
	w = newRevocationWorld(t)
	w.processEntry(71, "/ns/shop/web")
	w.processEntry(71, "/ns/shop/any")
	_, cert := w.agent(t, "n7", "")
	agent = w.dial(t, cert)
	w.broker = secretv1.NewBrokerClient(agent)
	return w, agent
}

func blocking(path string, d time.Duration) *revoking {
	return &revoking{Id: secretsTD + path, Block: durationpb.New(d)}
}

func (w *scopeWorld) revocationOf(name string) *adminv1.Revocation {
	w.t.Helper()
	r, err := adminv1.NewRevocationsClient(w.root).GetRevocation(w.t.Context(), &adminv1.RevocationRequest{Name: name})
	w.ok(r, err)
	return r
}

func TestBlockKeepsDenials(t *testing.T) {
	w, _ := newTwoIDWorld(t)
	for _, p := range []string{
		"team/ /ns/shop/* read,list,write", "team/pay /ns/shop/web read,list,write deny", "own/ /ns/shop/web read",
		"database/ /ns/shop/* read", "database/pay /ns/shop/web read deny",
		"transit/ /ns/shop/* encrypt", "transit/pay /ns/shop/web encrypt deny",
	} {
		w.policy(p)
	}
	for _, name := range []string{"team/plain", "team/pay", "own/key"} {
		w.put(name, 0)
	}
	w.want(71, "own/key", "", codes.OK)
	w.ok(nil, w.revoke(w.root, blocking("/ns/shop/web", time.Hour)))
	w.want(71, "team/plain", "", codes.OK)
	w.want(71, "team/pay", "", codes.PermissionDenied)
	w.want(71, "own/key", "", codes.PermissionDenied)
	list, err := w.broker.ListSecretNames(t.Context(),
		&secretv1.ListSecretNamesRequest{Evidence: uidEvidence(71), List: &secretv1.ListRequest{Prefix: "team/"}})
	if !slices.Equal(list.GetNames(), []string{"team/plain"}) {
		t.Errorf("list = %v, %v; want only team/plain", list, err)
	}

	sel := []identity.Selector{"agent:kind:join_token", "unix:uid:71"}
	ids, _, err := w.srv.issuance.Identities(sel, time.Now())
	w.ok(ids, err)
	for name, want := range map[string]bool{"plain": true, "pay": false} {
		if _, _, err := w.srv.secrets.ReadForSync(t.Context(), "r", sel, "team/"+name, ""); (err == nil) != want {
			t.Errorf("copying team/%s: %v; want allowed: %t", name, err, want)
		}
		for prefix, c := range map[string]secret.Capability{
			"team/": secret.Write, "database/": secret.Read, "transit/": secret.Encrypt,
		} {
			if _, err := w.srv.secrets.Authorize(secrets.Principal{IDs: ids}, prefix+name, c); (err == nil) != want {
				t.Errorf("%s %s: %v; want allowed: %t", c, prefix+name, err, want)
			}
		}
	}
}

func TestBlockedDefaultGetsNoFreerSubstitute(t *testing.T) {
	for _, c := range []struct {
		blocked, from, to string
		action            identity.Action
		served            bool
	}{
		{"web", "x", "web", identity.Deny, false}, {"web", "web", "x", identity.Deny, false},
		{"web", "x", "any", identity.Allow, false}, {"web", "x", "web", identity.Allow, true},
		{"web", "x", "*", identity.Deny, true}, {"any", "x", "any", identity.Deny, true},
	} {
		w, agent := newTwoIDWorld(t)
		const shop = secretsTD + "/ns/shop/"
		w.ok(w.state.CreateIntention(t.Context(), time.Now(), identity.Intention{
			ID: "r", From: identity.Pattern(shop + c.from), To: identity.Pattern(shop + c.to), Action: c.action,
		}))
		w.ok(nil, w.revoke(w.root, blocking("/ns/shop/"+c.blocked, time.Hour)))
		_, err := w.svidsThrough(agent, 71)
		if !c.served {
			w.wantDenied(err, "using it as the default could give more access")
		} else if err != nil {
			t.Errorf("%+v: the other ID is refused: %v", c, err)
		}
	}
}

func TestUndoingAnID(t *testing.T) {
	w := newRevocationWorld(t)
	team, operator, security := w.asScoped("operator@shop"), w.asScoped("operator"), w.asScoped("security")
	pods := []string{"k8s:cluster:" + cluster, "k8s:ns:shop"}
	w.policy("cards/ /ns/shop/cards read guarded")
	w.createEntry(t, &adminv1.Entry{
		SpiffeId: secretsTD + "/ns/shop/claims", Selectors: pods, JwtClaims: []string{"role=root"},
	})
	w.createEntry(t, &adminv1.Entry{
		SpiffeId: secretsTD + "/ns/shop/named", Selectors: pods, DnsNames: []string{"bank.example.org"},
	})
	for path, roles := range map[string][]*grpc.ClientConn{ // the last one may
		"/ns/shop/cards": {team, operator, security}, "/ns/shop/claims": {team, operator, security},
		"/ns/shop/named": {team, operator}, "/ns/shop/plain": {team},
	} {
		w.ok(nil, w.revoke(team, blocking(path, time.Hour)))
		w.ok(nil, w.revoke(team, blocking(path, 2*time.Hour)))
		for i, conn := range roles {
			want := codes.PermissionDenied
			if i == len(roles)-1 {
				want = codes.OK
			}
			got := []codes.Code{
				status.Code(w.revoke(conn, blocking(path, time.Minute))),
				status.Code(w.revoke(conn, blocking(path, 0))), status.Code(w.unrevoke(conn, secretsTD+path)),
			}
			if !slices.Equal(got, []codes.Code{want, want, want}) {
				t.Errorf("%s, role %d: shortening, unblocking and deleting give %v, want %v", path, i, got, want)
			}
		}
	}
	serial := w.mintSerial("/ns/shop/cards")
	w.ok(nil, w.revoke(team, &revoking{Serial: serial}))
	w.wantDenied(w.unrevoke(operator, "0x"+serial), "guarded")
	w.ok(nil, w.unrevoke(security, serial))
}

func TestUndoingAMachine(t *testing.T) {
	w := newRevocationWorld(t)
	operator, security := w.asScoped("operator"), w.asScoped("security") // their entries are for pods
	guarded, _ := w.agent(t, "n7", "")
	plain, _ := w.agent(t, "n8", "")
	node, _ := w.agent(t, "n9", "node-9")
	w.policy("cards/ /cards read guarded")
	w.createEntry(t, &adminv1.Entry{
		SpiffeId: secretsTD + "/cards", Selectors: []string{"agent:id:" + guarded.ID, "unix:uid:71"},
	})
	for agent, may := range map[string]struct{ admit, revive bool }{
		guarded.ID: {false, false}, plain.ID: {true, true}, node.ID: {true, false},
	} {
		try := func(allowed bool, undo func(*grpc.ClientConn) error) {
			t.Helper()
			err := undo(operator)
			if !allowed {
				w.wantDenied(err, "security")
				err = undo(security)
			}
			w.ok(nil, err)
		}
		w.ok(nil, w.revoke(operator, &revoking{Agent: agent, Block: durationpb.New(time.Hour)}))
		try(may.admit, func(c *grpc.ClientConn) error {
			return w.revoke(c, &revoking{Agent: agent, Block: durationpb.New(0)})
		})
		try(may.revive, func(c *grpc.ClientConn) error { return w.unrevoke(c, agent) })
		w.ok(w.admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: agent}))
		try(may.admit, func(c *grpc.ClientConn) error {
			return servertest.ErrOf(adminv1.NewAdminClient(c).EvictAgent(t.Context(),
				&adminv1.NameRequest{Name: agent, Banned: true}))
		})
		try(false, func(c *grpc.ClientConn) error { return w.unrevoke(c, agent) }) // the agent's record is gone
	}
}

func TestPersonIsProviderAndSubject(t *testing.T) {
	w := newRevocationWorld(t)
	block := func(name string, d time.Duration) error {
		return w.revoke(w.root, &revoking{Person: name, Block: durationpb.New(d)})
	}
	wantEnded := func(conn *grpc.ClientConn) {
		t.Helper()
		_, err := adminv1.NewAdminClient(conn).Status(t.Context(), &adminv1.Empty{})
		servertest.WantCode(t, err, codes.Unauthenticated, "was revoked")
	}
	ann := w.dialAdmin(t, w.mustLogIn(claims{"sub": "1", "email": "ann@example.org", "preferred_username": "u17"}))
	married := claims{"sub": "1", "email": "lee@example.org"}
	lee := w.dialAdmin(t, w.mustLogIn(married))
	bob := w.dialAdmin(t, w.mustLogIn(claims{"sub": "2", "email": "bob@example.org"}))
	for _, name := range []string{"U17", "Ann <ANN@example.org>"} {
		if got := w.loginsOf(name); got != 2 {
			t.Errorf("a search for %q finds %d logins, want the two of that person", name, got)
		}
	}

	w.ok(nil, block(" U17 ", time.Hour))
	wantEnded(ann)
	wantEnded(lee)
	w.wantRole(bob, "operator")
	w.wantRefusal(claims{"sub": "1", "email": "new@example.org"}, codes.PermissionDenied, "no new SVID")
	record := w.revocationOf("lee@example.org")

	// A past name unblocks nobody.
	servertest.WantCode(t, w.unrevoke(w.root, "ann@example.org"), codes.NotFound, record.Name)
	w.ok(nil, block("ann@example.org", 0))
	w.mustLogIn(claims{"sub": "2", "email": "bob@example.org", "preferred_username": "u17"})
	servertest.WantCode(t, block("u17", 0), codes.FailedPrecondition, "would also restore access")
	servertest.WantCode(t, w.unrevoke(w.root, "u17"), codes.FailedPrecondition, "would also restore access")
	w.wantRefusal(married, codes.PermissionDenied, "no new SVID")

	w.ok(nil, block(record.Name, 0))
	w.wantRole(w.dialAdmin(t, w.mustLogIn(married)), "operator")
	wantEnded(lee)
	w.ok(nil, w.revoke(w.root, &revoking{Person: "u17"}))
	wantEnded(bob)
	if got := w.revocationOf("u17").Report.People; len(got) != 2 {
		t.Errorf("the report names %q, want both who have had the name", got)
	}
}

// loginsOf counts the records that both the command and the console find.
func (w *scopeWorld) loginsOf(name string) (n int) {
	actions := []string{string(audit.IssuePerson)}
	stream, err := adminv1.NewAuditClient(w.root).QueryCluster(w.t.Context(),
		&adminv1.AuditQuery{Who: name, Actions: actions})
	for err == nil {
		var part *adminv1.ClusterRecords
		part, err = stream.Recv()
		n += len(part.GetLines())
	}
	if !errors.Is(err, io.EOF) {
		w.t.Fatal(err)
	}
	page, err := adminv1.NewInsightClient(w.root).ListEvents(w.t.Context(),
		&adminv1.ListEventsRequest{Who: name, Actions: actions})
	if len(page.GetEvents()) != n {
		w.t.Errorf("the console finds %v, %v; want %d records", page, err, n)
	}
	return n
}

func TestPersonIsBlockedByAddressBeforeTheFirstLogin(t *testing.T) {
	w := newRevocationWorld(t)
	w.ok(nil, w.addCompany(func(p *adminv1.Provider) { p.Login.NameClaim = "preferred_username" }))
	w.ok(nil, w.revoke(w.root, &revoking{Person: "ann@example.org", Block: durationpb.New(time.Hour)}))
	w.wantRefusal(claims{"email": "Ann@example.org", "preferred_username": "u17"}, codes.PermissionDenied,
		"no new SVID")
	w.mustLogIn(claims{"sub": "2", "email": "bob@example.org", "preferred_username": "u18"})
}

func TestReportListsHeldSecrets(t *testing.T) {
	w, agent := newTwoIDWorld(t)
	w.processEntry(72, "/ns/shop/any")
	w.policy("own/ /ns/shop/web read,write")
	w.policy("team/ /ns/shop/any read")
	for name, uid := range map[string]int{"own/file": 71, "team/file": 71, "team/neighbours": 72} {
		w.put(name, 0)
		w.want(uid, name, "", codes.OK)
	}
	w.ok(w.broker.WriteSecret(t.Context(), &secretv1.WriteSecretRequest{
		Evidence: uidEvidence(71), Put: &secretv1.PutRequest{Name: "own/written", Value: []byte("v")},
	}))
	w.put("team/copied", 0)
	_, _, err := w.srv.secrets.ReadForSync(t.Context(), "r",
		[]identity.Selector{"agent:kind:join_token", "unix:uid:72"}, "team/copied", "")
	w.ok(nil, err)
	svids, err := w.svidsThrough(agent, 71) // after all of the reads
	w.ok(svids, err)

	want := []string{"own/file", "own/written", "team/copied", "team/file"}
	for _, req := range []*revoking{{Serial: svids[2].Serial.String()}, {Id: secretsTD + "/ns/shop/web"}} {
		w.ok(nil, w.revoke(w.root, req))
		r := w.revocationOf(req.Serial + req.Id)
		if !slices.Equal(r.Report.Secrets, want) || len(r.Warnings) > 0 {
			t.Errorf("revoking %v: %v; want the secrets %v, and no warning", req, r, want)
		}
		if other := w.revocationOf(svids[3].Serial.String()); other.SpiffeId != secretsTD+"/ns/shop/any" {
			t.Errorf("revoking %v: got %v, want the certificate of the other ID revoked too", req, other)
		}
	}
	w.ok(nil, w.revoke(w.root, &revoking{Serial: "abcdef", Force: true}))
	if r := w.revocationOf("abcdef"); !r.Report.SecretsIncomplete {
		t.Errorf("the list for an unknown holder is called complete: %v", r)
	}
}

func TestUndoingMintedNames(t *testing.T) {
	w := newRevocationWorld(t)
	team, operator := w.asScoped("operator@shop"), w.asScoped("operator")
	const id = secretsTD + "/ns/shop/web"
	_, public := servertest.NewKey(t)
	named, err := adminv1.NewMintClient(w.root).MintX509(t.Context(),
		&adminv1.MintX509Request{SpiffeId: id, PublicKey: public, DnsNames: []string{"bank.example.org"}})
	w.ok(named, err)
	plain := w.mintSerial("/ns/shop/web")
	w.ok(nil, w.revoke(team, &revoking{Serial: plain}))
	w.ok(nil, w.unrevoke(team, plain))
	for _, req := range []*revoking{{Serial: named.Serial}, {Id: id}} {
		w.ok(nil, w.revoke(team, req))
		w.wantDenied(w.unrevoke(team, req.Serial+req.Id), "names or IP addresses outside")
		w.ok(nil, w.unrevoke(operator, req.Serial+req.Id))
	}
}

func blockingPerson(name string, d time.Duration) *revoking {
	return &revoking{Person: name, Block: durationpb.New(d)}
}

func TestPersonWithoutLoginOnRecord(t *testing.T) {
	w := newRevocationWorld(t)
	for _, claim := range []string{"sub", "preferred_username", "upn", "name"} {
		name := "my-" + claim
		w.ok(nil, w.revoke(w.root, blockingPerson(name, time.Hour)))
		if got := fmt.Sprint(w.revocationOf(name).Warnings); !strings.Contains(got, "evade it with a new username") {
			t.Errorf("the block of %s warns %s, want its limit", name, got)
		}
		w.wantRefusal(claims{claim: name}, codes.PermissionDenied, "no new SVID")
	}
	w.mustLogIn(claims{"sub": "2", "email": "bob@example.org"})
}

func TestRefusedLoginGivesTheSubject(t *testing.T) {
	w := newRevocationWorld(t)
	w.ok(nil, w.revoke(w.root, blockingPerson("ann@example.org", time.Hour)))
	w.wantRefusal(claims{"sub": "1", "email": "ann@example.org"}, codes.PermissionDenied, "no new SVID")
	w.mustLogIn(claims{"sub": "2", "email": "bob@example.org"}) // its record follows the refusal's to the disk
	w.ok(nil, w.revoke(w.root, blockingPerson("ann@example.org", time.Hour)))
	w.wantRefusal(claims{"sub": "1", "email": "lee@example.org"}, codes.PermissionDenied, "no new SVID")
}

func TestNameWithTheSameKeyUnblocksNobody(t *testing.T) {
	w := newRevocationWorld(t)
	li := claims{"sub": "1", "name": "李明"}
	w.mustLogIn(li)
	w.ok(nil, w.revoke(w.root, blockingPerson("李明", time.Hour)))
	servertest.WantCode(t, w.unrevoke(w.root, "王芳"), codes.FailedPrecondition, "a different person")
	servertest.WantCode(t, w.revoke(w.root, blockingPerson("王芳", 0)), codes.FailedPrecondition, "a different person")
	w.mustLogIn(claims{"sub": "2", "name": "王芳"})
	w.ok(nil, w.unrevoke(w.root, "李明"))
	w.mustLogIn(li)
}

func TestReportListsSecretsOfPeopleAndMachines(t *testing.T) {
	w := newRevocationWorld(t)
	want := func(name, known string) {
		t.Helper()
		if got := w.revocationOf(name).Report.Secrets; !slices.Equal(got, []string{known}) {
			t.Errorf("the report of %s lists %q, want %s", name, got, known)
		}
	}
	ann := adminv1.NewSecretsClient(w.dialAdmin(t, w.mustLogIn(claims{"email": "ann@example.org"})))
	w.ok(ann.PutSecret(t.Context(), &secretv1.PutRequest{Name: "stored", Value: []byte("v")}))
	w.ok(nil, w.revoke(w.root, &revoking{Person: "ann@example.org"}))
	want("ann@example.org", "stored")

	w.processEntry(71, "/web")
	w.policy("on/ /web read")
	pods := []string{"k8s:cluster:" + cluster, "k8s:ns:shop"}
	w.createEntry(t, &adminv1.Entry{SpiffeId: secretsTD + "/web", Selectors: pods})
	w.put("on/copied", 0)
	copier := adminv1.NewSecretSyncsClient(w.dialAdmin(t, w.mustLogIn(claims{"sub": "2", "email": "bob@example.org"})))
	w.ok(copier.ReadForSync(t.Context(),
		&adminv1.ReadForSyncRequest{Resource: "SecretSync a/shop/b", Selectors: pods, Name: "on/copied"}))
	w.ok(nil, w.revoke(w.root, &revoking{Person: "bob@example.org"}))
	want("bob@example.org", "on/copied")

	for _, host := range []string{"n7", "n8"} {
		agent, cert := w.agent(t, host, "")
		w.broker = secretv1.NewBrokerClient(w.dial(t, cert))
		w.put("on/"+host, 0)
		w.want(71, "on/"+host, "", codes.OK)
		w.ok(nil, w.revoke(w.root, &revoking{Agent: agent.ID}))
		want(agent.ID, "on/"+host)
		w.ok(w.admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: agent.ID}))
		want(agent.ID, "on/"+host)
	}
}

func TestReportOfAWorkloadWithoutSVID(t *testing.T) {
	w, _ := newTwoIDWorld(t)
	w.policy("own/ /ns/shop/web read")
	w.policy("team/ /ns/shop/any read")
	want := []string{"own/file", "team/file"}
	for _, name := range want {
		w.put(name, 0)
		w.want(71, name, "", codes.OK)
	}
	w.ok(nil, w.revoke(w.root, &revoking{Id: secretsTD + "/ns/shop/web"}))
	if got := w.revocationOf(secretsTD + "/ns/shop/web").Report.Secrets; !slices.Equal(got, want) {
		t.Errorf("the report lists %q, want %q", got, want)
	}
}

// auditWithoutFiles answers queries as a log with audit.file.off does.
type auditWithoutFiles struct{ *servertest.Audit }

func (auditWithoutFiles) Query(ctx context.Context, q audit.Query, each func([]byte) error) error {
	return new(audit.Log).Query(ctx, q, each)
}

func TestTeamUndoesWithoutAuditFiles(t *testing.T) {
	w := newScopeWorld(t, func(c *Config) { c.Audit = auditWithoutFiles{&servertest.Audit{}} })
	team, req := w.asScoped("operator@shop"), blocking("/ns/shop/web", time.Hour)
	w.ok(nil, w.revoke(team, req))
	if said := fmt.Sprint(w.revocationOf(req.Id)); !strings.Contains(said, "audit.file.off") {
		t.Fatalf("the report is %s, want that of a member without audit files", said)
	}
	w.ok(nil, w.unrevoke(team, req.Id))
}

func TestUnverifiableNameUnblocksNobody(t *testing.T) {
	w := newRevocationWorld(t)
	const ivan, oleg = "иван@example.org", "олег@example.org"
	for range 2 {
		w.ok(nil, w.revoke(w.root, blockingPerson(ivan, time.Hour)))
	}
	const own = secretsTD + "/countersign/person/_____at_example.org"
	servertest.WantCode(t, w.unrevoke(w.root, oleg), codes.FailedPrecondition, own)
	servertest.WantCode(t, w.revoke(w.root, blockingPerson(oleg, 0)), codes.FailedPrecondition, own)
	w.ok(nil, w.revoke(w.root, blockingPerson(own, 0)))
	w.ok(nil, w.unrevoke(w.root, own))
}

func TestWarningsSayWhetherAPersonIsBlocked(t *testing.T) {
	w := newRevocationWorld(t)
	w.mustLogIn(claims{"sub": "1", "name": "李明"})
	for _, step := range []struct {
		req     *revoking
		warning string
		want    bool
	}{
		{blockingPerson("José Ruiz", time.Hour), "blocks nobody", true},
		{blockingPerson("josé@example.org", time.Hour), "blocks nobody", false},
		{blockingPerson("李明", time.Hour), "blocks nobody", false},
		{blockingPerson("Joe Ruiz", time.Hour), "blocks nobody", false},
		{&revoking{Person: "Joe Ruiz"}, "can log in again", false},
		{blockingPerson("Joe Ruiz", 0), "can log in again", true},
		{&revoking{Person: "Joe Ruiz"}, "can log in again", true},
	} {
		r, err := adminv1.NewRevocationsClient(w.root).CreateRevocation(t.Context(), step.req)
		w.ok(r, err)
		if strings.Contains(fmt.Sprint(r.Warnings), step.warning) != step.want {
			t.Errorf("%v warns %q; want %q among them: %t", step.req, r.Warnings, step.warning, step.want)
		}
	}
}
