package server

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/seal"
)

const (
	secretValue = "correct-horse-battery"
	secretsTD   = "spiffe://example.org"
)

// secretsWorld has an agent whose processes are /uid/N, and which may read and list shop/.
type secretsWorld struct {
	*world
	t      testing.TB
	local  adminv1.SecretsClient
	broker secretv1.BrokerClient
	issuer workloadv1.WorkloadClient
	node   identity.Agent
	entry  *adminv1.Entry
	jumped atomic.Int64 // the part of world.ahead that is no passing of time
}

func newSecretsWorld(t testing.TB, edits ...func(*Config)) *secretsWorld {
	w := &secretsWorld{t: t}
	w.world = newWorld(t, append(edits, func(c *Config) {
		ring, err := seal.NewKeyring()
		storeOf(c).Must(err)
		c.Sealing.Seal, c.Sealing.Open = func(plain, ad []byte) ([]byte, error) {
			if strings.Contains(string(ad), "secret") {
				return ring.Seal(plain, ad)
			}
			return servertest.FakeSeal(plain, ad)
		}, ring.Open
		uptime := c.Clock.Uptime
		c.Clock.Uptime = func() time.Duration { return uptime() - time.Duration(w.jumped.Load()) }
	})...).start(t)
	node, cert := w.agent(t, "host", "")
	conn := w.dial(t, cert)
	w.node, w.broker, w.issuer = node, secretv1.NewBrokerClient(conn), workloadv1.NewWorkloadClient(conn)
	w.local = adminv1.NewSecretsClient(dialWith(t, w.socket, insecure.NewCredentials()))
	w.entry = w.createEntry(t, &adminv1.Entry{
		Selectors: []string{"agent:id:" + node.ID}, SpiffeId: secretsTD + "/uid/{unix:uid}",
	})
	w.policy("shop/ /uid/* read,list")
	w.put("shop/a", 0)
	return w
}

// secretPolicy reads "PREFIX PATH CAPABILITIES", followed by any of "deny" and "guarded".
func secretPolicy(text string) *adminv1.SecretPolicy {
	f := strings.Fields(text)
	return &adminv1.SecretPolicy{
		Prefix: f[0], Id: secretsTD + f[1], Can: strings.Split(f[2], ","),
		Deny: slices.Contains(f, "deny"), Guarded: slices.Contains(f, "guarded"),
	}
}

func (w *secretsWorld) policy(text string) (warnings string) {
	w.t.Helper()
	resp, err := w.local.SetSecretPolicy(w.t.Context(), secretPolicy(text))
	w.state.Must(err)
	return strings.Join(resp.Warnings, "\n")
}

func (w *secretsWorld) put(name string, ttl int64) {
	w.t.Helper()
	w.state.Must(servertest.ErrOf(w.local.PutSecret(w.t.Context(),
		&secretv1.PutRequest{Name: name, Value: []byte(secretValue), TtlSeconds: ttl})))
}

func uidEvidence(uid int) *workloadv1.Evidence {
	return &workloadv1.Evidence{Selectors: []string{fmt.Sprint("unix:uid:", uid)}}
}

func (w *secretsWorld) read(uid int, name, have string) (*secretv1.ReadSecretResponse, error) {
	return w.broker.ReadSecret(w.t.Context(),
		&secretv1.ReadSecretRequest{Evidence: uidEvidence(uid), Get: &secretv1.GetRequest{Name: name}, Have: have})
}

// want requires the value, or a refusal with the code.
func (w *secretsWorld) want(uid int, name, have string, code codes.Code) *secretv1.ReadSecretResponse {
	w.t.Helper()
	resp, err := w.read(uid, name, have)
	if err != nil || codes.Code(resp.Refused.GetCode()) != code || (resp.Secret != nil) != (code == codes.OK) ||
		code == codes.OK && !resp.Unchanged && string(resp.Secret.Value) != secretValue {
		w.t.Fatalf("reading %s as uid %d: %v, %v; want %v", name, uid, resp, err, code)
	}
	return resp
}

