package secrets_test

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

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestSecretReads(t *testing.T) {
	w := world.NewSecretsWorld(t, func(c *server.Config) { c.Limits.AgentRate, c.Limits.AgentBurst = 2000, 1 })
	id := w.Want(1, "shop/a", "", codes.OK).Secret.Id
	if again := w.Want(1, "shop/a", id, codes.OK); !again.Unchanged || again.Secret.Value != nil {
		t.Errorf("with the version that it has: %v", again)
	}
	if got := w.Audit.Find(audit.ReadSecret, audit.OK); len(got) != 1 || got[0].Details.Get("version") != "1" ||
		!slices.Equal(got[0].Subjects, []string{"shop/a", world.SecretsTD + "/uid/1"}) {
		t.Errorf("records %+v: want one", got)
	}
	w.Want(1, "shop/none", "", codes.NotFound)
	for _, bad := range []string{"", "shop/../bank", "shop/a\n", "shop/\u0430", "shop/"} {
		w.Want(1, bad, "", codes.InvalidArgument)
	}

	w.Policy("shop/ /uid/2 read deny")
	there, missing := w.Want(2, "shop/a", id, codes.PermissionDenied), w.Want(2, "shop/b", "", codes.PermissionDenied)
	if there.Unchanged || strings.ReplaceAll(there.Refused.Message, "shop/a", "shop/b") != missing.Refused.Message {
		t.Errorf("the refusals differ: %v and %v", there, missing)
	}
	if n := len(w.Audit.Find(audit.ReadSecret, audit.Refused)); n != 8 {
		t.Errorf("%d refusals on record, want 8", n)
	}

	w.Policy("transit/ /uid/* read")
	w.State.Must(servertest.ErrOf(w.Server.Secrets().StoreInternal(t.Context(), "transit/k", []byte(world.SecretValue),
		"")))
	w.Want(1, "transit/k", "", codes.InvalidArgument)
	servertest.WantCode(t, servertest.ErrOf(w.Local.GetSecret(t.Context(), &secretv1.GetRequest{Name: "transit/k"})),
		codes.InvalidArgument)

	var rush sync.WaitGroup // beyond the agent's burst, calls wait
	identities := 50
	if os.Getenv("SECRETS_SLOW") != "" {
		identities = 10_000
	}
	for uid := range identities {
		rush.Go(func() {
			if resp, err := w.Read(100+uid, "shop/a", ""); err != nil || resp.Secret == nil {
				t.Errorf("in a rush: %v, %v", resp, err)
			}
		})
	}
	rush.Wait()

	w.Audit.Set(func() { w.Audit.Deaf = servertest.ErrAuditDown })
	servertest.WantCode(t, servertest.ErrOf(w.Read(1, "shop/a", "")), codes.Unavailable)
	servertest.WantCode(t, servertest.ErrOf(w.Local.GetSecret(t.Context(), &secretv1.GetRequest{Name: "shop/a"})),
		codes.Unavailable)
	w.Audit.Set(func() { w.Audit.Deaf = nil })

	w.State.Log.Fail(identity.ErrUnavailable)
	w.Stale.Store(int64(time.Minute))
	w.Want(1, "shop/a", "", codes.OK)
	w.Stale.Store(int64(48 * time.Hour))
	servertest.WantCode(t, servertest.ErrOf(w.Read(1, "shop/a", "")), codes.Unavailable, "max_staleness")
	w.WantNoSecrets(t, nil, world.SecretValue)
}

