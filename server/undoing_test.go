package server_test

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
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// newTwoIDWorld gives the process with uid 71 the IDs /web and /any.
func newTwoIDWorld(t *testing.T) (w *world.ScopeWorld, agent *grpc.ClientConn) {
	w = world.NewRevocationWorld(t)
	w.ProcessEntry(71, "/ns/shop/web")
	w.ProcessEntry(71, "/ns/shop/any")
	_, cert := w.Agent(t, "n7", "")
	agent = w.Dial(t, cert)
	w.Broker = secretv1.NewBrokerClient(agent)
	return w, agent
}

func revocationOf(w *world.ScopeWorld, name string) *adminv1.Revocation {
	w.T.Helper()
	r, err := adminv1.NewRevocationsClient(w.Root).GetRevocation(w.T.Context(), &adminv1.RevocationRequest{Name: name})
	w.OK(r, err)
	return r
}

func TestBlockKeepsDenials(t *testing.T) {
	w, _ := newTwoIDWorld(t)
	for _, p := range []string{
		"team/ /ns/shop/* read,list,write", "team/pay /ns/shop/web read,list,write deny", "own/ /ns/shop/web read",
		"database/ /ns/shop/* read", "database/pay /ns/shop/web read deny",
		"transit/ /ns/shop/* encrypt", "transit/pay /ns/shop/web encrypt deny",
	} {
		w.Policy(p)
	}
	for _, name := range []string{"team/plain", "team/pay", "own/key"} {
		w.Put(name, 0)
	}
	w.Want(71, "own/key", "", codes.OK)
	w.OK(nil, w.Revoke(w.Root, world.Blocking("/ns/shop/web", time.Hour)))
	w.Want(71, "team/plain", "", codes.OK)
	w.Want(71, "team/pay", "", codes.PermissionDenied)
	w.Want(71, "own/key", "", codes.PermissionDenied)
	list, err := w.Broker.ListSecretNames(t.Context(),
		&secretv1.ListSecretNamesRequest{Evidence: world.UIDEvidence(71), List: &secretv1.ListRequest{Prefix: "team/"}})
	if !slices.Equal(list.GetNames(), []string{"team/plain"}) {
		t.Errorf("list = %v, %v; want only team/plain", list, err)
	}

	sel := []identity.Selector{"agent:kind:join_token", "unix:uid:71"}
	ids, _, err := w.Services.Issuance.Identities(sel, time.Now())
	w.OK(ids, err)
	for name, want := range map[string]bool{"plain": true, "pay": false} {
		if _, _, err := w.Server.Secrets().ReadForSync(t.Context(), "r", sel, "team/"+name, ""); (err == nil) != want {
			t.Errorf("copying team/%s: %v; want allowed: %t", name, err, want)
		}
		for prefix, c := range map[string]secret.Capability{
			"team/": secret.Write, "database/": secret.Read, "transit/": secret.Encrypt,
		} {
			if _, err := w.Server.Secrets().Authorize(secrets.Principal{IDs: ids}, prefix+name,
				c); (err == nil) != want {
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
		const shop = world.SecretsTD + "/ns/shop/"
		w.OK(w.State.CreateIntention(t.Context(), time.Now(), identity.Intention{
			ID: "r", From: identity.Pattern(shop + c.from), To: identity.Pattern(shop + c.to), Action: c.action,
		}))
		w.OK(nil, w.Revoke(w.Root, world.Blocking("/ns/shop/"+c.blocked, time.Hour)))
		_, err := w.SvidsThrough(agent, 71)
		if !c.served {
			w.WantDenied(err, "using it as the default could give more access")
		} else if err != nil {
			t.Errorf("%+v: the other ID is refused: %v", c, err)
		}
	}
}

func TestUndoingAnID(t *testing.T) {
	w := world.NewRevocationWorld(t)
	team, operator, security := w.AsScoped("operator@shop"), w.AsScoped("operator"), w.AsScoped("security")
	pods := []string{"k8s:cluster:" + world.Cluster, "k8s:ns:shop"}
	w.Policy("cards/ /ns/shop/cards read guarded")
	w.CreateEntry(t, &adminv1.Entry{
		SpiffeId: world.SecretsTD + "/ns/shop/claims", Selectors: pods, JwtClaims: []string{"role=root"},
	})
	w.CreateEntry(t, &adminv1.Entry{
		SpiffeId: world.SecretsTD + "/ns/shop/named", Selectors: pods, DnsNames: []string{"bank.example.org"},
	})
	for path, roles := range map[string][]*grpc.ClientConn{ // the last one may
		"/ns/shop/cards": {team, operator, security}, "/ns/shop/claims": {team, operator, security},
		"/ns/shop/named": {team, operator}, "/ns/shop/plain": {team},
	} {
		w.OK(nil, w.Revoke(team, world.Blocking(path, time.Hour)))
		w.OK(nil, w.Revoke(team, world.Blocking(path, 2*time.Hour)))
		for i, conn := range roles {
			want := codes.PermissionDenied
			if i == len(roles)-1 {
				want = codes.OK
			}
			got := []codes.Code{
				status.Code(w.Revoke(conn, world.Blocking(path, time.Minute))),
				status.Code(w.Revoke(conn, world.Blocking(path, 0))),
				status.Code(w.Unrevoke(conn, world.SecretsTD+path)),
			}
			if !slices.Equal(got, []codes.Code{want, want, want}) {
				t.Errorf("%s, role %d: shortening, unblocking and deleting give %v, want %v", path, i, got, want)
			}
		}
	}
	serial := w.MintSerial("/ns/shop/cards")
	w.OK(nil, w.Revoke(team, &world.Revoking{Serial: serial}))
	w.WantDenied(w.Unrevoke(operator, "0x"+serial), "guarded")
	w.OK(nil, w.Unrevoke(security, serial))
}

func TestUndoingAMachine(t *testing.T) {
	w := world.NewRevocationWorld(t)
	operator, security := w.AsScoped("operator"), w.AsScoped("security") // their entries are for pods
	guarded, _ := w.Agent(t, "n7", "")
	plain, _ := w.Agent(t, "n8", "")
	node, _ := w.Agent(t, "n9", "node-9")
	w.Policy("cards/ /cards read guarded")
	w.CreateEntry(t, &adminv1.Entry{
		SpiffeId: world.SecretsTD + "/cards", Selectors: []string{"agent:id:" + guarded.ID, "unix:uid:71"},
	})
	for agent, may := range map[string]struct{ admit, revive bool }{
		guarded.ID: {false, false}, plain.ID: {true, true}, node.ID: {true, false},
	} {
		try := func(allowed bool, undo func(*grpc.ClientConn) error) {
			t.Helper()
			err := undo(operator)
			if !allowed {
				w.WantDenied(err, "security")
				err = undo(security)
			}
			w.OK(nil, err)
		}
		w.OK(nil, w.Revoke(operator, &world.Revoking{Agent: agent, Block: durationpb.New(time.Hour)}))
		try(may.admit, func(c *grpc.ClientConn) error {
			return w.Revoke(c, &world.Revoking{Agent: agent, Block: durationpb.New(0)})
		})
		try(may.revive, func(c *grpc.ClientConn) error { return w.Unrevoke(c, agent) })
		w.OK(w.Admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: agent}))
		try(may.admit, func(c *grpc.ClientConn) error {
			return servertest.ErrOf(adminv1.NewAdminClient(c).EvictAgent(t.Context(),
				&adminv1.NameRequest{Name: agent, Banned: true}))
		})
		try(false, func(c *grpc.ClientConn) error { return w.Unrevoke(c, agent) }) // the agent's record is gone
	}
}