func TestSecretReads(t *testing.T) {
	w := newSecretsWorld(t, func(c *Config) { c.Limits.AgentRate, c.Limits.AgentBurst = 2000, 1 })
	id := w.want(1, "shop/a", "", codes.OK).Secret.Id
	if again := w.want(1, "shop/a", id, codes.OK); !again.Unchanged || again.Secret.Value != nil {
		t.Errorf("with the version that it has: %v", again)
	}
	if got := w.audit.Find(audit.ReadSecret, audit.OK); len(got) != 1 || got[0].Details.Get("version") != "1" ||
		!slices.Equal(got[0].Subjects, []string{"shop/a", secretsTD + "/uid/1"}) {
		t.Errorf("records %+v: want one", got)
	}
	w.want(1, "shop/none", "", codes.NotFound)
	for _, bad := range []string{"", "shop/../bank", "shop/a\n", "shop/\u0430", "shop/"} {
		w.want(1, bad, "", codes.InvalidArgument)
	}

	w.policy("shop/ /uid/2 read deny")
	there, missing := w.want(2, "shop/a", id, codes.PermissionDenied), w.want(2, "shop/b", "", codes.PermissionDenied)
	if there.Unchanged || strings.ReplaceAll(there.Refused.Message, "shop/a", "shop/b") != missing.Refused.Message {
		t.Errorf("the refusals differ: %v and %v", there, missing)
	}
	if n := len(w.audit.Find(audit.ReadSecret, audit.Refused)); n != 8 {
		t.Errorf("%d refusals on record, want 8", n)
	}

	w.policy("transit/ /uid/* read")
	w.state.Must(servertest.ErrOf(w.srv.secrets.StoreInternal(t.Context(), "transit/k", []byte(secretValue), "")))
	w.want(1, "transit/k", "", codes.InvalidArgument)
	servertest.WantCode(t, servertest.ErrOf(w.local.GetSecret(t.Context(), &secretv1.GetRequest{Name: "transit/k"})),
		codes.InvalidArgument)

	var rush sync.WaitGroup // beyond the agent's burst, calls wait
	identities := 50
	if os.Getenv("SECRETS_SLOW") != "" {
		identities = 10_000
	}
	for uid := range identities {
		rush.Go(func() {
			if resp, err := w.read(100+uid, "shop/a", ""); err != nil || resp.Secret == nil {
				t.Errorf("in a rush: %v, %v", resp, err)
			}
		})
	}
	rush.Wait()

	w.audit.Set(func() { w.audit.Deaf = servertest.ErrAuditDown })
	servertest.WantCode(t, servertest.ErrOf(w.read(1, "shop/a", "")), codes.Unavailable)
	servertest.WantCode(t, servertest.ErrOf(w.local.GetSecret(t.Context(), &secretv1.GetRequest{Name: "shop/a"})),
		codes.Unavailable)
	w.audit.Set(func() { w.audit.Deaf = nil })

	w.state.Log.Fail(identity.ErrUnavailable)
	w.stale.Store(int64(time.Minute))
	w.want(1, "shop/a", "", codes.OK)
	w.stale.Store(int64(48 * time.Hour))
	servertest.WantCode(t, servertest.ErrOf(w.read(1, "shop/a", "")), codes.Unavailable, "max_staleness")
	w.wantNoSecrets(t, nil, secretValue)
}

func TestSecretReadsWithoutAnAgent(t *testing.T) {
	w := newSecretsWorld(t)
	w.registerCluster(t)
	w.policy("shop/a /ns/prod/* read guarded")
	guest := secretv1.NewBrokerClient(w.dial(t, nil))
	read := func(ev *workloadv1.Evidence) (*secretv1.ReadSecretResponse, error) {
		return guest.ReadSecret(t.Context(),
			&secretv1.ReadSecretRequest{Evidence: ev, Get: &secretv1.GetRequest{Name: "shop/a"}})
	}
	token := w.podToken(t, pod{})
	if resp, err := read(&workloadv1.Evidence{Token: token}); string(resp.GetSecret().GetValue()) != secretValue {
		t.Fatalf("the pod gets %v, %v", resp, err)
	}
	if got := w.audit.Find(audit.ReadSecret, audit.OK); len(got) != 1 ||
		!slices.Equal(got[0].Subjects, []string{"shop/a", secretsTD + "/ns/prod/sa/web"}) {
		t.Errorf("records %+v: want one", got)
	}
	resp, err := read(&workloadv1.Evidence{Token: w.podToken(t, pod{ns: "test"})})
	if resp.GetSecret() != nil || codes.Code(resp.GetRefused().GetCode()) != codes.PermissionDenied {
		t.Errorf("a pod of another namespace gets %v, %v", resp, err)
	}
	for _, bad := range []*workloadv1.Evidence{
		nil, uidEvidence(1), {Token: token, Selectors: []string{"unix:uid:1"}},
		{Token: w.podToken(t, pod{aud: "other"})}, {Token: w.podToken(t, pod{exp: -time.Hour})},
	} {
		servertest.WantCode(t, servertest.ErrOf(read(bad)), codes.Unauthenticated)
	}
	w.wantNoSecrets(t, nil, secretValue, token)
}

