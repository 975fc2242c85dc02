package server_test

import (
	"context"
	"crypto/x509"
	"encoding/base64"
	"encoding/hex"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
	"countersign.io/countersign/store"
)

// TestEveryRPCHasAnAuditRule: this covers the methods of all gRPC servers.
func TestEveryRPCHasAnAuditRule(t *testing.T) {
	w := world.New(t)
	n := 0
	for _, r := range slices.Concat(world.RPCsOf(w.Services.RPC.Agents), world.RPCsOf(w.Services.RPC.Guests),
		world.RPCsOf(w.Services.RPC.Socket),
		world.RPCsOf(w.Services.RPC.Admins)) {
		n++
		rule := rpc.RowOf(r.Method)
		if rule.Action == "" || rule.Mode == 0 {
			t.Errorf("%s has no audit rule", r.Method)
			continue
		}
		if strings.Contains(r.Method, ".Admin/") &&
			(rule.Mode == rpc.AuditNever || rule.Mode == rpc.AuditByHandler ||
				!strings.HasPrefix(string(rule.Action), "admin.")) {
			t.Errorf("%s is an operator's: its rule is %v %s", r.Method, rule.Mode, rule.Action)
		}
		if rule.Mode == rpc.AuditNever && strings.HasPrefix(r.Method, "/countersign.") {
			t.Errorf("%s is never recorded", r.Method)
		}
		if r.Streaming && (rule.On != nil || rule.With != nil) {
			t.Errorf("%s is a stream: its first message is not at hand when it is recorded", r.Method)
		}
	}
	if n < 40 {
		t.Fatalf("only %d RPCs", n)
	}
	if rpc.RowOf("/countersign.admin.v1.Admin/New").Mode != 0 {
		t.Fatal("a method that is not there has a rule")
	}
}

// TestIssuanceIsRecorded: one record for each SVID, with what it takes to find it again.
func TestIssuanceIsRecorded(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	a, cert := w.Agent(t, "a1", "node-1")
	conn := w.Dial(t, cert)
	e := w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:prod"}, SpiffeId: "spiffe://example.org/one"})
	w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:prod"}, SpiffeId: "spiffe://example.org/two"})
	_, pub := servertest.NewKey(t)
	token := w.PodToken(t, world.Pod{})
	reqs := []*workloadv1.X509Request{
		{Evidence: &workloadv1.Evidence{Token: token}, PublicKey: pub},
		{Evidence: &workloadv1.Evidence{Token: "junk"}, PublicKey: pub},
	}
	var trailer metadata.MD
	resp, err := workloadv1.NewWorkloadClient(conn).IssueX509(servertest.Context(t),
		&workloadv1.IssueX509Request{Requests: reqs}, grpc.Trailer(&trailer))
	if err != nil {
		t.Fatal(err)
	}
	events := w.Audit.Find(audit.IssueX509, audit.OK)
	if len(events) != 2 {
		t.Fatalf("%d records", len(events))
	}
	for i, svid := range resp.Results[0].Svids {
		leaf, err := x509.ParseCertificate(svid.Leaf)
		if err != nil {
			t.Fatal(err)
		}
		got := events[i]
		if got.Serial != leaf.SerialNumber.Text(16) || !got.NotAfter.Equal(leaf.NotAfter) ||
			got.Subjects[0] != svid.SpiffeId || got.Entry != svid.EntryId || got.EntryRevision != svid.EntryRevision {
			t.Errorf("the record of %s: %+v", svid.SpiffeId, got)
		}
		if got.Who.Kind != "agent" || got.Who.ID != a.ID || got.Who.Serial == "" ||
			!strings.HasPrefix(got.Who.Address, "127.0.0.1:") || !slices.Contains(got.Workload, "k8s:pod-name:web-0") ||
			got.Revision == 0 {
			t.Errorf("who and what: %+v", got)
		}
		if ids := trailer.Get(api.RequestIDKey); len(ids) != 1 || ids[0] != got.RequestID {
			t.Errorf("the caller is told the request ID %v, the record has %q", ids, got.RequestID)
		}
	}
	if e.Id != events[0].Entry {
		t.Errorf("entry %s: %+v", e.Id, events[0])
	}
	if refused := w.WantEvent(t, audit.IssueX509, audit.Refused); refused.Reason == "" ||
		refused.RequestID != events[0].RequestID {
		t.Errorf("the refused one: %+v", refused)
	}
	jwt, err := workloadv1.NewWorkloadClient(conn).IssueJWT(servertest.Context(t), &workloadv1.IssueJWTRequest{
		Evidence: &workloadv1.Evidence{Token: token}, Audience: []string{"db"}, SpiffeId: "spiffe://example.org/one",
	})
	if err != nil {
		t.Fatal(err)
	}
	got := w.Audit.Find(audit.IssueJWT, audit.OK)
	if len(got) != 1 || !slices.Equal(got[0].Audience, []string{"db"}) ||
		!got[0].NotAfter.Equal(jwt.Svids[0].ExpiresAt.AsTime()) || got[0].Details.Get("kid") == "" {
		t.Errorf("the JWT-SVID: %+v", got)
	}
	w.WantNoSecrets(t, nil, token, jwt.Svids[0].Token, strings.Split(jwt.Svids[0].Token, ".")[2])
}

