package server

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
	"countersign.io/countersign/server/manifest"
	"countersign.io/countersign/server/rpc"
)

// unexplained counts the exported records that the versions in the audit log do not account for. It stays the same
// while every change has both its versions on record. kinds are those of which the log has an earlier version.
func (w *world) unexplained(t *testing.T, conn *grpc.ClientConn) (counts map[string]int, kinds map[string]bool) {
	t.Helper()
	records, err := manifest.Export(t.Context(), conn, "")
	w.state.Must(err)
	counts, kinds = map[string]int{}, map[string]bool{}
	for _, r := range records {
		counts[manifest.Version(r)]++
	}

	actions := map[audit.Action]bool{}
	for _, r := range rpcsOf(w.srv.rpc.Socket) {
		actions[rpc.RowOf(r.method).Action] = true
	}
	for action := range actions {
		for _, e := range w.audit.Find(action, audit.OK) {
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
func (w *world) followVersions(t *testing.T, conn *grpc.ClientConn) func() (kinds map[string]bool) {
	want, _ := w.unexplained(t, conn)
	return func() map[string]bool {
		t.Helper()
		got, kinds := w.unexplained(t, conn)
		if !maps.Equal(got, want) {
			t.Fatalf("the audit log does not explain these records: %v\nwant only %v", got, want)
		}
		return kinds
	}
}

// newVersionsWorld accepts records of every kind.
func newVersionsWorld(t *testing.T) applyWorld {
	return newApplyWorld(t, func(c *Config) {
		c.Federation.Refresher = &fakeFederation{State: storeOf(c), status: map[string]identity.FederationStatus{}}
		c.Federation.DialMember = func(context.Context, identity.Member) (*grpc.ClientConn, error) {
			return nil, identity.ErrUnavailable
		}
	})
}

// applySample stores records of every kind, with every field.
func (w applyWorld) applySample() {
	w.t.Helper()
	sample, err := os.ReadFile("manifest/testdata/all.yaml")
	w.state.Must(err)
	var in manifest.Input
	in.Read("all.yaml", sample)
	w.applyAnyhow(in.Records)
}

func (w applyWorld) applyAnyhow(records []manifest.Record) {
	w.t.Helper()
	options := pruning()
	options.Untried, options.AllowEmpty = true, true
	if res, err := manifest.Apply(w.anyhow(), w.conn, records, options, false); err != nil {
		w.t.Fatalf("applying %d records: %v: %q", len(records), err, res.GetFaults())
	}
}

func (w applyWorld) anyhow() context.Context {
	return accepting(w.t.Context(), rulefile.WarningNames()...)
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
	check := w.followVersions(t, w.conn)
	w.applySample()
	check()
	w.applyAnyhow(nil)
	wantEveryKind(t, check())
}

func TestSingleCallsRecordBothVersionsOfEveryKind(t *testing.T) {
	w := newVersionsWorld(t)
	w.applySample()
	ctx, check := w.anyhow(), w.followVersions(t, w.conn)
	ok := func(_ any, err error) {
		t.Helper()
		w.state.Must(err)
		check()
	}

	admin, id := adminv1.NewAdminClient(w.conn), secretsTD+"/new"
	entry, err := admin.CreateEntry(ctx, &adminv1.Entry{SpiffeId: id, Selectors: []string{"k8s:sa:a", "k8s:ns:a"}})
	ok(entry, err)
	entry.Hint = "changed"
	ok(admin.UpdateEntry(ctx, entry))
	ok(admin.DeleteEntry(ctx, &adminv1.NameRequest{Name: entry.Id}))

	rules := adminv1.NewIntentionsClient(w.conn)
	ok(rules.CreateIntention(ctx, &adminv1.PutIntentionRequest{
		Intention: &meshv1.Intention{From: id, To: id + "2", Action: "allow"},
	}))
	ok(rules.DeleteIntention(ctx, &adminv1.IntentionRequest{Id: "orders"}))

	ok(w.local.SetSecretPolicy(ctx, secretPolicy("new/ /new read")))
	ok(w.local.SetSecretPolicy(ctx, secretPolicy("new/ /new list")))

	acme := adminv1.NewACMEClient(w.conn)
	ok(acme.CreateACMEAccount(ctx, &adminv1.CreateACMEAccountRequest{
		Account: &adminv1.ACMEAccount{Name: "new", SpiffeId: id, DnsNames: []string{"new.example.org"}},
	}))
	ok(acme.DeleteACMEAccount(ctx, &adminv1.DeleteACMEAccountRequest{Name: "printer"}))

	scopes, federations := adminv1.NewScopesClient(w.conn), adminv1.NewFederationClient(w.conn)
	ok(scopes.CreateScope(ctx, teamScope("new")))
	ok(scopes.DeleteScope(ctx, &adminv1.ScopeRequest{Name: "new"}))
	ok(federations.CreateFederation(ctx, putRequest(t, "new.org")))
	ok(federations.DeleteFederation(ctx, &adminv1.DeleteFederationRequest{TrustDomain: "new.org"}))

	ok(adminv1.NewRolesClient(w.conn).DeleteRoleBinding(ctx, &adminv1.DeleteRoleBindingRequest{Name: "staff"}))
	ok(adminv1.NewProvidersClient(w.conn).DeleteProvider(ctx, &adminv1.ProviderRequest{Name: "offline"}))
	ok(admin.DeleteKubeCluster(ctx, &adminv1.NameRequest{Name: "edge"}))
	wantEveryKind(t, check())
}