func TestSecretReadsEndBetweenRecordAndValue(t *testing.T) {
	w := newSecretsWorld(t)
	ctx := t.Context()
	for i, c := range []struct {
		what   string
		change func() error
	}{
		{"destroyed", func() error { return servertest.ErrOf(w.state.DestroySecret(ctx, "shop/a", 0, "")) }},
		{"denied", func() error {
			deny := secret.Policy{Prefix: "shop/", ID: secretsTD + "/uid/1", Deny: true}
			return servertest.ErrOf(w.state.SetSecretPolicy(ctx, deny, false))
		}},
		{"without its entry", func() error { return w.state.DeleteEntry(ctx, w.entry.Id) }},
	} {
		w.put("shop/a", 0)
		w.audit.Set(func() {
			w.audit.Before = func(e audit.Event) {
				if e.Action == audit.ReadSecret {
					w.state.Must(c.change())
				}
			}
		})
		if resp, _ := w.read(i, "shop/a", ""); resp.GetSecret() != nil {
			t.Errorf("%s: the value was delivered", c.what)
		}
		if n := len(w.audit.Find(audit.ReadSecret, audit.OK)); n != i+1 {
			t.Errorf("%s: %d records: the read ended before its record", c.what, n)
		}
	}
}

func TestSecretsExpireWhateverTheClock(t *testing.T) {
	w := newSecretsWorld(t)
	jump := func(d time.Duration) { w.jumped.Add(int64(d)); w.ahead.Add(int64(d)) }
	w.put("shop/a", 600)
	id := w.want(1, "shop/a", "", codes.OK).Secret.Id
	jump(20 * time.Minute)
	w.want(1, "shop/a", id, codes.NotFound) // and not version 1
	jump(-20 * time.Minute)
	w.want(1, "shop/a", "", codes.OK)
	w.ahead.Add(int64(11 * time.Minute))
	w.want(1, "shop/a", "", codes.NotFound)
	jump(-11 * time.Minute)
	w.want(1, "shop/a", "", codes.NotFound)
	var report checks.Report
	w.srv.secrets.Examine(t.Context(), &report)
	found := fmt.Sprint(report.Findings)
	if !strings.Contains(found, "secret shop/a") || !strings.Contains(found, "expired") {
		t.Errorf("findings: %v", report.Findings)
	}
}

func TestSecretWritesAndLists(t *testing.T) {
	w := newSecretsWorld(t)
	write := func(put *secretv1.PutRequest) error {
		return servertest.ErrOf(w.broker.WriteSecret(t.Context(),
			&secretv1.WriteSecretRequest{Evidence: uidEvidence(1), Put: put}))
	}
	value := []byte(secretValue)
	servertest.WantCode(t, write(&secretv1.PutRequest{Name: "shop/b", Value: value}), codes.PermissionDenied)
	w.policy("shop/ /uid/1 write")
	for _, bad := range []*secretv1.PutRequest{
		nil, {Name: "shop/b"}, {Name: "shop/b", Value: make([]byte, secret.MaxValueBytes+1)},
		{Name: "shop/b", Value: value, TtlSeconds: -1}, {Name: "shop/b", Value: value, TtlSeconds: 1 << 62},
	} {
		servertest.WantCode(t, write(bad), codes.InvalidArgument)
	}
	for ifVersion, want := range map[*uint64]int64{new(uint64(0)): 1, nil: 4} {
		var writers sync.WaitGroup
		var won atomic.Int64
		for range 4 {
			writers.Go(func() {
				put := &secretv1.PutRequest{Name: fmt.Sprint("shop/w", want), Value: value, IfVersion: ifVersion}
				if err := write(put); err == nil {
					won.Add(1)
				} else if !strings.Contains(err.Error(), "the newest version is 1, not 0") {
					t.Errorf("a loser is told: %v", err)
				}
			})
		}
		if writers.Wait(); won.Load() != want {
			t.Errorf("%d writers succeeded, want %d", won.Load(), want)
		}
	}
	w.policy("shop/w1 /uid/1 list deny")
	list := func(prefix string) (*secretv1.ListResponse, error) {
		return w.broker.ListSecretNames(t.Context(),
			&secretv1.ListSecretNamesRequest{Evidence: uidEvidence(1), List: &secretv1.ListRequest{Prefix: prefix}})
	}
	if got, err := list("shop/"); err != nil || !slices.Equal(got.Names, []string{"shop/a", "shop/w4"}) {
		t.Errorf("list: %v, %v", got, err)
	}
	servertest.WantCode(t, servertest.ErrOf(list("")), codes.PermissionDenied)

	if got := w.policy("/ /* read deny"); !strings.Contains(got, "applies to every workload") {
		t.Errorf("warnings: %q", got)
	}
	w.want(1, "shop/a", "", codes.PermissionDenied)
	w.state.Must(servertest.ErrOf(w.local.DeleteSecretPolicy(t.Context(), secretPolicy("/ /* read"))))
	w.want(1, "shop/a", "", codes.OK)
	w.wantNoSecrets(t, nil, secretValue)
}