func TestPersonIsProviderAndSubject(t *testing.T) {
	w := world.NewRevocationWorld(t)
	block := func(name string, d time.Duration) error {
		return w.Revoke(w.Root, &world.Revoking{Person: name, Block: durationpb.New(d)})
	}
	wantEnded := func(conn *grpc.ClientConn) {
		t.Helper()
		_, err := adminv1.NewAdminClient(conn).Status(t.Context(), &adminv1.Empty{})
		servertest.WantCode(t, err, codes.Unauthenticated, "was revoked")
	}
	ann := w.DialAdmin(t,
		w.MustLogIn(world.Claims{"sub": "1", "email": "ann@example.org", "preferred_username": "u17"}))
	married := world.Claims{"sub": "1", "email": "lee@example.org"}
	lee := w.DialAdmin(t, w.MustLogIn(married))
	bob := w.DialAdmin(t, w.MustLogIn(world.Claims{"sub": "2", "email": "bob@example.org"}))
	for _, name := range []string{"U17", "Ann <ANN@example.org>"} {
		if got := loginsOf(w, name); got != 2 {
			t.Errorf("a search for %q finds %d logins, want the two of that person", name, got)
		}
	}

	w.OK(nil, block(" U17 ", time.Hour))
	wantEnded(ann)
	wantEnded(lee)
	w.WantRole(bob, "operator")
	w.WantRefusal(world.Claims{"sub": "1", "email": "new@example.org"}, codes.PermissionDenied, "no new SVID")
	record := revocationOf(w, "lee@example.org")

	// A past name unblocks nobody.
	servertest.WantCode(t, w.Unrevoke(w.Root, "ann@example.org"), codes.NotFound, record.Name)
	w.OK(nil, block("ann@example.org", 0))
	w.MustLogIn(world.Claims{"sub": "2", "email": "bob@example.org", "preferred_username": "u17"})
	servertest.WantCode(t, block("u17", 0), codes.FailedPrecondition, "would also restore access")
	servertest.WantCode(t, w.Unrevoke(w.Root, "u17"), codes.FailedPrecondition, "would also restore access")
	w.WantRefusal(married, codes.PermissionDenied, "no new SVID")

	w.OK(nil, block(record.Name, 0))
	w.WantRole(w.DialAdmin(t, w.MustLogIn(married)), "operator")
	wantEnded(lee)
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Person: "u17"}))
	wantEnded(bob)
	if got := revocationOf(w, "u17").Report.People; len(got) != 2 {
		t.Errorf("the report names %q, want both who have had the name", got)
	}
}