func TestSecretReadsWithoutAnAgent(t *testing.T) {
	w := world.NewSecretsWorld(t)
	w.RegisterCluster(t)
	w.Policy("shop/a /ns/prod/* read guarded")
	guest := secretv1.NewBrokerClient(w.Dial(t, nil))
	read := func(ev *workloadv1.Evidence) (*secretv1.ReadSecretResponse, error) {
		return guest.ReadSecret(t.Context(),
			&secretv1.ReadSecretRequest{Evidence: ev, Get: &secretv1.GetRequest{Name: "shop/a"}})
	}
	token := w.PodToken(t, world.Pod{})
	if resp, err := read(&workloadv1.Evidence{Token: token}); string(resp.GetSecret().GetValue()) != world.SecretValue {
		t.Fatalf("the pod gets %v, %v", resp, err)
	}
	if got := w.Audit.Find(audit.ReadSecret, audit.OK); len(got) != 1 ||
		!slices.Equal(got[0].Subjects, []string{"shop/a", world.SecretsTD + "/ns/prod/sa/web"}) {
		t.Errorf("records %+v: want one", got)
	}
	resp, err := read(&workloadv1.Evidence{Token: w.PodToken(t, world.Pod{Namespace: "test"})})
	if resp.GetSecret() != nil || codes.Code(resp.GetRefused().GetCode()) != codes.PermissionDenied {
		t.Errorf("a pod of another namespace gets %v, %v", resp, err)
	}
	for _, bad := range []*workloadv1.Evidence{
		nil, world.UIDEvidence(1), {Token: token, Selectors: []string{"unix:uid:1"}},
		{Token: w.PodToken(t, world.Pod{Audience: "other"})}, {Token: w.PodToken(t, world.Pod{Lifetime: -time.Hour})},
	} {
		servertest.WantCode(t, servertest.ErrOf(read(bad)), codes.Unauthenticated)
	}
	w.WantNoSecrets(t, nil, world.SecretValue, token)
}

func TestSecretReadsEndBetweenRecordAndValue(t *testing.T) {
	w := world.NewSecretsWorld(t)
	ctx := t.Context()
	for i, c := range []struct {
		what   string
		change func() error
	}{
		{"destroyed", func() error { return servertest.ErrOf(w.State.DestroySecret(ctx, "shop/a", 0, "")) }},
		{"denied", func() error {
			deny := secret.Policy{Prefix: "shop/", ID: world.SecretsTD + "/uid/1", Deny: true}
			return servertest.ErrOf(w.State.SetSecretPolicy(ctx, deny, false))
		}},
		{"without its entry", func() error { return w.State.DeleteEntry(ctx, w.Entry.Id) }},
	} {
		w.Put("shop/a", 0)
		w.Audit.Set(func() {
			w.Audit.Before = func(e audit.Event) {
				if e.Action == audit.ReadSecret {
					w.State.Must(c.change())
				}
			}
		})
		if resp, _ := w.Read(i, "shop/a", ""); resp.GetSecret() != nil {
			t.Errorf("%s: the value was delivered", c.what)
		}
		if n := len(w.Audit.Find(audit.ReadSecret, audit.OK)); n != i+1 {
			t.Errorf("%s: %d records: the read ended before its record", c.what, n)
		}
	}
}

func TestSecretsExpireWhateverTheClock(t *testing.T) {
	w := world.NewSecretsWorld(t)
	jump := func(d time.Duration) { w.Jumped.Add(int64(d)); w.Ahead.Add(int64(d)) }
	w.Put("shop/a", 600)
	id := w.Want(1, "shop/a", "", codes.OK).Secret.Id
	jump(20 * time.Minute)
	w.Want(1, "shop/a", id, codes.NotFound) // and not version 1
	jump(-20 * time.Minute)
	w.Want(1, "shop/a", "", codes.OK)
	w.Ahead.Add(int64(11 * time.Minute))
	w.Want(1, "shop/a", "", codes.NotFound)
	jump(-11 * time.Minute)
	w.Want(1, "shop/a", "", codes.NotFound)
	var report checks.Report
	w.Server.Secrets().Examine(t.Context(), &report)
	found := fmt.Sprint(report.Findings)
	if !strings.Contains(found, "secret shop/a") || !strings.Contains(found, "expired") {
		t.Errorf("findings: %v", report.Findings)
	}
}

