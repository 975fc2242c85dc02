package server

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
	"countersign.io/countersign/server/internal/providers"
	"countersign.io/countersign/server/servertest"
)

func TestPrivateKeyInCAFile(t *testing.T) {
	w, issuer := newApplyWorld(t), idptest.New(t)
	both := slices.Concat(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: []byte("a secret")}), issuer.CA)
	admin, idps := adminv1.NewAdminClient(w.conn), adminv1.NewProvidersClient(w.conn)
	add := func(ca []byte, keyReplaced bool) (warnings string) {
		k, err := admin.AddKubeCluster(t.Context(), &adminv1.KubeCluster{
			Name: "edge", Issuer: "https://edge.example.org", Audience: "a", JwksUrl: issuer.URL + "/keys", CaPem: ca,
			NoDefaultId: true, Replace: true, KeyReplaced: keyReplaced,
		})
		w.state.Must(err)
		p, err := idps.AddProvider(t.Context(), &adminv1.AddProviderRequest{
			Provider: &adminv1.Provider{
				Name: "company", Issuer: issuer.URL, CaPem: ca, Login: &adminv1.LoginSettings{},
			},
			Replace: true, KeyReplaced: keyReplaced,
		})
		w.state.Must(err)
		return fmt.Sprint(k.Warnings, p.Warnings)
	}
	stored := func() (*identity.KubeCluster, *identity.Provider) {
		k, _ := w.state.KubeCluster("edge")
		p, _ := w.state.Provider("company")
		return k, p
	}
	want := func(when string, inStore, findings int) {
		t.Helper()
		list, err1 := admin.ListKubeClusters(t.Context(), &adminv1.ListRequest{})
		shown, err2 := idps.GetProvider(t.Context(), &adminv1.ProviderRequest{Name: "company"})
		login, err3 := adminv1.NewLoginClient(w.dial(t, nil)).DescribeLogin(t.Context(),
			&adminv1.DescribeLoginRequest{})
		served := fmt.Sprint(list, shown, login, w.export())
		if err1 != nil || err2 != nil || err3 != nil || strings.Contains(strings.ToUpper(served), "PRIVATE") {
			t.Errorf("%s: served %s, %v, %v, %v", when, served, err1, err2, err3)
		}
		k, p := stored()
		var x checks.Report
		w.srv.providers.Examine(t.Context(), &x)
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
	w.state.Must(servertest.ErrOf(w.state.PutKubeCluster(t.Context(), oldKube, true)))
	w.state.Must(servertest.ErrOf(w.state.PutProvider(t.Context(), oldProvider, true)))
	want("as an earlier release stored it", 2, 2)

	cleaner := providers.Cleaner{RPC: w.srv.rpc, Providers: w.srv.cfg.State, State: w.srv.cfg.State}
	w.state.Must(cleaner.Clean(t.Context()))
	want("after the cleaning", 0, 2)
	revision := w.state.Revision()
	w.state.Must(cleaner.Clean(t.Context()))
	if _, p = stored(); p.Since != oldProvider.Since || w.state.Revision() != revision {
		t.Error("the cleaning ended the sessions, or goes on writing")
	}
	w.wantChanges("", w.export(), &applyOptions{})
	w.apply(w.export(), &applyOptions{Owner: "git"})
	add(issuer.CA, false)
	want("after other changes", 0, 2)
	add(issuer.CA, true)
	want("after the key was replaced", 0, 0)
}