func TestSecretChanges(t *testing.T) {
	w := newSecretsWorld(t)
	stream, err := w.broker.Changes(servertest.Context(t))
	w.state.Must(err)
	next := func(want ...string) {
		t.Helper()
		got, err := stream.Recv()
		if slices.Sort(got.GetNames()); err != nil || !slices.Equal(got.Names, want) {
			t.Fatalf("told of %v, %v; want %v", got, err, want)
		}
	}
	w.state.Must(stream.Send(&secretv1.ChangesRequest{Watch: []string{"bank/x", "bank/y", "mail/z"}}))
	next("bank/x", "bank/y", "mail/z")
	w.put("bank/other", 0)
	w.put("bank/y", 0)
	next("bank/y")
	w.policy("bank/ /uid/1 read")
	next("bank/x", "bank/y")
	w.state.Must(stream.Send(&secretv1.ChangesRequest{Forget: []string{"bank/y"}, Watch: []string{"new"}}))
	next("new")
	w.put("bank/y", 0)
	w.put("mail/z", 0)
	next("mail/z")

	greedy, err := w.broker.Changes(servertest.Context(t))
	w.state.Must(err)
	w.state.Must(greedy.Send(&secretv1.ChangesRequest{Watch: make([]string, 20000)}))
	servertest.WantCode(t, servertest.ErrOf(greedy.Recv()), codes.ResourceExhausted)
	guest, err := secretv1.NewBrokerClient(w.dial(t, nil)).Changes(servertest.Context(t))
	w.state.Must(err)
	servertest.WantCode(t, servertest.ErrOf(guest.Recv()), codes.Unauthenticated)

	w.state.Must(servertest.ErrOf(w.admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: w.node.ID})))
	servertest.WantCode(t, servertest.ErrOf(stream.Recv()), codes.PermissionDenied, "banned")
}