func TestSecretWritesAndLists(t *testing.T) {
	w := world.NewSecretsWorld(t)
	write := func(put *secretv1.PutRequest) error {
		return servertest.ErrOf(w.Broker.WriteSecret(t.Context(),
			&secretv1.WriteSecretRequest{Evidence: world.UIDEvidence(1), Put: put}))
	}
	value := []byte(world.SecretValue)
	servertest.WantCode(t, write(&secretv1.PutRequest{Name: "shop/b", Value: value}), codes.PermissionDenied)
	w.Policy("shop/ /uid/1 write")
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
		writers.Wait()
		if won.Load() != want {
			t.Errorf("%d writers succeeded, want %d", won.Load(), want)
		}
	}
	w.Policy("shop/w1 /uid/1 list deny")
	list := func(prefix string) (*secretv1.ListResponse, error) {
		return w.Broker.ListSecretNames(t.Context(),
			&secretv1.ListSecretNamesRequest{Evidence: world.UIDEvidence(1), List: &secretv1.ListRequest{
				Prefix: prefix,
			}})
	}
	if got, err := list("shop/"); err != nil || !slices.Equal(got.Names, []string{"shop/a", "shop/w4"}) {
		t.Errorf("list: %v, %v", got, err)
	}
	servertest.WantCode(t, servertest.ErrOf(list("")), codes.PermissionDenied)

	if got := w.Policy("/ /* read deny"); !strings.Contains(got, "applies to every workload") {
		t.Errorf("warnings: %q", got)
	}
	w.Want(1, "shop/a", "", codes.PermissionDenied)
	w.State.Must(servertest.ErrOf(w.Local.DeleteSecretPolicy(t.Context(), world.SecretPolicy("/ /* read"))))
	w.Want(1, "shop/a", "", codes.OK)
	w.WantNoSecrets(t, nil, world.SecretValue)
}

func TestSecretChanges(t *testing.T) {
	w := world.NewSecretsWorld(t)
	stream, err := w.Broker.Changes(servertest.Context(t))
	w.State.Must(err)
	next := func(want ...string) {
		t.Helper()
		got, err := stream.Recv()
		slices.Sort(got.GetNames())
		if err != nil || !slices.Equal(got.Names, want) {
			t.Fatalf("told of %v, %v; want %v", got, err, want)
		}
	}
	w.State.Must(stream.Send(&secretv1.ChangesRequest{Watch: []string{"bank/x", "bank/y", "mail/z"}}))
	next("bank/x", "bank/y", "mail/z")
	w.Put("bank/other", 0)
	w.Put("bank/y", 0)
	next("bank/y")
	w.Policy("bank/ /uid/1 read")
	next("bank/x", "bank/y")
	w.State.Must(stream.Send(&secretv1.ChangesRequest{Forget: []string{"bank/y"}, Watch: []string{"new"}}))
	next("new")
	w.Put("bank/y", 0)
	w.Put("mail/z", 0)
	next("mail/z")

	greedy, err := w.Broker.Changes(servertest.Context(t))
	w.State.Must(err)
	w.State.Must(greedy.Send(&secretv1.ChangesRequest{Watch: make([]string, 20000)}))
	servertest.WantCode(t, servertest.ErrOf(greedy.Recv()), codes.ResourceExhausted)
	guest, err := secretv1.NewBrokerClient(w.Dial(t, nil)).Changes(servertest.Context(t))
	w.State.Must(err)
	servertest.WantCode(t, servertest.ErrOf(guest.Recv()), codes.Unauthenticated)

	w.State.Must(servertest.ErrOf(w.Admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: w.Node.ID})))
	servertest.WantCode(t, servertest.ErrOf(stream.Recv()), codes.PermissionDenied, "banned")
}

