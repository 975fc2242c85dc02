//go:build integration

package consumers

import (
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// startSolver stands in for the pods that cert-manager creates for http-01, which no kubelet runs here. It is also the
// HTTP proxy by which cert-manager checks the answers itself.
func (r *acmeRig) startSolver(k *harness.KubeAPI) (url string) {
	l, err := net.Listen("tcp", "127.0.0.1:"+r.httpPort)
	r.must(err)
	answer := func(w http.ResponseWriter, req *http.Request) {
		var challenges struct {
			Items []struct{ Spec struct{ Token, Key string } }
		}
		if err := k.Do(http.MethodGet, "/apis/acme.cert-manager.io/v1/challenges", nil, &challenges); err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
		}
		for _, ch := range challenges.Items {
			if ch.Spec.Token == path.Base(req.URL.Path) {
				io.WriteString(w, ch.Spec.Key)
			}
		}
	}
	s := &httptest.Server{Listener: l, Config: &http.Server{Handler: http.HandlerFunc(answer)}}
	s.Start()
	r.T.Cleanup(s.Close)
	return s.URL
}

// TestACMECertManager runs cert-manager's controller, 1.21 or later, on a real API server. No package has that program:
// docs/dev/ACME.md says how to build it.
func TestACMECertManager(t *testing.T) {
	harness.Slow(t, "kubernetes", "kubeapi")
	program, crds := os.Getenv("CERT_MANAGER"), os.Getenv("CERT_MANAGER_CRDS")
	if program == "" || crds == "" {
		t.Skip("set CERT_MANAGER to cert-manager's controller, and CERT_MANAGER_CRDS to its folder deploy/crds")
	}
	r, k := newACMERig(t), harness.NewKubeAPI(t)
	kube := k.Terminal()
	kube.OK("kubectl create -f " + crds + " && kubectl wait --for condition=Established crd --all")
	k.Account("default", "default")
	r.must(os.Mkdir(filepath.Join(r.Dir, "cert-manager"), 0o700))
	log, err := os.Create(filepath.Join(r.Dir, "cert-manager", "log"))
	r.must(err)
	defer log.Close()
	_, err = r.Start("cert-manager", append(r.shell.Env, "HTTP_PROXY="+r.startSolver(k)), log, program,
		"--kubeconfig", filepath.Join(k.Dir, "pki", "admin.kubeconfig"), "--leader-elect=false",
		"--metrics-listen-address", harness.FreeAddress(t), "--internal-healthz-listen-address", harness.FreeAddress(t),
		"--dns01-recursive-nameservers", r.dns.Address, "--cluster-issuer-ambient-credentials=false",
		"--feature-gates", "ACMEUseARI=true", "--certificate-request-minimum-backoff-duration", "1s")
	r.must(err)

	lines := r.recipe(r.shell.OK("countersign acme account create shop --id spiffe://example.org/edge/shop "+
		"--dns '*.shop.example.org'"), "cert-manager")
	r.shell.OK("countersign bundle show --format pem > roots.pem")
	kube.OK(lines)
	const certificate = "/apis/cert-manager.io/v1/namespaces/default/certificates/shop"
	want := func(name string) {
		kube.OK(fmt.Sprintf(`kubectl patch certificate shop --type merge `+
			`-p '{"spec": {"commonName": "%s.shop.example.org", "dnsNames": ["%[1]s.shop.example.org"]}}'`, name))
	}
	// issued waits for exactly the nth certificate, so it also shows that none was ordered without need.
	issued := func(n float64) (root string) {
		t.Helper()
		r.Eventually(fmt.Sprint("cert-manager has certificate ", n), func() error {
			var c harness.KubeObject
			var secret struct{ Data map[string][]byte }
			k.Must(http.MethodGet, certificate, nil, &c)
			if ready, _, _ := c.Ready(); ready != "True" || c.At("status", "revision") != n ||
				c.At("status", "acme", "ari", "suggestedWindow") == nil {
				return fmt.Errorf("%v", c.At("status"))
			}
			k.Must(http.MethodGet, "/api/v1/namespaces/default/secrets/shop-tls", nil, &secret)
			root, err = r.verifyChain("shop", secret.Data["tls.crt"])
			return err
		})
		return root
	}
	old := issued(1)

	// The Issuer keeps the old roots.
	r.shell.OK("countersign bundle rotate")
	r.awaitRotation("acme:shop")
	r.awaitRules()
	// cert-manager asks for renewal information at most once an hour.
	kube.OK(`kubectl patch certificate shop --subresource status --type merge ` +
		`-p '{"status": {"acme": {"ari": {"nextCheck": null}}}}'`)
	if issued(2) == old {
		t.Fatal("the renewed certificate is under the old root")
	}
	r.shell.OK("countersign bundle change --ignore acme:shop")
	r.awaitRotation("done")

	// An Issuer that is made again finds its account, although the binding is used up.
	r.shell.OK("countersign bundle show --format pem > roots.pem")
	r.balanceRequests()
	_, issuer, _ := strings.Cut(lines, "\n")
	kube.OK("kubectl delete issuer shop && " + issuer)
	kube.OK("kubectl wait --for condition=Ready issuer shop --timeout 1m")

	r.kill.Store(true)
	want("lost")
	r.Eventually("the order ends with its member, and cert-manager starts again", func() error {
		text := harness.TextOf(t, log.Name())
		if !strings.Contains(text, "Place a new order") || !strings.Contains(text, "Order resource not owned") {
			return errors.New("its log does not say so")
		}
		return nil
	})
	kube.OK("kubectl delete orders --all --wait=false") // as the garbage collector would, which does not run here
	r.Eventually("a new order is valid", func() error {
		var c harness.KubeObject
		if k.Must(http.MethodGet, certificate, nil, &c); c.At("status", "revision") != 3.0 {
			return fmt.Errorf("%v", c.At("status"))
		}
		return nil
	})
	r.restartLost()
	issued(3)

	r.shell.OK("countersign acme account update shop --challenge none")
	r.awaitRules()
	want("unreachable")
	issued(4)
}
