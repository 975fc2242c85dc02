//go:build integration

package kube

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	authv1 "k8s.io/api/authentication/v1"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/idptest"
)

// vaultLogins is a member whose port for Vault's clients accepts every kind of token, and a real API server.
type vaultLogins struct {
	*harness.World
	k        *harness.KubeAPI
	pod      harness.KubePod
	dir, url string
	client   *http.Client
}

const (
	vaultLoginID   = "spiffe://" + harness.TrustDomain + "/ns/shop/sa/web"
	vaultLoginPath = "kv/data/shop/db"
	vaultLoginData = `"data":{"data":{"password":"apps/shop/db"}`
)

func TestVaultLogins(t *testing.T) {
	t.Parallel()
	v := newVaultLogins(t)
	v.checkWhatAdminsSee() // first, because the audit log only counts an address's later rejections
	v.callAsSecretsOperator()
	v.callAsCSIProvider()
	v.callAsVaultAction()
	v.checkRestrictions()
	v.checkDuringUpgrade()
	v.checkAccountsIdentity()
	harness.LogsLack(t, v.Dir, "eyJhbGci", "csv1.")
}

func newVaultLogins(t *testing.T) *vaultLogins {
	address := harness.FreeAddress(t)
	v := &vaultLogins{k: harness.NewKubeAPI(t), dir: t.TempDir(), url: "https://" + address + "/v1/"}
	harness.WebPKI(t, v.dir)
	v.World = harness.NewWorld(t, 1, fmt.Sprintf(`vault_api:
  listen: %q
  cert_file: %[2]s/web.pem
  key_file: %[2]s/web.key
  kv_mounts: {kv: apps/, team/infra: infra/}
  kube_audiences: {kube: [%q, vault]}
  kube_account_tokens: [kube]
  providers: [ci]
`, address, v.dir, harness.KubeIssuer))
	v.pod = v.k.Pod("shop", "web-0", "web", "node-1")
	watch := harness.MayWatch()
	watch.Resources = append(watch.Resources, "namespaces")
	harness.Register(v.World, "--jwks-file", v.k.Jwks(),
		"--kubeconfig", v.k.Kubeconfig("member", harness.MayReview(), watch))

	for _, name := range []string{"apps/shop/db", "apps/shop/guarded", "infra/database/orders"} {
		v.MustAdmin("secret", "put", name, "--file", v.write(fmt.Appendf(nil, `{"password":%q}`, name)))
	}
	v.MustAdmin("secret", "policy", "set", "apps/shop/", "--id", vaultLoginID, "--can", "read,list")

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM([]byte(harness.TextOf(t, filepath.Join(v.dir, "ca.pem"))))
	v.client = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	t.Cleanup(v.client.CloseIdleConnections)
	return v
}

func (v *vaultLogins) write(data []byte) string {
	file := filepath.Join(v.dir, "input")
	if err := os.WriteFile(file, data, 0o600); err != nil {
		v.T.Fatal(err)
	}
	return file
}

