package identities_test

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
	"countersign.io/countersign/server/servertest/world"
)

func TestBanAfterAnEviction(t *testing.T) {
	w := world.NewRevocationWorld(t)
	w.ProcessEntry(71, "/web")
	a, cert := w.Agent(t, "n7", "")
	earlier, err := w.SvidsThrough(w.Dial(t, cert), 71)
	w.OK(nil, err)
	w.OK(w.Admin(t).EvictAgent(t.Context(), &adminv1.NameRequest{Name: a.ID}))
	w.Agent(t, "n7", "")
	wantCovered(w, earlier, false)
	w.OK(w.Admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: a.ID}))
	wantCovered(w, earlier, true)
	banned, _ := w.State.Agent(a.ID)
	if r, _ := w.State.Revocation(a.ID); r.LogIndex() != banned.Revision {
		t.Errorf("the ban is at index %d and its revocation at %d: want one write", banned.Revision, r.LogIndex())
	}
}

func TestReportOfARemovedKubeCluster(t *testing.T) {
	w := world.NewRevocationWorld(t)
	w.DownstreamEntry(t, "/below")
	name := w.State.KubeClusters()[0].Name
	w.OK(w.Admin(t).DeleteKubeCluster(t.Context(), &adminv1.NameRequest{Name: name}))
	r, err := adminv1.NewRevocationsClient(w.Root).GetRevocation(t.Context(), &adminv1.RevocationRequest{Name: name})
	w.OK(r, err)
	if r.Kind != "kube-cluster" || !strings.Contains(strings.Join(r.Warnings, "\n"), "below feature level 6") {
		t.Errorf("kind %q, warnings %q: want a kube cluster's, and which SVIDs remain", r.Kind, r.Warnings)
	}
	if h := r.Report.TrustHolders; len(h) != 1 || h[0].Name != world.SecretsTD+"/below" || h[0].State != "cannot know" {
		t.Errorf("holders = %v, want the downstream cluster that is not connected", h)
	}

	w.OK(nil, w.State.BeginEpoch(t.Context(), epoch.Break{Cause: epoch.Restart, At: time.Now().AddDate(0, 0, -2)}))
	r, err = adminv1.NewRevocationsClient(w.Root).GetRevocation(t.Context(), &adminv1.RevocationRequest{Name: name})
	w.OK(r, err)
	if strings.Contains(strings.Join(r.Warnings, "\n"), "below feature level 6") {
		t.Errorf("warnings = %q, want none about an upgrade that was two days ago", r.Warnings)
	}
}

func TestDetachedSiteDeletesAnAdoptedRevocation(t *testing.T) {
	w := world.NewRevocationWorld(t)
	operator, security := w.AsScoped("operator"), w.AsScoped("security")
	id := spiffeid.RequireFromString(world.SecretsTD + "/ns/shop/web")
	theirs := revocation.Earlier(id, time.Now(), time.Minute, time.Hour)
	theirs.Revision = 1
	adopted, _ := revocation.Adopt(id.TrustDomain(), 7, &theirs)
	adopted.CreatedAt = theirs.CreatedAt
	w.OK(nil, w.State.AdoptRevocations(t.Context(), []revocation.Record{adopted}))
	_, public := servertest.NewKey(t)
	w.OK(nil, w.State.PutForeign(t.Context(), identity.Foreign{
		Source: identity.SourceUpstream,
		JWT:    []identity.JWTKey{{ID: "above", PublicKey: public, NotAfter: theirs.ExpiresAt}},
	}))
	if err := w.Unrevoke(security, id.String()); err == nil || !strings.Contains(err.Error(), "in the upstream") {
		t.Fatalf("deleting while attached: %v, want to be sent to the upstream", err)
	}
	w.OK(nil, w.State.PutForeign(t.Context(), identity.Foreign{Source: identity.SourceUpstream}))
	w.WantDenied(w.Unrevoke(operator, id.String()), "security")
	w.OK(nil, w.Unrevoke(security, id.String()))
	if w.State.Revocations().Blocks(id, time.Now()) != nil {
		t.Error("the ID is still blocked")
	}
}

func TestBanNamesTheUpstreamCluster(t *testing.T) {
	for _, nested := range []bool{false, true} {
		w := world.NewRevocationWorld(t)
		a, _ := w.Agent(t, "n7", "")
		if nested {
			key := identity.JWTKey{
				ID: "above", PublicKey: w.State.Authorities()[0].PublicKey, NotAfter: time.Now().Add(time.Hour),
			}
			w.OK(nil, w.State.PutForeign(t.Context(),
				identity.Foreign{Source: identity.SourceUpstream, JWT: []identity.JWTKey{key}}))
		}
		preview, err := adminv1.NewPreviewClient(w.Root).BanAgent(t.Context(), &adminv1.NameRequest{Name: a.ID})
		w.OK(preview, err)
		for _, warning := range preview.NamedWarnings {
			if warning.Blocks {
				t.Errorf("the warning %q stops --strict, want the ban to pass", warning.Text)
			}
		}
		w.OK(w.Admin(t).BanAgent(t.Context(), &adminv1.NameRequest{Name: a.ID}))
		r, err := adminv1.NewRevocationsClient(w.Root).GetRevocation(t.Context(),
			&adminv1.RevocationRequest{Name: a.ID})
		w.OK(r, err)
		for _, said := range []string{preview.String(), r.Report.String()} {
			if strings.Contains(said, "upstream cluster") != nested {
				t.Errorf("got %s, want the upstream cluster to be named = %t", said, nested)
			}
		}
	}
}
