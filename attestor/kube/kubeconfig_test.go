package kube

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"math/big"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"

	"countersign.io/countersign/internal/parse/textfile/textfiletest"
)

// saveKubeconfig writes the files into one folder, and returns the path of the one named config.
func saveKubeconfig(t *testing.T, files map[string]string) string {
	t.Helper()
	dir := t.TempDir()
	for name, text := range files {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return filepath.Join(dir, "config")
}

func kubeconfigText(server, user string) string {
	return fmt.Sprintf(`clusters: [{name: c, cluster: {server: %q, certificate-authority: ca.pem}}]
users: [{name: u, user: {%s}}]
contexts: [{name: x, context: {cluster: c, user: u}}]
current-context: x
`, server, user)
}

func clientPair(t *testing.T, left time.Duration) (cert, key string) {
	t.Helper()
	k, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	tmpl := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(left)}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, k.Public(), k)
	if err != nil {
		t.Fatal(err)
	}
	secret, _ := x509.MarshalECPrivateKey(k)
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})),
		string(pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: secret}))
}

func TestKubeconfigInEveryForm(t *testing.T) {
	f := newFakeAPI(t)
	other, _ := clientPair(t, time.Hour)
	roots := textfiletest.Forms(strings.TrimSpace(other) + string(f.caPEM())) // joined by cat
	for form, raw := range textfiletest.Forms(kubeconfigText(f.URL, "token: t")) {
		c, err := newAPIClient(saveKubeconfig(t, map[string]string{
			"config": string(raw), "ca.pem": string(roots[form]),
		}), nil)
		if err != nil {
			t.Fatalf("%s: %v", form, err)
		}
		res, err := c.http.Get(f.URL + "/version")
		if err != nil {
			t.Fatalf("%s: %v", form, err)
		}
		res.Body.Close()
	}
}

func TestRootsOfAKubeconfig(t *testing.T) {
	root, _ := clientPair(t, time.Hour)
	byFile := kubeconfigText("https://api.test", "token: t")
	inline := strings.Replace(byFile, "certificate-authority: ca.pem",
		"certificate-authority-data: "+base64.StdEncoding.EncodeToString([]byte(root)), 1)
	for name, c := range map[string]struct {
		files map[string]string
		want  string
	}{
		"a file beside it": {map[string]string{"config": byFile, "ca.pem": root}, root},
		"inline":           {map[string]string{"config": inline}, root},
		"a missing file":   {map[string]string{"config": byFile}, ""},
		"no kubeconfig":    {nil, ""},
	} {
		if got := RootsOf(saveKubeconfig(t, c.files)); string(got) != c.want {
			t.Errorf("%s: got %q, want %q", name, got, c.want)
		}
	}
}

func TestKubeconfigNamesTheCause(t *testing.T) {
	cert, key := clientPair(t, time.Hour)
	_, oldKey := clientPair(t, -time.Hour)
	const server, pair = "https://api.test", "client-certificate: cert, client-key: key"
	good := kubeconfigText(server, pair)
	for says, changed := range map[string]map[string]string{
		"":                                    {},
		"invalid YAML at line 2":              {"config": "a: b\n\tsecret: c\n"},
		"no current-context":                  {"config": strings.Replace(good, "current-context: x", "", 1)},
		"defines no cluster":                  {"config": ""},
		"UTF-16":                              {"config": "\xff\xfea"},
		"certificate-authority: line 1":       {"ca.pem": cert[:90]},
		"does not match":                      {"key": oldKey},
		"is encrypted":                        {"key": strings.ReplaceAll(key, "EC PRIVATE", "ENCRYPTED PRIVATE")},
		"client-key has an encoding":          {"key": "\ufeff" + key},
		"token has an encoding that the Kube": {"config": kubeconfigText(server, "tokenFile: token")},
	} {
		files := map[string]string{"config": good, "ca.pem": cert, "cert": cert, "key": key, "token": "\ufeffsecret"}
		for name, text := range changed {
			files[name] = text
		}
		path := saveKubeconfig(t, files)
		credentials := changed["key"] != "" || strings.Contains(changed["config"], "tokenFile")
		if credentials && !sameServer(path, saveKubeconfig(t, map[string]string{
			"config": kubeconfigText(server, "token: t"), "ca.pem": cert,
		})) {
			t.Errorf("%s: new credentials count as another API server", says)
		}
		cfg, err := RESTConfig(path)
		switch {
		case says == "":
			if err != nil || cfg.CAFile == "" || cfg.CertFile == "" {
				t.Errorf("client-go does not follow plain files: %v", err)
			}
		case err == nil || !strings.Contains(err.Error(), says) || strings.Contains(err.Error(), "secret"):
			t.Errorf("%v: want %q", err, says)
		}
	}
}

func TestOnlyTheAPIServerRefusesAnExpiredCertificate(t *testing.T) {
	api := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/refused" {
			w.WriteHeader(http.StatusUnauthorized)
		}
		fmt.Fprint(w, "{}")
	}))
	defer api.Close()
	cert, key := clientPair(t, -time.Hour)
	path := saveKubeconfig(t, map[string]string{
		"config": kubeconfigText(api.URL, "client-certificate: pair, client-key: pair"), "pair": cert + key,
		"ca.pem": string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw})),
	})
	c, err := newAPIClient(path, nil)
	if err != nil {
		t.Fatal(err)
	}
	ask := func(path string) error { return c.call(t.Context(), http.MethodGet, path, nil, new(struct{})) }
	if err := ask("/accepted"); err != nil {
		t.Errorf("by the API server's clock it is valid: %v", err)
	}
	if err := ask("/refused"); !apierrors.IsUnauthorized(err) || !strings.Contains(err.Error(), "expired at") {
		t.Errorf("the cause is not named: %v", err)
	}
	cert, key = clientPair(t, time.Hour)
	if err := os.WriteFile(filepath.Join(filepath.Dir(path), "pair"), []byte(cert+key), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := ask("/refused"); !apierrors.IsUnauthorized(err) || strings.Contains(err.Error(), "expired at") {
		t.Errorf("after the renewal: %v", err)
	}
}

func TestJWKSNamesTheCause(t *testing.T) {
	for says, text := range map[string]string{
		"but PEM":            "-----BEGIN PUBLIC KEY-----\n",
		"invalid at line 3":  "{\n\"keys\": [\n}",
		"invalid at line 1":  "",
		"discovery document": `{"issuer": "https://a", "jwks_uri": "https://a/keys"}`,
		"one key":            `{"kty": "EC"}`,
	} {
		if _, err := parseJWKS([]byte(text)); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%v: want %q", err, says)
		}
	}
}