// try sends "METHOD path [body]", and fails unless the answer has the status and the text.
func (v *vaultLogins) try(status int, text, token, line string) ([]byte, error) {
	parts := append(strings.SplitN(line, " ", 3), "")
	req, err := http.NewRequestWithContext(v.Ctx, parts[0], v.url+parts[1], strings.NewReader(parts[2]))
	if err != nil {
		return nil, err
	}
	req.Header.Set("X-Vault-Token", token)
	res, err := v.client.Do(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()

	body, err := io.ReadAll(res.Body)
	if err == nil && (res.StatusCode != status || !strings.Contains(string(body), text)) {
		err = fmt.Errorf("%s: got %d %s, want %d with %s", parts[1], res.StatusCode, body, status, text)
	}
	return body, err
}

func (v *vaultLogins) expect(status int, text, token, line string) []byte {
	v.T.Helper()
	body, err := v.try(status, text, token, line)
	if err != nil {
		v.T.Fatal(err)
	}
	return body
}

func (v *vaultLogins) await(status int, text, token, line string) {
	v.T.Helper()
	v.Eventually(line, func() error {
		_, err := v.try(status, text, token, line)
		return err
	})
}

// tokenFrom makes a login or a renewal, and checks the fields from which clients plan the next one.
func (v *vaultLogins) tokenFrom(token, line string) string {
	v.T.Helper()
	var answer struct {
		Auth struct {
			Token   string `json:"client_token"`
			Seconds int    `json:"lease_duration"`
		}
	}
	err := json.Unmarshal(v.expect(200, `"renewable":true`, token, line), &answer)
	if err != nil || answer.Auth.Token == "" || answer.Auth.Seconds <= 0 {
		v.T.Fatalf("the answer has no token with a lifetime: %v", err)
	}
	return answer.Auth.Token
}

func vaultLoginLine(method, mount, jwt string) string {
	return fmt.Sprintf(`%s auth/%s/login {"role":"web","jwt":%q}`, method, mount, jwt)
}

func (v *vaultLogins) logIn(jwt string) string {
	v.T.Helper()
	return v.tokenFrom("", vaultLoginLine("POST", "kubernetes", jwt))
}

func (v *vaultLogins) wantRejected(jwt string) {
	v.T.Helper()
	v.expect(403, `{"errors":["permission denied"]}`, "", vaultLoginLine("POST", "jwt", jwt))
}

// requestToken asks for a token of shop/web. Without audiences, it is for the API server.
func (v *vaultLogins) requestToken(seconds int64, bound *authv1.BoundObjectReference, audiences ...string) string {
	request := &authv1.TokenRequest{
		Spec: authv1.TokenRequestSpec{ExpirationSeconds: &seconds, BoundObjectRef: bound, Audiences: audiences},
	}
	v.k.Must(http.MethodPost, "/api/v1/namespaces/shop/serviceaccounts/web/token", request, request)
	return request.Status.Token
}

// callAsSecretsOperator makes the calls of the Vault Secrets Operator 1.4.1 for a VaultStaticSecret. It shares one
// login between the secrets of an account, with a token that lasts ten minutes and names no pod.
func (v *vaultLogins) callAsSecretsOperator() {
	v.expect(200, `"sealed":false`, "", "GET sys/seal-status")
	token := v.tokenFrom("", vaultLoginLine("PUT", "kubernetes/prod", v.requestToken(600, nil, "vault")))
	token = v.tokenFrom(token, `PUT auth/token/renew-self {"increment":0}`)
	for range 200 { // twice what one address may send at once as a stranger
		v.expect(200, vaultLoginData, token, "GET "+vaultLoginPath)
	}
	v.expect(200, `"version":1`, token, "GET "+vaultLoginPath+"?version=1")

	// After a denial, it asks whether its token is still valid.
	v.expect(403, "permission denied", token, "GET team/infra/data/database/orders")
	v.expect(200, vaultLoginID, token, "GET auth/token/lookup-self")
	v.expect(204, "", token, "PUT auth/token/revoke-self")
	v.expect(403, "invalid token", token, "GET "+vaultLoginPath)
}

// callAsCSIProvider makes the calls of Vault's CSI provider 1.7.4. When its cached token gets status 403, it logs in
// with a pod's token for the API server, and still sends the old token.
func (v *vaultLogins) callAsCSIProvider() {
	const old = "hvs.from-before-the-switch"
	v.expect(403, "permission denied", old, "GET "+vaultLoginPath)
	jwt := v.requestToken(900, &authv1.BoundObjectReference{Kind: "Pod", APIVersion: "v1", Name: v.pod.Name})
	token := v.tokenFrom(old, vaultLoginLine("POST", "kubernetes", jwt))
	v.expect(200, vaultLoginData, token, "GET "+vaultLoginPath)
}

// callAsVaultAction makes the calls of vault-action 3.4.0 with the method jwt. By default, the job's token is for the
// URL of the repository's owner.
func (v *vaultLogins) callAsVaultAction() {
	const audience, id = "https://github.com/acme", "spiffe://" + harness.TrustDomain + "/ci/shop"
	ci, unlisted := idptest.New(v.T), idptest.New(v.T)
	for name, i := range map[string]*idptest.Issuer{"ci": ci, "unlisted": unlisted} {
		v.MustAdmin("idp", "add", name, "--issuer", i.URL, "--audience", audience, "--jwks-file", v.write(i.JWKS()),
			"--require", "owner=acme")
		v.MustAdmin("entry", "create", "-s", "idp:name:"+name, "-s", "idp:claim:repository:acme/shop", "--id", id)
	}
	v.MustAdmin("secret", "policy", "set", "infra/", "--id", id, "--can", "read")
	job := func(i *idptest.Issuer, repository string) string {
		return i.Token(map[string]any{"aud": audience, "owner": "acme", "repository": repository})
	}

	token := v.tokenFrom("", vaultLoginLine("POST", "github-actions", job(ci, "acme/shop")))
	v.expect(200, `"data":{"data":{"password":"infra/database/orders"}`, token, "GET team/infra/data/database/orders")
	v.expect(404, "", token, "GET team/infra/data/absent") // for ignoreNotFound
	v.expect(403, "permission denied", token, "GET "+vaultLoginPath)
	v.wantRejected(job(ci, "acme/other"))
	v.wantRejected(job(unlisted, "acme/shop"))
	v.Eventually("the member logs the reason", func() error {
		if !strings.Contains(harness.TextOf(v.T, filepath.Join(v.Members[0].Dir, "log")), "vault_api.providers") {
			return errors.New("the log does not name the setting")
		}
		return nil
	})
}

// checkRestrictions has three tokens with one ID ask for what its policies allow.
func (v *vaultLogins) checkRestrictions() {
	own, further := v.logIn(v.k.Token(v.pod, "countersign")), v.logIn(v.k.Token(v.pod, "vault"))
	account := v.logIn(v.requestToken(3600, nil, "countersign"))
	allow := func(prefix string, flags ...string) {
		v.MustAdmin(append([]string{"secret", "policy", "set", prefix, "--id", vaultLoginID, "--can"}, flags...)...)
	}
	v.MustAdmin("transit", "create", "open")
	v.MustAdmin("transit", "create", "guarded")
	allow("transit/open", "encrypt")
	allow("transit/guarded", "encrypt", "--guarded")
	allow("apps/shop/guarded", "read,list", "--guarded")
	allow("database/", "read")
	allow("database/guarded", "read", "--guarded")

	for line, statuses := range map[string][3]int{
		"GET " + vaultLoginPath:                             {200, 200, 200},
		"GET kv/data/shop/guarded":                          {200, 403, 403},
		"GET kv/metadata/shop/guarded":                      {200, 403, 403},
		`POST transit/encrypt/open {"plaintext":"AA=="}`:    {200, 200, 403},
		`POST transit/encrypt/guarded {"plaintext":"AA=="}`: {200, 403, 403},
		"GET database/creds/absent":                         {400, 400, 403},

		`PUT sys/leases/lookup {"lease_id":"database/creds/absent/a"}`:  {400, 400, 403},
		`PUT sys/leases/lookup {"lease_id":"database/creds/guarded/a"}`: {400, 403, 403},
		"PUT sys/leases/revoke/database/creds/absent/a":                 {204, 204, 403},
		"PUT sys/leases/revoke/database/creds/guarded/a":                {204, 403, 403},
	} {
		for i, token := range []string{own, further, account} {
			v.expect(statuses[i], "", token, line)
		}
	}
	v.expect(200, `["db","guarded"]`, own, "LIST kv/metadata/shop")
	v.expect(200, `["db"]`, further, "LIST kv/metadata/shop")
	v.expect(200, `["db"]`, account, "LIST kv/metadata/shop")
}

// checkDuringUpgrade shows the Vault tokens of an upgraded member to a member of the last release. That member lacks
// the settings that admit the restricted ones, so it must reject them.
func (v *vaultLogins) checkDuringUpgrade() {
	w := harness.NewWorldOf(v.T, harness.BuildRelease(v.T, harness.LastCommit), 2, "")
	harness.Register(w, "--jwks-file", v.k.Jwks(),
		"--kubeconfig", v.k.Kubeconfig("mixed", harness.MayReview(), harness.MayWatch()))
	w.MustAdmin("secret", "put", "shop/db", "--file", v.write([]byte("value")))
	w.MustAdmin("secret", "policy", "set", "shop/", "--id", vaultLoginID, "--can", "read")

	openPort := func(m *cluster.Member, settings string) *vaultLogins {
		address := harness.FreeAddress(v.T)
		m.Kill()
		harness.Change(v.T, filepath.Join(m.Dir, "server.yaml"), func(file []byte) []byte {
			return fmt.Appendf(file, "\nvault_api: {listen: %q, cert_file: %s/web.pem, key_file: %[2]s/web.key, %s}\n",
				address, v.dir, settings)
		})
		if err := w.RestartMember(w.Ctx, m); err != nil {
			v.T.Fatal(err)
		}
		return &vaultLogins{World: w, url: "https://" + address + "/v1/", client: v.client}
	}
	old := openPort(w.Members[0], "")
	w.Members[1].Bin = filepath.Join(harness.Bin, "countersign")
	upgraded := openPort(w.Members[1], "kube_audiences: {kube: [vault]}, kube_account_tokens: [kube]")

	const read = "GET secret/data/shop/db"
	ordinary := v.k.Token(v.pod, "countersign")
	upgraded.await(200, "", "", vaultLoginLine("POST", "kubernetes", ordinary))
	old.await(200, "value", upgraded.logIn(ordinary), read)
	for _, restricted := range []string{v.k.Token(v.pod, "vault"), v.requestToken(600, nil, "countersign")} {
		token := upgraded.logIn(restricted)
		upgraded.await(200, "value", token, read)
		old.expect(403, "permission denied", token, read)
	}
}

func (v *vaultLogins) checkWhatAdminsSee() {
	v.wantRejected(v.k.Token(v.pod, "registry"))
	v.wantRejected(v.requestToken(3601, nil))
	prints := func(text string, args ...string) {
		v.Eventually(text, func() error {
			cmd := exec.CommandContext(v.Ctx, filepath.Join(v.Bin, "countersign"), args...)
			cmd.Env = append(os.Environ(), "COUNTERSIGN_ADMIN_SOCKET="+v.Members[0].Socket)
			if out, _ := cmd.CombinedOutput(); !strings.Contains(strings.Join(strings.Fields(string(out)), " "), text) {
				return fmt.Errorf("%v printed %s", args, out)
			}
			return nil
		})
	}

	for _, setting := range []string{"kube_audiences", "kube_account_tokens"} {
		prints("vault_api."+setting, "audit", "query", "--action", "secret.login", "--outcome", "refused",
			"-o", "wide")
	}
	v.expect(200, vaultLoginData, v.logIn(v.requestToken(600, nil)), "GET "+vaultLoginPath)
	prints("k8s:sa:web", "audit", "query", "--action", "secret.read", "-o", "json")
	prints("credentials for Kubernetes", "check", "-o", "json")
	prints("audience of the API server", "kube", "add", "other", "--issuer", "https://other.test",
		"--audience", "https://other.test", "--jwks-file", v.k.Jwks(), "--no-default-id", "--strict")
}

// checkAccountsIdentity shows that a login follows its namespace's labels, and that a deleted account cannot log in.
func (v *vaultLogins) checkAccountsIdentity() {
	token, unused := v.logIn(v.requestToken(600, nil)), v.requestToken(600, nil, "vault")
	v.MustAdmin("entry", "create", "-s", "k8s:cluster:kube", "-s", "k8s:ns-label:stage:quarantine",
		"--id", "spiffe://"+harness.TrustDomain+"/quarantine")
	v.await(200, vaultLoginData, token, "GET "+vaultLoginPath)

	labels := harness.KubeObject{"metadata": harness.KubeObject{"labels": harness.KubeObject{"stage": "quarantine"}}}
	if err := v.k.Patch("/api/v1/namespaces/shop", labels); err != nil {
		v.T.Fatal(err)
	}
	v.await(403, `["permission denied"]`, token, "GET "+vaultLoginPath)

	v.k.Must(http.MethodDelete, "/api/v1/namespaces/shop/serviceaccounts/web", struct{}{}, nil)
	v.Eventually("the deleted account is rejected", func() error {
		_, err := v.try(403, "permission denied", "", vaultLoginLine("POST", "kubernetes", unused))
		return err
	})
}