func TestGuardedSecrets(t *testing.T) {
	w := world.NewSecretsWorld(t, func(c *server.Config) {
		c.AdminRoles = map[spiffeid.ID]identity.AdminRole{
			spiffeid.RequireFromPath(c.TrustDomain, "/operator"): identity.AdminOperator,
			spiffeid.RequireFromPath(c.TrustDomain, "/security"): identity.AdminSecurity,
		}
	})
	ctx := t.Context()
	w.RegisterCluster(t)
	entry := func(path string, sel ...string) *adminv1.Entry {
		return &adminv1.Entry{SpiffeId: world.SecretsTD + path, Selectors: sel}
	}
	loose := w.CreateEntry(t, entry("/ns/bank/cron", "agent:kind:join_token", "unix:uid:7"))
	guard := world.SecretPolicy("shop/a /ns/bank/* read guarded")
	servertest.WantCode(t, servertest.ErrOf(w.Local.SetSecretPolicy(ctx, guard)), codes.FailedPrecondition, loose.Id)
	// If the two race, the entry gives nothing.
	w.State.Must(servertest.ErrOf(w.State.SetSecretPolicy(ctx, secret.Policy{
		Prefix: "shop/a", ID: world.SecretsTD + "/ns/bank/*", Can: []secret.Capability{secret.Read}, Guarded: true,
	}, true)))
	w.Want(7, "shop/a", "", codes.PermissionDenied) // nor does the unguarded policy for /uid/7
	w.CreateEntry(t, entry("/ns/bank/app", "agent:id:"+w.Node.ID, "unix:uid:8"))
	w.Want(8, "shop/a", "", codes.OK)

	managed := entry("/ns/bank/x", "k8s:ns:mine")
	managed.ManagedBy = "workloadidentity/main/x"
	for _, e := range []*adminv1.Entry{managed, entry("/ns/{unix:user}/x", "agent:kind:join_token")} {
		servertest.WantCode(t, servertest.ErrOf(w.Admin(t).CreateEntry(ctx, e)), codes.InvalidArgument, "guarded")
	}

	override := w.CreateEntry(t, entry("/sandbox", "k8s:ns:bank", "k8s:sa:guest"))
	moved, keeps := entry("/sandbox", "k8s:ns:other"), entry("/x", "k8s:ns:bank")
	moved.Id, keeps.KeepDefault = override.Id, identity.DefaultLast
	_, key := servertest.NewKey(t)
	operator, security := w.DialAdmin(t, w.Certificate(t, "/operator")), w.DialAdmin(t, w.Certificate(t, "/security"))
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
		{"Secrets/SetSecretPolicy", world.SecretPolicy("/ /me read"), true},
		{"Secrets/SetSecretPolicy", world.SecretPolicy("mail/ /me read guarded"), true},
		{"Secrets/SetSecretPolicy", world.SecretPolicy("shop/b/ /me read"), false},
		{"Mint/MintX509", &adminv1.MintX509Request{SpiffeId: world.SecretsTD + "/ns/bank/x", PublicKey: key}, true},
		{"Mint/MintX509", &adminv1.MintX509Request{SpiffeId: world.SecretsTD + "/ns/banks/x", PublicKey: key}, false},
		{"Mint/MintJWT", &adminv1.MintJWTRequest{SpiffeId: world.SecretsTD + "/ns/bank/x", Audience: []string{
			"a",
		}}, true},
		{"Admin/CreateEntry", entry("/ns/bank/y", "k8s:ns:mine"), true},
		{"Admin/CreateEntry", entry("/ns/b{k8s:sa}/y", "k8s:ns:mine"), true},
		{"Admin/CreateEntry", entry("/ns/{k8s:ns}/y", "k8s:ns:mine"), false},
		{"Admin/CreateEntry", entry("/ns/{k8s:sa}", "k8s:ns:mine"), false},
		{"Admin/CreateEntry", keeps, true},
		{"Admin/GetEntry", &adminv1.NameRequest{Name: override.Id}, false},
		{"Preview/UpdateEntry", moved, true},
		{"Admin/DeleteEntry", &adminv1.NameRequest{Name: override.Id}, true},
		{"Secrets/SetSecretPolicy", world.SecretPolicy("transit/k /cards hmac guarded"), true},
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
			err = security.Invoke(world.Accepting(ctx, "selectors-widened", "guard-removed"),
				service+c.method, c.req, &adminv1.Empty{})
		}
		if err != nil {
			t.Errorf("%s %v failed: %v", c.method, c.req, err)
		}
	}

	w.Policy("all/ /* read")
	agent := secrets.Principal{IDs: []string{w.Node.ID}}
	if _, err := w.Server.Secrets().Authorize(agent, "all/x", secret.Read); err == nil {
		t.Error("an agent's own SVID is allowed")
	}
}
