package server

import (
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/epoch"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/servertest"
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
	if r.Kind != "kube-cluster" || !strings.Contains(strings.Join(r.Warnings, "\n"), "below feature level 6") {
		t.Errorf("kind %q, warnings %q: want a kube cluster's, and which SVIDs remain", r.Kind, r.Warnings)
	}
	if h := r.Report.TrustHolders; len(h) != 1 || h[0].Name != secretsTD+"/below" || h[0].State != "cannot know" {
		t.Errorf("holders = %v, want the downstream cluster that is not connected", h)
	}

	w.ok(nil, w.state.BeginEpoch(t.Context(), epoch.Break{Cause: epoch.Restart, At: time.Now().AddDate(0, 0, -2)}))
	r, err = adminv1.NewRevocationsClient(w.root).GetRevocation(t.Context(), &adminv1.RevocationRequest{Name: name})
	w.ok(r, err)
	if strings.Contains(strings.Join(r.Warnings, "\n"), "below feature level 6") {
		t.Errorf("warnings = %q, want none about an upgrade that was two days ago", r.Warnings)
	}
}

func TestDetachedSiteDeletesAnAdoptedRevocation(t *testing.T) {
	w := newRevocationWorld(t)
	operator, security := w.asScoped("operator"), w.asScoped("security")
	id := spiffeid.RequireFromString(secretsTD + "/ns/shop/web")
	theirs := revocation.Earlier(id, time.Now(), time.Minute, time.Hour)
	theirs.Revision = 1
	adopted, _ := revocation.Adopt(id.TrustDomain(), 7, &theirs)
	adopted.CreatedAt = theirs.CreatedAt
	w.ok(nil, w.state.AdoptRevocations(t.Context(), []revocation.Record{adopted}))
	_, public := servertest.NewKey(t)
	w.ok(nil, w.state.PutForeign(t.Context(), identity.Foreign{
		Source: identity.SourceUpstream,
		JWT:    []identity.JWTKey{{ID: "above", PublicKey: public, NotAfter: theirs.ExpiresAt}},
	}))
	if err := w.unrevoke(security, id.String()); err == nil || !strings.Contains(err.Error(), "in the upstream") {
		t.Fatalf("deleting while attached: %v, want to be sent to the upstream", err)
	}
	w.ok(nil, w.state.PutForeign(t.Context(), identity.Foreign{Source: identity.SourceUpstream}))
	w.wantDenied(w.unrevoke(operator, id.String()), "security")
	w.ok(nil, w.unrevoke(security, id.String()))
	if w.state.Revocations().Blocks(id, time.Now()) != nil {
		t.Error("the ID is still blocked")
	}
}

func TestBanNamesTheUpstreamCluster(t *testing.T) {
	for _, nested := range []bool{false, true} {
		w := newRevocationWorld(t)
		a, _ := w.agent(t, "n7", "")
		if nested {
			key := identity.JWTKey{
				ID: "above", PublicKey: w.state.Authorities()[0].PublicKey, NotAfter: time.Now().Add(time.Hour),
			}
			w.ok(nil, w.state.PutForeign(t.Context(),
				identity.Foreign{Source: identity.SourceUpstream, JWT: []identity.JWTKey{key}}))
		}
		preview, err := adminv1.NewPreviewClient(w.root).BanAgent(t.Context(), &adminv1.NameRequest{Name: a.ID})
		w.ok(preview, err)
		for _, warning := range preview.NamedWarnings {
			if warning.Blocks {
				t.Errorf("the warning %q stops --strict, want the ban to pass", warning.Text)
			}
		}
		w.ok(w.admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: a.ID}))
		r, err := adminv1.NewRevocationsClient(w.root).GetRevocation(t.Context(),
			&adminv1.RevocationRequest{Name: a.ID})
		w.ok(r, err)
		for _, said := range []string{preview.String(), r.Report.String()} {
			if strings.Contains(said, "upstream cluster") != nested {
				t.Errorf("got %s, want the upstream cluster to be named = %t", said, nested)
			}
		}
	}
}