// loginsOf counts the records that both the command and the console find.
func loginsOf(w *world.ScopeWorld, name string) (n int) {
	actions := []string{string(audit.IssuePerson)}
	stream, err := adminv1.NewAuditClient(w.Root).QueryCluster(w.T.Context(),
		&adminv1.AuditQuery{Who: name, Actions: actions})
	for err == nil {
		var part *adminv1.ClusterRecords
		part, err = stream.Recv()
		n += len(part.GetLines())
	}
	if !errors.Is(err, io.EOF) {
		w.T.Fatal(err)
	}
	page, err := adminv1.NewInsightClient(w.Root).ListEvents(w.T.Context(),
		&adminv1.ListEventsRequest{Who: name, Actions: actions})
	if len(page.GetEvents()) != n {
		w.T.Errorf("the console finds %v, %v; want %d records", page, err, n)
	}
	return n
}

func TestPersonIsBlockedByAddressBeforeTheFirstLogin(t *testing.T) {
	w := world.NewRevocationWorld(t)
	w.OK(nil, w.AddCompany(func(p *adminv1.Provider) { p.Login.NameClaim = "preferred_username" }))
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Person: "ann@example.org", Block: durationpb.New(time.Hour)}))
	w.WantRefusal(world.Claims{"email": "Ann@example.org", "preferred_username": "u17"}, codes.PermissionDenied,
		"no new SVID")
	w.MustLogIn(world.Claims{"sub": "2", "email": "bob@example.org", "preferred_username": "u18"})
}

func TestReportListsHeldSecrets(t *testing.T) {
	w, agent := newTwoIDWorld(t)
	w.ProcessEntry(72, "/ns/shop/any")
	w.Policy("own/ /ns/shop/web read,write")
	w.Policy("team/ /ns/shop/any read")
	for name, uid := range map[string]int{"own/file": 71, "team/file": 71, "team/neighbours": 72} {
		w.Put(name, 0)
		w.Want(uid, name, "", codes.OK)
	}
	w.OK(w.Broker.WriteSecret(t.Context(), &secretv1.WriteSecretRequest{
		Evidence: world.UIDEvidence(71), Put: &secretv1.PutRequest{Name: "own/written", Value: []byte("v")},
	}))
	w.Put("team/copied", 0)
	_, _, err := w.Server.Secrets().ReadForSync(t.Context(), "r",
		[]identity.Selector{"agent:kind:join_token", "unix:uid:72"}, "team/copied", "")
	w.OK(nil, err)
	svids, err := w.SvidsThrough(agent, 71) // after all of the reads
	w.OK(svids, err)

	want := []string{"own/file", "own/written", "team/copied", "team/file"}
	for _, req := range []*world.Revoking{{Serial: svids[2].Serial.String()}, {Id: world.SecretsTD + "/ns/shop/web"}} {
		w.OK(nil, w.Revoke(w.Root, req))
		r := revocationOf(w, req.Serial+req.Id)
		if !slices.Equal(r.Report.Secrets, want) || len(r.Warnings) > 0 {
			t.Errorf("revoking %v: %v; want the secrets %v, and no warning", req, r, want)
		}
		if other := revocationOf(w, svids[3].Serial.String()); other.SpiffeId != world.SecretsTD+"/ns/shop/any" {
			t.Errorf("revoking %v: got %v, want the certificate of the other ID revoked too", req, other)
		}
	}
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Serial: "abcdef", Force: true}))
	if r := revocationOf(w, "abcdef"); !r.Report.SecretsIncomplete {
		t.Errorf("the list for an unknown holder is called complete: %v", r)
	}
}