// TestNothingIsDoneUnrecorded: this holds whether or not the audit log reports its failure in advance.
func TestNothingIsDoneUnrecorded(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	_, cert := w.Agent(t, "a1", "node-1")
	conn, guests := w.Dial(t, cert), w.Dial(t, nil)
	entry := w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:x"}, SpiffeId: "spiffe://example.org/x"})
	secret := w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "agent"}).Secret
	serverSecret := w.JoinToken(t, &adminv1.CreateTokenRequest{Purpose: "server"}).Secret
	_, pub := servertest.NewKey(t)
	ev := &workloadv1.Evidence{Token: w.PodToken(t, world.Pod{})}
	ctx, admin := servertest.Context(t), w.Admin(t)
	for name, set := range map[string]func(){
		"it says so":      func() { w.Audit.Down = servertest.ErrAuditDown },
		"it says nothing": func() { w.Audit.Deaf = servertest.ErrAuditDown },
	} {
		w.Audit.Set(set)
		before := w.State.Revision()
		if _, err := workloadv1.NewWorkloadClient(guests).IssueX509(ctx, &workloadv1.IssueX509Request{
			Requests: []*workloadv1.X509Request{{Evidence: ev, PublicKey: pub}},
		}); err == nil {
			t.Errorf("%s: agentless issuance", name)
		}
		resp, err := workloadv1.NewWorkloadClient(conn).IssueX509(ctx,
			&workloadv1.IssueX509Request{Requests: []*workloadv1.X509Request{{Evidence: ev, PublicKey: pub}}})
		if err == nil {
			world.WantError(t, resp.Results[0], codes.Unavailable, "audit log")
		} else {
			servertest.WantCode(t, err, codes.Unavailable, "audit log")
		}
		_, err = workloadv1.NewWorkloadClient(conn).IssueJWT(ctx,
			&workloadv1.IssueJWTRequest{Evidence: ev, Audience: []string{"db"}})
		servertest.WantCode(t, err, codes.Unavailable, "audit log")
		_, err = nodev1.NewNodeClient(conn).Renew(ctx, &nodev1.RenewRequest{PublicKey: pub})
		servertest.WantCode(t, err, codes.Unavailable, "audit log")
		_, err = world.Attest(t, guests, world.ByJoin(secret, pub))
		servertest.WantCode(t, err, codes.Unavailable, "audit log")
		_, err = memberv1.NewMemberClient(guests).Join(ctx,
			&memberv1.JoinRequest{Secret: serverSecret, Id: "m2", Address: "10.0.0.2:1", Level: store.Level})
		servertest.WantCode(t, err, codes.Unavailable, "audit log")
		_, err = admin.CreateEntry(ctx, &adminv1.Entry{
			Selectors: []string{"k8s:ns:y"}, SpiffeId: "spiffe://example.org/y",
		})
		servertest.WantCode(t, err, codes.Unavailable, "audit log")
		_, err = admin.GetEntry(ctx, &adminv1.NameRequest{Name: entry.Id})
		servertest.WantCode(t, err, codes.Unavailable, "audit log")
		if _, err := admin.Status(ctx, &adminv1.Empty{}); err != nil {
			t.Errorf("%s: an operator cannot find out why: %v", name, err)
		}
		if now := w.State.Revision(); now != before {
			t.Errorf("%s: the state changed from revision %d to %d", name, before, now)
		}
		w.Audit.Set(func() { w.Audit.Down, w.Audit.Deaf = nil, nil })
	}
	if n := len(w.Audit.Find(audit.IssueX509, audit.OK)) + len(w.Audit.Find(audit.AttestNode, audit.OK)); n > 0 {
		t.Errorf("%d records of what was not done", n)
	}
	// And it goes on, with the tokens unspent.
	servertest.Eventually(t, "it issues again", func() bool { return w.Server.Ready() == nil })
	if _, err := world.Attest(t, guests, world.ByJoin(secret, pub)); err != nil {
		t.Error(err)
	}
}