func TestGuardedSecrets(t *testing.T) {
	w := newSecretsWorld(t, func(c *Config) {
		c.AdminRoles = map[spiffeid.ID]identity.AdminRole{
			spiffeid.RequireFromPath(c.TrustDomain, "/operator"): identity.AdminOperator,
			spiffeid.RequireFromPath(c.TrustDomain, "/security"): identity.AdminSecurity,
		}
	})
	ctx := t.Context()
	w.registerCluster(t)
	entry := func(path string, sel ...string) *adminv1.Entry {
		return &adminv1.Entry{SpiffeId: secretsTD + path, Selectors: sel}
	}
	loose := w.createEntry(t, entry("/ns/bank/cron", "agent:kind:join_token", "unix:uid:7"))
	guard := secretPolicy("shop/a /ns/bank/* read guarded")
	servertest.WantCode(t, servertest.ErrOf(w.local.SetSecretPolicy(ctx, guard)), codes.FailedPrecondition, loose.Id)
	// If the two race, the entry gives nothing.
	w.state.Must(servertest.ErrOf(w.state.SetSecretPolicy(ctx, secret.Policy{
		Prefix: "shop/a", ID: secretsTD + "/ns/bank/*", Can: []secret.Capability{secret.Read}, Guarded: true,
	}, true)))
	w.want(7, "shop/a", "", codes.PermissionDenied) // nor does the unguarded policy for /uid/7
	w.createEntry(t, entry("/ns/bank/app", "agent:id:"+w.node.ID, "unix:uid:8"))
	w.want(8, "shop/a", "", codes.OK)

	managed := entry("/ns/bank/x", "k8s:ns:mine")
	managed.ManagedBy = "workloadidentity/main/x"
	for _, e := range []*adminv1.Entry{managed, entry("/ns/{unix:user}/x", "agent:kind:join_token")} {
		servertest.WantCode(t, servertest.ErrOf(w.admin(t).CreateEntry(ctx, e)), codes.InvalidArgument, "guarded")
	}

	override := w.createEntry(t, entry("/sandbox", "k8s:ns:bank", "k8s:sa:guest"))
	moved, keeps := entry("/sandbox", "k8s:ns:other"), entry("/x", "k8s:ns:bank")
	moved.Id, keeps.KeepDefault = override.Id, identity.DefaultLast
	_, key := servertest.NewKey(t)
	operator, security := w.dialAdmin(t, w.certificate(t, "/operator")), w.dialAdmin(t, w.certificate(t, "/security"))
	const service = "/countersign.admin.v1."
	for _, c := range []struct {
		method  string
		req     any
		guarded bool
	}{
		{"Secrets/GetSecret", &secretv1.GetRequest{Name: "shop/a"}, true},
		{"Secrets/PutSecret", &secretv1.PutRequest{Name: "shop/a", Value: []byte("x")}, true},
		{"Secrets/PutSecret", &secretv1.PutRequest{Name: "shop/ab", Value: []byte("x")}, false},
		{"Secrets/DestroySecret", &adminv1.DestroySecretRequest{Name: "shop/a"}, true},
		{"Secrets/SetSecretPolicy", secretPolicy("/ /me read"), true},
		{"Secrets/SetSecretPolicy", secretPolicy("mail/ /me read guarded"), true},
		{"Secrets/SetSecretPolicy", secretPolicy("shop/b/ /me read"), false},
		{"Mint/MintX509", &adminv1.MintX509Request{SpiffeId: secretsTD + "/ns/bank/x", PublicKey: key}, true},
		{"Mint/MintX509", &adminv1.MintX509Request{SpiffeId: secretsTD + "/ns/banks/x", PublicKey: key}, false},
		{"Mint/MintJWT", &adminv1.MintJWTRequest{SpiffeId: secretsTD + "/ns/bank/x", Audience: []string{"a"}}, true},
		{"Admin/CreateEntry", entry("/ns/bank/y", "k8s:ns:mine"), true},
		{"Admin/CreateEntry", entry("/ns/b{k8s:sa}/y", "k8s:ns:mine"), true},
		{"Admin/CreateEntry", entry("/ns/{k8s:ns}/y", "k8s:ns:mine"), false},
		{"Admin/CreateEntry", entry("/ns/{k8s:sa}", "k8s:ns:mine"), false},
		{"Admin/CreateEntry", keeps, true},
		{"Admin/GetEntry", &adminv1.NameRequest{Name: override.Id}, false},
		{"Preview/UpdateEntry", moved, true},
		{"Admin/DeleteEntry", &adminv1.NameRequest{Name: override.Id}, true},
		{"Secrets/SetSecretPolicy", secretPolicy("transit/k /cards hmac guarded"), true},
		{"Transit/CreateTransitKey", &adminv1.CreateTransitKeyRequest{Name: "j", Type: "ed25519"}, false},
		{"Transit/CreateTransitKey", &adminv1.CreateTransitKeyRequest{Name: "k", Type: "ed25519"}, true},
		{"Transit/GetTransitKey", &adminv1.GetTransitKeyRequest{Name: "k"}, false},
		{"Transit/RotateTransitKey", &adminv1.TransitKeyRequest{Name: "k"}, true},
		{"Transit/UpdateTransitKey", &adminv1.UpdateTransitKeyRequest{Name: "k", MinVersion: 2}, true},
		{"Transit/DeleteTransitKey", &adminv1.TransitKeyRequest{Name: "k"}, true},
		{"Secrets/DeleteSecretPolicy", guard, true},
	} {
		err := operator.Invoke(ctx, service+c.method, c.req, &adminv1.Empty{})
		if c.guarded {
			if !strings.Contains(fmt.Sprint(err), "the role security") {
				t.Errorf("%s %v by an operator: %v", c.method, c.req, err)
			}
			err = security.Invoke(accepting(ctx, "selectors-widened", "guard-removed"),
				service+c.method, c.req, &adminv1.Empty{})
		}
		if err != nil {
			t.Errorf("%s %v: %v", c.method, c.req, err)
		}
	}

	w.policy("all/ /* read")
	agent := secrets.Principal{IDs: []string{w.node.ID}}
	if _, err := w.srv.secrets.Authorize(agent, "all/x", secret.Read); err == nil {
		t.Error("an agent's own SVID is allowed")
	}
}