func TestUndoingMintedNames(t *testing.T) {
	w := world.NewRevocationWorld(t)
	team, operator := w.AsScoped("operator@shop"), w.AsScoped("operator")
	const id = world.SecretsTD + "/ns/shop/web"
	_, public := servertest.NewKey(t)
	named, err := adminv1.NewMintClient(w.Root).MintX509(t.Context(),
		&adminv1.MintX509Request{SpiffeId: id, PublicKey: public, DnsNames: []string{"bank.example.org"}})
	w.OK(named, err)
	plain := w.MintSerial("/ns/shop/web")
	w.OK(nil, w.Revoke(team, &world.Revoking{Serial: plain}))
	w.OK(nil, w.Unrevoke(team, plain))
	for _, req := range []*world.Revoking{{Serial: named.Serial}, {Id: id}} {
		w.OK(nil, w.Revoke(team, req))
		w.WantDenied(w.Unrevoke(team, req.Serial+req.Id), "names or IP addresses outside")
		w.OK(nil, w.Unrevoke(operator, req.Serial+req.Id))
	}
}

func blockingPerson(name string, d time.Duration) *world.Revoking {
	return &world.Revoking{Person: name, Block: durationpb.New(d)}
}

func TestPersonWithoutLoginOnRecord(t *testing.T) {
	w := world.NewRevocationWorld(t)
	for _, claim := range []string{"sub", "preferred_username", "upn", "name"} {
		name := "my-" + claim
		w.OK(nil, w.Revoke(w.Root, blockingPerson(name, time.Hour)))
		if got := fmt.Sprint(revocationOf(w, name).Warnings); !strings.Contains(got, "evade it with a new username") {
			t.Errorf("the block of %s warns %s, want its limit", name, got)
		}
		w.WantRefusal(world.Claims{claim: name}, codes.PermissionDenied, "no new SVID")
	}
	w.MustLogIn(world.Claims{"sub": "2", "email": "bob@example.org"})
}

func TestRefusedLoginGivesTheSubject(t *testing.T) {
	w := world.NewRevocationWorld(t)
	w.OK(nil, w.Revoke(w.Root, blockingPerson("ann@example.org", time.Hour)))
	w.WantRefusal(world.Claims{"sub": "1", "email": "ann@example.org"}, codes.PermissionDenied, "no new SVID")
	w.MustLogIn(world.Claims{"sub": "2", "email": "bob@example.org"}) // its record follows the refusal's to the disk
	w.OK(nil, w.Revoke(w.Root, blockingPerson("ann@example.org", time.Hour)))
	w.WantRefusal(world.Claims{"sub": "1", "email": "lee@example.org"}, codes.PermissionDenied, "no new SVID")
}

func TestNameWithTheSameKeyUnblocksNobody(t *testing.T) {
	w := world.NewRevocationWorld(t)
	li := world.Claims{"sub": "1", "name": "李明"}
	w.MustLogIn(li)
	w.OK(nil, w.Revoke(w.Root, blockingPerson("李明", time.Hour)))
	servertest.WantCode(t, w.Unrevoke(w.Root, "王芳"), codes.FailedPrecondition, "a different person")
	servertest.WantCode(t, w.Revoke(w.Root, blockingPerson("王芳", 0)), codes.FailedPrecondition, "a different person")
	w.MustLogIn(world.Claims{"sub": "2", "name": "王芳"})
	w.OK(nil, w.Unrevoke(w.Root, "李明"))
	w.MustLogIn(li)
}

func TestReportListsSecretsOfPeopleAndMachines(t *testing.T) {
	w := world.NewRevocationWorld(t)
	want := func(name, known string) {
		t.Helper()
		if got := revocationOf(w, name).Report.Secrets; !slices.Equal(got, []string{known}) {
			t.Errorf("the report of %s lists %q, want %s", name, got, known)
		}
	}
	ann := adminv1.NewSecretsClient(w.DialAdmin(t, w.MustLogIn(world.Claims{"email": "ann@example.org"})))
	w.OK(ann.PutSecret(t.Context(), &secretv1.PutRequest{Name: "stored", Value: []byte("v")}))
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Person: "ann@example.org"}))
	want("ann@example.org", "stored")

	w.ProcessEntry(71, "/web")
	w.Policy("on/ /web read")
	pods := []string{"k8s:cluster:" + world.Cluster, "k8s:ns:shop"}
	w.CreateEntry(t, &adminv1.Entry{SpiffeId: world.SecretsTD + "/web", Selectors: pods})
	w.Put("on/copied", 0)
	copier := adminv1.NewSecretSyncsClient(w.DialAdmin(t,
		w.MustLogIn(world.Claims{"sub": "2", "email": "bob@example.org"})))
	w.OK(copier.ReadForSync(t.Context(),
		&adminv1.ReadForSyncRequest{Resource: "SecretSync a/shop/b", Selectors: pods, Name: "on/copied"}))
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Person: "bob@example.org"}))
	want("bob@example.org", "on/copied")

	for _, host := range []string{"n7", "n8"} {
		agent, cert := w.Agent(t, host, "")
		w.Broker = secretv1.NewBrokerClient(w.Dial(t, cert))
		w.Put("on/"+host, 0)
		w.Want(71, "on/"+host, "", codes.OK)
		w.OK(nil, w.Revoke(w.Root, &world.Revoking{Agent: agent.ID}))
		want(agent.ID, "on/"+host)
		w.OK(w.Admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: agent.ID}))
		want(agent.ID, "on/"+host)
	}
}

