package server_test

import (
	"encoding/pem"
	"fmt"
	"slices"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/idptest"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/identities/providers"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestPrivateKeyInCAFile(t *testing.T) {
	w, issuer := world.NewApplyWorld(t), idptest.New(t)
	both := slices.Concat(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: []byte("a secret")}), issuer.CA)
	admin, idps := adminv1.NewAdminClient(w.Conn), adminv1.NewProvidersClient(w.Conn)
	add := func(ca []byte, keyReplaced bool) (warnings string) {
		k, err := admin.AddKubeCluster(t.Context(), &adminv1.KubeCluster{
			Name: "edge", Issuer: "https://edge.example.org", Audience: "a", JwksUrl: issuer.URL + "/keys", CaPem: ca,
			NoDefaultId: true, Replace: true, KeyReplaced: keyReplaced,
		})
		w.State.Must(err)
		p, err := idps.AddProvider(t.Context(), &adminv1.AddProviderRequest{
			Provider: &adminv1.Provider{
				Name: "company", Issuer: issuer.URL, CaPem: ca, Login: &adminv1.LoginSettings{},
			},
			Replace: true, KeyReplaced: keyReplaced,
		})
		w.State.Must(err)
		return fmt.Sprint(k.Warnings, p.Warnings)
	}
	stored := func() (*identity.KubeCluster, *identity.Provider) {
		k, _ := w.State.KubeCluster("edge")
		p, _ := w.State.Provider("company")
		return k, p
	}
	want := func(when string, inStore, findings int) {
		t.Helper()
		list, err1 := admin.ListKubeClusters(t.Context(), &adminv1.ListRequest{})
		shown, err2 := idps.GetProvider(t.Context(), &adminv1.ProviderRequest{Name: "company"})
		login, err3 := adminv1.NewLoginClient(w.Dial(t, nil)).DescribeLogin(t.Context(),
			&adminv1.DescribeLoginRequest{})
		served := fmt.Sprint(list, shown, login, w.Export())
		if err1 != nil || err2 != nil || err3 != nil || strings.Contains(strings.ToUpper(served), "PRIVATE") {
			t.Errorf("%s: served %s, %v, %v, %v", when, served, err1, err2, err3)
		}
		k, p := stored()
		var x checks.Report
		w.Services.Providers.Examine(t.Context(), &x)
		if strings.Count(string(k.CAPEM)+string(p.CAPEM), "BEGIN PRIVATE") != inStore ||
			strings.Count(fmt.Sprint(x.Findings), "must be replaced") != findings {
			t.Errorf("%s: stored %s and %s; check says %v", when, k.CAPEM, p.CAPEM, x.Findings)
		}
	}
	if got := add(both, false); strings.Count(got, "was left out") != 2 {
		t.Errorf("the warnings are %s", got)
	}
	want("when it is added", 0, 0)

	k, p := stored()
	oldKube, oldProvider := *k, *p
	oldKube.CAPEM, oldProvider.CAPEM = both, both
	w.State.Must(servertest.ErrOf(w.State.PutKubeCluster(t.Context(), oldKube, true)))
	w.State.Must(servertest.ErrOf(w.State.PutProvider(t.Context(), oldProvider, true)))
	want("as an earlier release stored it", 2, 2)

	cleaner := providers.Cleaner{RPC: w.Services.RPC, Providers: w.Config.State, State: w.Config.State}
	w.State.Must(cleaner.Clean(t.Context()))
	want("after the cleaning", 0, 2)
	revision := w.State.Revision()
	w.State.Must(cleaner.Clean(t.Context()))
	if _, p = stored(); p.Since != oldProvider.Since || w.State.Revision() != revision {
		t.Error("the cleaning ended the sessions, or goes on writing")
	}
	w.WantChanges("", w.Export(), &world.ApplyOptions{})
	w.Apply(w.Export(), &world.ApplyOptions{Owner: "git"})
	add(issuer.CA, false)
	want("after other changes", 0, 2)
	add(issuer.CA, true)
	want("after the key was replaced", 0, 0)
}
