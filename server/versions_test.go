package server_test

import (
	"context"
	"maps"
	"os"
	"testing"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/servertest/world"
)

// unexplained counts the exported records that the versions in the audit log do not account for. It stays the same
// while every change has both its versions on record. kinds are those of which the log has an earlier version.
func unexplained(t *testing.T, w *world.World, conn *grpc.ClientConn) (counts map[string]int, kinds map[string]bool) {
	t.Helper()
	records, err := manifest.Export(t.Context(), conn, "")
	w.State.Must(err)
	counts, kinds = map[string]int{}, map[string]bool{}
	for _, r := range records {
		counts[manifest.Version(r)]++
	}

	actions := map[audit.Action]bool{}
	for _, r := range world.RPCsOf(w.Services.RPC.Socket) {
		actions[rpc.RowOf(r.Method).Action] = true
	}
	for action := range actions {
		for _, e := range w.Audit.Find(action, audit.OK) {
			before := e.Details.Get(audit.BeforeKey)
			counts[before]++
			counts[e.Details.Get(audit.AfterKey)]--
			if k := manifest.KindOf(manifest.ReadVersion(before)); k != nil {
				kinds[k.Name] = true
			}
		}
	}
	maps.DeleteFunc(counts, func(version string, n int) bool { return version == "" || n == 0 })
	return counts, kinds
}

// followVersions returns a function that checks the changes since this call.
func followVersions(t *testing.T, w *world.World, conn *grpc.ClientConn) func() (kinds map[string]bool) {
	want, _ := unexplained(t, w, conn)
	return func() map[string]bool {
		t.Helper()
		got, kinds := unexplained(t, w, conn)
		if !maps.Equal(got, want) {
			t.Fatalf("the audit log does not explain these records: %v\nwant only %v", got, want)
		}
		return kinds
	}
}

// newVersionsWorld accepts records of every kind.
func newVersionsWorld(t *testing.T) world.ApplyWorld {
	return world.NewApplyWorld(t, func(c *server.Config) {
		c.Federation.Refresher = &world.FakeFederation{
			State: world.StoreOf(c), Statuses: map[string]identity.FederationStatus{},
		}
		c.Federation.DialMember = func(context.Context, identity.Member) (*grpc.ClientConn, error) {
			return nil, identity.ErrUnavailable
		}
	})
}

// applySample stores records of every kind, with every field.
func applySample(w world.ApplyWorld) {
	w.T.Helper()
	sample, err := os.ReadFile("change/manifest/testdata/all.yaml")
	w.State.Must(err)
	var in manifest.Input
	in.Read("all.yaml", sample)
	applyAnyhow(w, in.Records)
}

func applyAnyhow(w world.ApplyWorld, records []manifest.Record) {
	w.T.Helper()
	options := world.Pruning()
	options.Untried, options.AllowEmpty = true, true
	if res, err := manifest.Apply(anyhow(w), w.Conn, records, options, false); err != nil {
		w.T.Fatalf("applying %d records: %v: %q", len(records), err, res.GetFaults())
	}
}

func anyhow(w world.ApplyWorld) context.Context {
	return world.Accepting(w.T.Context(), rulefile.WarningNames()...)
}

func wantEveryKind(t *testing.T, kinds map[string]bool) {
	t.Helper()
	for _, k := range manifest.Kinds() {
		if !kinds[k.Name] {
			t.Errorf("the audit log has no earlier version of the kind %s", k.Name)
		}
	}
}

func TestApplyRecordsBothVersionsOfEveryKind(t *testing.T) {
	w := newVersionsWorld(t)
	check := followVersions(t, w.World, w.Conn)
	applySample(w)
	check()
	applyAnyhow(w, nil)
	wantEveryKind(t, check())
}

func TestSingleCallsRecordBothVersionsOfEveryKind(t *testing.T) {
	w := newVersionsWorld(t)
	applySample(w)
	ctx, check := anyhow(w), followVersions(t, w.World, w.Conn)
	ok := func(_ any, err error) {
		t.Helper()
		w.State.Must(err)
		check()
	}

	admin, id := adminv1.NewAdminClient(w.Conn), world.SecretsTD+"/new"
	entry, err := admin.CreateEntry(ctx, &adminv1.Entry{SpiffeId: id, Selectors: []string{"k8s:sa:a", "k8s:ns:a"}})
	ok(entry, err)
	entry.Hint = "changed"
	ok(admin.UpdateEntry(ctx, entry))
	ok(admin.DeleteEntry(ctx, &adminv1.NameRequest{Name: entry.Id}))

	rules := adminv1.NewIntentionsClient(w.Conn)
	ok(rules.CreateIntention(ctx, &adminv1.PutIntentionRequest{
		Intention: &meshv1.Intention{From: id, To: id + "2", Action: "allow"},
	}))
	ok(rules.DeleteIntention(ctx, &adminv1.IntentionRequest{Id: "orders"}))

	ok(w.Local.SetSecretPolicy(ctx, world.SecretPolicy("new/ /new read")))
	ok(w.Local.SetSecretPolicy(ctx, world.SecretPolicy("new/ /new list")))

	acme := adminv1.NewACMEClient(w.Conn)
	ok(acme.CreateACMEAccount(ctx, &adminv1.CreateACMEAccountRequest{
		Account: &adminv1.ACMEAccount{Name: "new", SpiffeId: id, DnsNames: []string{"new.example.org"}},
	}))
	ok(acme.DeleteACMEAccount(ctx, &adminv1.DeleteACMEAccountRequest{Name: "printer"}))

	scopes, federations := adminv1.NewScopesClient(w.Conn), adminv1.NewFederationClient(w.Conn)
	ok(scopes.CreateScope(ctx, world.TeamScope("new")))
	ok(scopes.DeleteScope(ctx, &adminv1.ScopeRequest{Name: "new"}))
	ok(federations.CreateFederation(ctx, world.PutRequest(t, "new.org")))
	ok(federations.DeleteFederation(ctx, &adminv1.DeleteFederationRequest{TrustDomain: "new.org"}))

	ok(adminv1.NewRolesClient(w.Conn).DeleteRoleBinding(ctx, &adminv1.DeleteRoleBindingRequest{Name: "staff"}))
	ok(adminv1.NewProvidersClient(w.Conn).DeleteProvider(ctx, &adminv1.ProviderRequest{Name: "offline"}))
	ok(admin.DeleteKubeCluster(ctx, &adminv1.NameRequest{Name: "edge"}))
	wantEveryKind(t, check())
}
