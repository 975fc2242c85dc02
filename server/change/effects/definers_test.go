package effects

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/store"
)

func (w *world) storeDefiner(name, agent string) {
	_, err := w.state.PutLease(w.t.Context(), secret.Lease{
		ID: strings.Repeat("a", 26), Database: "shop", Identity: home + name,
		CreatedAt: w.now, ExpiresAt: w.now.Add(time.Hour), Trouble: secret.LeaseWaits + "of trigger shop.g",
		Selectors: []identity.Selector{
			identity.Selector("agent:id:" + agents + agent), "agent:kind:x509pop", "unix:gid:0", "unix:uid:0",
		},
	})
	w.state.Must(err)
}

func (w *world) listLeases(_ context.Context, req *adminv1.ListLeasesRequest) (*adminv1.ListLeasesResponse, error) {
	out := &adminv1.ListLeasesResponse{}
	for _, l := range w.state.Leases(req.Name) {
		out.Leases = append(out.Leases, &adminv1.Lease{Id: l.ID, Dependents: l.Trouble})
	}
	return out, nil
}

func listDatabases(context.Context, *adminv1.ListDatabasesRequest) (*adminv1.ListDatabasesResponse, error) {
	return &adminv1.ListDatabasesResponse{Databases: []*adminv1.Database{{Name: "shop", Engine: "mariadb"}}}, nil
}

func TestLockedDefinerInADeadDatabaseBlocks(t *testing.T) {
	w := newWorld(t, store.Level, "agent k8s k8s/a one", "definer job k8s/a")
	connections := 0
	w.cfg.ListLeases = func(ctx context.Context, r *adminv1.ListLeasesRequest) (*adminv1.ListLeasesResponse, error) {
		if r.FindDependents {
			connections++
			return nil, identity.ErrUnavailable
		}
		return w.listLeases(ctx, r)
	}
	change := view.ChangeOf(nil, &revocation.Record{ID: home + "job"})
	for want, planner := range []*Planner{w.Planner, w.AskingDatabases()} {
		judge := planner.Judge(t.Context(), view.New(w.state, change))
		for range 2 {
			report := judge(change)
			if got := fmt.Sprint(report.Blocking()); !strings.Contains(got, "trigger shop.g") {
				t.Errorf("the blocking warnings are %s, want one about the trigger", got)
			}
		}
		if connections != want {
			t.Errorf("two changes took %d connections, want %d", connections, want)
		}
	}
}

func TestWithdrawingADefinerWarns(t *testing.T) {
	const (
		breaks = "trigger shop.g"
		stored = "secret database/shop; agent k8s k8s/a one; agent k8s k8s/b two; definer job k8s/a; " +
			"entry job job agent:kind:x509pop,unix:uid:0; policy database/shop job allow read"
	)
	wantWarnings(t, [][3]string{
		{stored, "evict @k8s/a", breaks},
		{stored, "ban @k8s/a", breaks},
		{stored, "evict @k8s/b", ""},
		{stored, "-entry job", breaks},
		{stored, "entry job job agent:kind:x509pop,unix:uid:1", breaks},
		{stored, "entry job job agent:kind:x509pop,unix:uid:0 1h", breaks},
		{stored, "entry job job agent:kind:x509pop,unix:uid:0,unix:gid:0", ""},
		{stored, "-entry job; entry new job agent:kind:x509pop,unix:gid:0", ""},
		{stored, "-policy database/shop job", breaks},
		{stored, "policy database/ * deny read", breaks},
		{stored, "policy database/shop job allow read", ""},
		{stored + "; policy database/shop web allow read", "-policy database/shop web", ""},
	})
}

func TestRevokingADefinerWarns(t *testing.T) {
	w := newWorld(t, store.Level, "agent k8s k8s/a one", "definer job k8s/a")
	for id, want := range map[string]int{home + "job": 1, agents + "k8s/a": 1, home + "web": 0} {
		change := view.ChangeOf(nil, &revocation.Record{ID: id})
		if got := w.Judge(t.Context(), view.New(w.state, change))(change).Warnings; len(got) != want {
			t.Errorf("revoking %s has the warnings %v, want %d", id, got, want)
		}
	}
}