func TestReportOfAWorkloadWithoutSVID(t *testing.T) {
	w, _ := newTwoIDWorld(t)
	w.Policy("own/ /ns/shop/web read")
	w.Policy("team/ /ns/shop/any read")
	want := []string{"own/file", "team/file"}
	for _, name := range want {
		w.Put(name, 0)
		w.Want(71, name, "", codes.OK)
	}
	w.OK(nil, w.Revoke(w.Root, &world.Revoking{Id: world.SecretsTD + "/ns/shop/web"}))
	if got := revocationOf(w, world.SecretsTD+"/ns/shop/web").Report.Secrets; !slices.Equal(got, want) {
		t.Errorf("the report lists %q, want %q", got, want)
	}
}

// auditWithoutFiles answers queries as a log with audit.file.off does.
type auditWithoutFiles struct{ *servertest.Audit }

func (auditWithoutFiles) Query(ctx context.Context, q audit.Query, each func([]byte) error) error {
	return new(audit.Log).Query(ctx, q, each)
}

func TestTeamUndoesWithoutAuditFiles(t *testing.T) {
	w := world.NewScopeWorld(t, func(c *server.Config) { c.Audit = auditWithoutFiles{&servertest.Audit{}} })
	team, req := w.AsScoped("operator@shop"), world.Blocking("/ns/shop/web", time.Hour)
	w.OK(nil, w.Revoke(team, req))
	if said := fmt.Sprint(revocationOf(w, req.Id)); !strings.Contains(said, "audit.file.off") {
		t.Fatalf("the report is %s, want that of a member without audit files", said)
	}
	w.OK(nil, w.Unrevoke(team, req.Id))
}

func TestUnverifiableNameUnblocksNobody(t *testing.T) {
	w := world.NewRevocationWorld(t)
	const ivan, oleg = "иван@example.org", "олег@example.org"
	for range 2 {
		w.OK(nil, w.Revoke(w.Root, blockingPerson(ivan, time.Hour)))
	}
	const own = world.SecretsTD + "/countersign/person/_____at_example.org"
	servertest.WantCode(t, w.Unrevoke(w.Root, oleg), codes.FailedPrecondition, own)
	servertest.WantCode(t, w.Revoke(w.Root, blockingPerson(oleg, 0)), codes.FailedPrecondition, own)
	w.OK(nil, w.Revoke(w.Root, blockingPerson(own, 0)))
	w.OK(nil, w.Unrevoke(w.Root, own))
}

func TestWarningsSayWhetherAPersonIsBlocked(t *testing.T) {
	w := world.NewRevocationWorld(t)
	w.MustLogIn(world.Claims{"sub": "1", "name": "李明"})
	for _, step := range []struct {
		req     *world.Revoking
		warning string
		want    bool
	}{
		{blockingPerson("José Ruiz", time.Hour), "blocks nobody", true},
		{blockingPerson("josé@example.org", time.Hour), "blocks nobody", false},
		{blockingPerson("李明", time.Hour), "blocks nobody", false},
		{blockingPerson("Joe Ruiz", time.Hour), "blocks nobody", false},
		{&world.Revoking{Person: "Joe Ruiz"}, "can log in again", false},
		{blockingPerson("Joe Ruiz", 0), "can log in again", true},
		{&world.Revoking{Person: "Joe Ruiz"}, "can log in again", true},
	} {
		r, err := adminv1.NewRevocationsClient(w.Root).CreateRevocation(t.Context(), step.req)
		w.OK(r, err)
		if strings.Contains(fmt.Sprint(r.Warnings), step.warning) != step.want {
			t.Errorf("%v warns %q; want %q among them: %t", step.req, r.Warnings, step.warning, step.want)
		}
	}
}