// TestWhatWasAnnouncedAndFailed expects a second record for the failure.
func TestWhatWasAnnouncedAndFailed(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	_, cert := w.Agent(t, "a1", "node-1")
	all := w.State.Authorities()
	w.Audit.Set(func() {
		w.Audit.Before = func(e audit.Event) { // the authority is given up in between
			if e.Action == audit.IssueX509 || e.Action == audit.IssueJWT || e.Action == audit.RenewAgent {
				if err := w.CA.SetAuthorities(nil, servertest.FakeOpen); err != nil {
					t.Log(err)
				}
			}
		}
	})
	conn := w.Dial(t, cert)
	again := func() {
		if err := w.CA.SetAuthorities(all, servertest.FakeOpen); err != nil {
			t.Fatal(err)
		}
	}
	r := w.IssueOne(t, conn, &workloadv1.Evidence{Token: w.PodToken(t, world.Pod{})})
	if r.Error == nil {
		t.Fatal("issued")
	}
	ok, failed := w.Audit.Find(audit.IssueX509, audit.OK), w.Audit.Find(audit.IssueX509, audit.Failed)
	if len(ok) != 1 || len(failed) == 0 || failed[0].Serial != ok[0].Serial || failed[0].RequestID != ok[0].RequestID ||
		failed[0].Reason == "" {
		t.Errorf("X.509: announced %+v, failed %+v", ok, failed)
	}
	again()
	if _, err := workloadv1.NewWorkloadClient(conn).IssueJWT(servertest.Context(t), &workloadv1.IssueJWTRequest{
		Evidence: &workloadv1.Evidence{Token: w.PodToken(t, world.Pod{})}, Audience: []string{"db"},
	}); err == nil {
		t.Fatal("issued")
	}
	if len(w.Audit.Find(audit.IssueJWT, audit.Failed)) == 0 {
		t.Error("JWT: no record of the failure")
	}
	again()
	_, pub := servertest.NewKey(t)
	if _, err := nodev1.NewNodeClient(conn).Renew(servertest.Context(t),
		&nodev1.RenewRequest{PublicKey: pub}); err == nil {
		t.Fatal("renewed")
	}
	if len(w.Audit.Find(audit.RenewAgent, audit.Failed)) == 0 {
		t.Error("the agent's renewal: no record of the failure")
	}
}

