package member

import (
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestCheckNamesRefusedVaultClients(t *testing.T) {
	t.Parallel()
	w := &doorWorld{acmeWorld: &acmeWorld{t: t, dir: shortDir(t)}}
	web := httptest.NewTLSServer(nil) // for its certificate
	web.Close()
	key, err := x509.MarshalPKCS8PrivateKey(web.TLS.Certificates[0].PrivateKey)
	w.must(err)
	settings := fmt.Sprintf("vault_api: {listen: %q, cert_file: %s, key_file: %s}\n", freeAddress(t),
		w.write("web.pem", pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: web.Certificate().Raw})),
		w.write("web.key", pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})))
	m := startHere(t, w.dir, "ca-1", settings, keepLeader)
	w.members = append(w.members, m)
	t.Cleanup(func() { w.stop(0) })

	cluster := w.issuer("main")
	w.ok(m.adminClient(t).AddKubeCluster(t.Context(), &adminv1.KubeCluster{
		Name: "main", Issuer: cluster.url(), Audience: "countersign", Jwks: cluster.jwks(), NoDefaultId: true,
	}))

	const want = `namespace shop in kube cluster main: a pod with the service account "web" keeps asking for an ` +
		"identity, but no entry matches it"
	until(t, "check names the client", func() bool {
		code, _, err := w.vault(m, nil, "", "auth/kubernetes/login", loginBody(cluster.podToken("web")))
		if err != nil || code == http.StatusOK {
			t.Fatalf("the login ended with the status %d and the error %v, want a refusal", code, err)
		}
		return strings.Contains(m.notices(t, "refused-workloads"), want)
	})

	w.ok(m.adminClient(t).CreateEntry(t.Context(), &adminv1.Entry{
		Selectors: []string{"k8s:cluster:main", "k8s:ns:shop"}, SpiffeId: "spiffe://leak.test/web",
	}))
	if got := m.notices(t, "refused-workloads"); strings.Contains(got, want) {
		t.Errorf("after the repair, check reports %q, want no notice about the pod", got)
	}
}
