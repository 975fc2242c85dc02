package server

import (
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/epoch"
)

func TestBanAfterAnEviction(t *testing.T) {
	w := newRevocationWorld(t)
	w.processEntry(71, "/web")
	a, cert := w.agent(t, "n7", "")
	earlier, err := w.svidsThrough(w.dial(t, cert), 71)
	w.ok(nil, err)
	w.ok(w.admin(t).EvictAgent(t.Context(), &adminv1.NameRequest{Name: a.ID}))
	w.agent(t, "n7", "")
	w.wantCovered(earlier, false)
	w.ok(w.admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: a.ID}))
	w.wantCovered(earlier, true)
	banned, _ := w.state.Agent(a.ID)
	if r, _ := w.state.Revocation(a.ID); r.LogIndex() != banned.Revision {
		t.Errorf("the ban is at index %d and its revocation at %d: want one write", banned.Revision, r.LogIndex())
	}
}

func TestReportOfARemovedKubeCluster(t *testing.T) {
	w := newRevocationWorld(t)
	w.downstreamEntry(t, "/below")
	name := w.state.KubeClusters()[0].Name
	w.ok(w.admin(t).DeleteKubeCluster(t.Context(), &adminv1.NameRequest{Name: name}))
	r, err := adminv1.NewRevocationsClient(w.root).GetRevocation(t.Context(), &adminv1.RevocationRequest{Name: name})
	w.ok(r, err)
	if r.Kind != "kube-cluster" || !strings.Contains(strings.Join(r.Warnings, "\n"), "upgrade from 0.4.0") {
		t.Errorf("kind %q, warnings %q: want a kube cluster's, and which SVIDs remain", r.Kind, r.Warnings)
	}
	if h := r.Report.TrustHolders; len(h) != 1 || h[0].Name != secretsTD+"/below" || h[0].State != "cannot know" {
		t.Errorf("holders = %v, want the downstream cluster that is not connected", h)
	}

	w.ok(nil, w.state.BeginEpoch(t.Context(), epoch.Break{Cause: epoch.Restart, At: time.Now().AddDate(0, 0, -2)}))
	r, err = adminv1.NewRevocationsClient(w.root).GetRevocation(t.Context(), &adminv1.RevocationRequest{Name: name})
	w.ok(r, err)
	if strings.Contains(strings.Join(r.Warnings, "\n"), "upgrade from 0.4.0") {
		t.Errorf("warnings = %q, want none about an upgrade that was two days ago", r.Warnings)
	}
}