// TestOperatorsCallsAreRecorded: changes before and after, under one request; reads once.
func TestOperatorsCallsAreRecorded(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	admin, ctx := w.Admin(t), servertest.Context(t)
	a, _ := w.Agent(t, "a1", "node-1")
	gone, _ := w.Agent(t, "a2", "node-2")
	e := w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:prod"}, SpiffeId: "spiffe://example.org/one"})
	for _, x := range []struct {
		action  audit.Action
		subject string
		call    func() error
	}{
		{"admin.ban_agent", a.ID, func() error {
			_, err := admin.BanAgent(ctx, &adminv1.NameRequest{Name: a.ID})
			return err
		}},
		{"admin.evict_agent", gone.ID, func() error {
			_, err := admin.EvictAgent(ctx, &adminv1.NameRequest{Name: gone.ID})
			return err
		}},
		{"admin.create_entry", "spiffe://example.org/one", func() error { return nil }},
		{"admin.delete_entry", e.Id, func() error {
			_, err := admin.DeleteEntry(ctx, &adminv1.NameRequest{Name: e.Id})
			return err
		}},
	} {
		if err := x.call(); err != nil {
			t.Fatal(err)
		}
		before, after := w.WantEvent(t, x.action, audit.Attempted), w.WantEvent(t, x.action, audit.OK)
		if before.RequestID == "" || before.RequestID != after.RequestID || after.Revision == 0 ||
			before.Who.Kind != "operator" || before.Who.UID == "" || !slices.Contains(before.Subjects, x.subject) ||
			!slices.Contains(after.Subjects, x.subject) {
			t.Errorf("%s: %+v, then %+v", x.action, before, after)
		}
	}
	if after := w.WantEvent(t, "admin.create_entry", audit.OK); !slices.Contains(after.Subjects, e.Id) ||
		after.Revision != e.Revision {
		t.Errorf("the entry that was made: %+v", after)
	}
	if _, err := admin.DeleteEntry(ctx, &adminv1.NameRequest{Name: e.Id}); err == nil {
		t.Fatal("deleted twice")
	}
	if refused := w.WantEvent(t, "admin.delete_entry", audit.Refused); refused.Reason == "" ||
		refused.Subjects[0] != e.Id {
		t.Errorf("refused: %+v", refused)
	}
	if _, err := admin.ListEntries(ctx, &adminv1.ListRequest{}); err != nil {
		t.Fatal(err)
	}
	w.WantEvent(t, "admin.list_entries", audit.OK)
	if n := len(w.Audit.Find("admin.list_entries", audit.Attempted)); n != 0 {
		t.Errorf("a read is recorded %d times before", n)
	}
	stream, err := admin.QueryAudit(ctx, &adminv1.AuditQuery{})
	if err != nil {
		t.Fatal(err)
	}
	if m, err := stream.Recv(); err != nil || len(m.Lines) == 0 {
		t.Fatalf("%v %v", m, err)
	}
	w.WantEvent(t, "admin.query_audit", audit.OK)
	for _, action := range []audit.Action{audit.BundleChange, audit.MemberChange, audit.AuthorityCreate} {
		if action == audit.AuthorityCreate {
			w.WantEvent(t, action, audit.Attempted)
			continue
		}
		w.WantEvent(t, action, audit.OK)
	}
}

// TestNoSecretIsRecorded makes every call that carries a secret, with an audit log on disk.
func TestNoSecretIsRecorded(t *testing.T) {
	dir := filepath.Join(world.PrivateDir(t), "audit")
	l, err := audit.New(audit.Config{Member: "m1", Dir: dir, Reserve: 1 << 16})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- l.Run(ctx) }()
	t.Cleanup(func() { cancel(); <-done })
	w := world.New(t, func(c *server.Config) { c.Audit = l }).Start(t)
	w.RegisterCluster(t)
	admin, guests := w.Admin(t), w.Dial(t, nil)
	var secrets []string
	secret := func(s string) string { secrets = append(secrets, s); return s }
	_, cert := w.Agent(t, "a1", "node-1")
	conn := w.Dial(t, cert)
	call := servertest.Context(t)

	good, other := secret(w.PodToken(t, world.Pod{})), secret(w.PodToken(t, world.Pod{Node: "node-9"}))
	agentToken := secret(w.PodToken(t, world.Pod{Namespace: "countersign", Account: "agent"}))
	junk := secret("ey" + strings.Repeat("SECRETJUNK", 20))
	for _, s := range []string{good, other, agentToken} {
		secret(strings.Split(s, ".")[2])
	}
	_, pub := servertest.NewKey(t)
	for _, token := range []string{good, other, junk} {
		for _, c := range []*grpc.ClientConn{conn, guests} {
			ev := &workloadv1.Evidence{Token: token}
			_, _ = workloadv1.NewWorkloadClient(c).IssueX509(call,
				&workloadv1.IssueX509Request{Requests: []*workloadv1.X509Request{{Evidence: ev, PublicKey: pub}}})
			if resp, err := workloadv1.NewWorkloadClient(c).IssueJWT(call,
				&workloadv1.IssueJWTRequest{Evidence: ev, Audience: []string{"db"}}); err == nil {
				secret(resp.Svids[0].Token)
			}
		}
		_, _ = world.Attest(t, guests, world.ByKube(token, world.Cluster, pub))
	}
	if _, err := world.Attest(t, guests, world.ByKube(agentToken, world.Cluster, pub)); err != nil {
		t.Fatal(err)
	}
	for _, purpose := range []string{"agent", "server"} {
		resp, err := admin.CreateToken(call, &adminv1.CreateTokenRequest{Purpose: purpose})
		if err != nil {
			t.Fatal(err)
		}
		tok, err := node.ParseToken(secret(resp.Token))
		if err != nil {
			t.Fatal(err)
		}
		secret(tok.Secret)
		hash := node.HashSecret(tok.Secret)
		secret(hex.EncodeToString(hash))
		secret(base64.StdEncoding.EncodeToString(hash))
		for range 2 {
			_, _ = world.Attest(t, guests, world.ByJoin(tok.Secret, pub))
			_, _ = memberv1.NewMemberClient(guests).Join(call,
				&memberv1.JoinRequest{Secret: tok.Secret, Id: "m2", Address: "10.0.0.2:1", Level: store.Level})
		}
	}
	_, _ = world.Attest(t, guests,
		world.ByJoin(secret(node.Token{}.Secret+"SECRETSECRETSECRETSECRETSECRETSECRETSECRETSE"), pub))
	jwks := `{"keys":[{"kty":"oct","k":"` + secret("SECRETKEYSECRETKEY") + `"}]}`
	_, _ = admin.AddKubeCluster(call, &adminv1.KubeCluster{
		Name: "c2", Issuer: "https://x", Audience: "a", Jwks: []byte(jwks),
	})
	_, _ = admin.AddKubeCluster(call, &adminv1.KubeCluster{
		Name: "c3", Issuer: "https://x", Audience: "a",
		JwksUrl:     "https://user:" + secret("SECRETPASSWORD") + "@x/jwks?token=" + secret("SECRETQUERY"),
		NoDefaultId: true,
	})
	secret("the keyring") // of Join's answer
	for _, r := range world.RPCsOf(w.Services.RPC.Socket) {
		if strings.HasPrefix(r.Method, "/countersign.") {
			_ = world.Try(t, world.DialWith(t, w.Socket, insecure.NewCredentials()), r)
		}
	}
	w.Stop()
	cancel()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	done <- nil
	if rep, err := audit.VerifyDir(dir, audit.VerifyConfig{}); err != nil || rep.Records < 40 || len(rep.Faults) > 0 {
		t.Fatalf("%+v %v", rep, err)
	}
	files, err := filepath.Glob(filepath.Join(dir, "*"))
	if err != nil || len(files) < 3 {
		t.Fatal(files, err)
	}
	seen := map[string]bool{}
	for _, f := range files {
		raw, err := os.ReadFile(f)
		if err != nil {
			t.Fatal(err)
		}
		for _, line := range strings.Split(string(raw), "\n") {
			if r, err := audit.Parse([]byte(line)); err == nil {
				seen[string(r.Action)+" "+string(r.Outcome)] = true
			}
		}
		for i, s := range secrets {
			if s != "" && strings.Contains(string(raw), s) {
				t.Errorf("secret %d is in %s", i, f)
			}
		}
	}
	for _, want := range []string{
		"issue.x509 ok", "issue.x509 refused", "issue.jwt ok", "issue.jwt refused", "agent.attest ok",
		"agent.attest refused", "member.join ok", "member.join refused", "admin.create_token ok",
		"admin.add_kube_cluster attempted", "admin.save_backup attempted",
	} {
		if !seen[want] {
			t.Errorf("the test drives no %q", want)
		}
	}
}

// TestFollowingDoesNotKeepTheMember: a client that follows the audit log learns that the member is stopping.
func TestFollowingDoesNotKeepTheMember(t *testing.T) {
	w := world.New(t, func(c *server.Config) { c.Audit = followed{c.Audit.(*servertest.Audit)} }).Start(t)
	stream, err := w.Admin(t).QueryAudit(servertest.Context(t), &adminv1.AuditQuery{Follow: true})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}
	w.Stop()
	_, err = stream.Recv()
	servertest.WantCode(t, err, codes.Unavailable, "stopping")
}

// followed goes on until its reader leaves.
type followed struct{ *servertest.Audit }

func (f followed) Query(ctx context.Context, _ audit.Query, yield func([]byte) error) error {
	if err := yield([]byte("a line")); err != nil {
		return err
	}
	<-ctx.Done()
	return ctx.Err()
}
