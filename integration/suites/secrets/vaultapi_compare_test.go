//go:build integration

package secrets

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/server/secrets/vaultapi"
)

// vaultServer is a real Vault or a member's port.
type vaultServer struct {
	*vaultPort
	client     *http.Client
	url, token string
}

type vaultReply struct {
	LeaseID       string `json:"lease_id"`
	LeaseDuration int    `json:"lease_duration"`
	Data          map[string]any
	Warnings      []string
}

// call sends a PUT, or without a body a GET, and requires the status and a part of the answer.
func (s vaultServer) call(status int, text, path, body string) (reply vaultReply) {
	s.T.Helper()
	method := http.MethodPut
	if body == "" {
		method = http.MethodGet
	}
	req, err := http.NewRequestWithContext(s.Ctx, method, s.url+"/v1/"+path, strings.NewReader(body))
	s.must(err)
	req.Header.Set("X-Vault-Token", s.token)
	res, err := s.client.Do(req)
	s.must(err)
	defer res.Body.Close()
	raw, err := io.ReadAll(res.Body)
	if s.must(err); res.StatusCode != status || !strings.Contains(string(raw), text) ||
		len(raw) > 0 && json.Unmarshal(raw, &reply) != nil {
		s.T.Errorf("%s: got %d %s, want %d with %s", req.URL, res.StatusCode, raw, status, text)
	}
	return reply
}

// TestVaultAPILikeVault expects the same answers of a real Vault and of a member.
func TestVaultAPILikeVault(t *testing.T) {
	program := cluster.Tool("vault/bin/vault")
	harness.NeedCondaProgram(t, program)
	v := newVaultPortWith(t, "kv_mount: kv/, database_mount: team/db")
	w := &harness.DBWorld{World: v.World}
	w.Db = harness.NewSQLServer(w, dblogin.PostgreSQL)
	w.Db.Empower()
	v.MustAdmin(w.Db.Add("shop", "--max-logins", "1")...)
	v.MustAdmin("transit", "create", "k")
	v.MustAdmin("transit", "create", "s", "--type", "ed25519")
	shop := "spiffe://" + harness.TrustDomain + "/ns/shop/*"
	v.MustAdmin("secret", "policy", "set", "database/", "--id", shop, "--can", "read")
	v.MustAdmin("secret", "policy", "set", "transit/", "--id", shop, "--can", "encrypt,decrypt,sign,verify,hmac")
	ca, err := os.ReadFile(v.file("ca.pem"))
	v.must(err)
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	defer client.CloseIdleConnections()

	address := harness.FreeAddress(t)
	_, err = v.Start("vault", []string{"HOME=" + v.dir}, nil, program, "server", "-dev", "-dev-no-store-token",
		"-dev-root-token-id=root", "-dev-listen-address="+address,
		"-config", v.write("vault.hcl", "disable_clustering = true"))
	v.must(err)
	vault := vaultServer{v, client, "http://" + address, "root"}
	ours := vaultServer{v, client, "https://" + v.addr, v.jwt}
	vault.awaitOK("secret/config")
	vault.call(204, "", "sys/mounts/kv", `{"type":"kv-v2"}`)
	vault.call(204, "", "sys/mounts/transit", `{"type":"transit"}`)
	vault.call(204, "", "sys/mounts/team/db", `{"type":"database"}`)
	vault.call(200, "", "transit/keys/k", `{}`)
	vault.call(200, "", "transit/keys/s", `{"type":"ed25519"}`)
	vault.call(204, "", "team/db/config/pg", `{"plugin_name":"postgresql-database-plugin","allowed_roles":"shop",
		"connection_url":"postgresql://root@127.0.0.1:`+w.Db.Port()+`/shop"}`)
	vault.call(204, "", "team/db/roles/shop", `{"db_name":"pg","default_ttl":"1h","max_ttl":"1h",
		"creation_statements":"CREATE ROLE \"{{name}}\" LOGIN PASSWORD '{{password}}'"}`)
	vault.awaitOK("kv/config")
	vault.call(200, "", "kv/data/shop/db", `{"data":{"password":"`+vaultPassword+`"}}`)

	for _, s := range []vaultServer{vault, ours} {
		s.call(200, vaultPassword, "kv/data/shop/db", "")
		s.call(404, `{"errors":[]}`, "kv/data/shop/absent", "")
		s.call(200, `"path":"kv/"`, "sys/internal/ui/mounts/kv/shop/db", "")
		s.call(200, `"path":"team/db/"`, "sys/internal/ui/mounts/team/db/creds/shop", "")
		s.useKeys()
		s.useLease(w)
		s.token = "dead"
		s.call(403, `["2 errors occurred:\n\t* permission denied\n\t* invalid token\n\n"]`, "kv/data/shop/db", "")
	}

	// Vault answers 404 for a mount that it lacks only if a policy covers the path, as that of its root token does.
	workload := vault
	workload.token = "workload"
	vault.call(200, "", "auth/token/create", `{"id":"workload","policies":["default"]}`)
	for _, s := range []vaultServer{workload, ours} {
		s.call(403, "permission denied", "kvx/data/shop/db", "")
	}

	w.Shows(false, "cs_", "database", "leases")
	lease := ours.call(200, "", "team/db/creds/shop", "").LeaseID
	ours.call(429, "--max-logins", "team/db/creds/shop", "")
	ours.call(400, "batch_input", "transit/encrypt/k", `{"batch_input":[{"plaintext":"aGk="}]}`)
	ours.call(400, "prehashed", "transit/sign/s", `{"input":"aGk=","prehashed":true}`)
	ours.call(400, "unsupported path", "transit/keys/k/rotate", `{}`)
	ours.call(400, "unsupported hash", "transit/sign/s/sha2-512", `{"input":"aGk="}`)
	stranger := ours
	stranger.token = v.MustAdmin("jwt", "mint", "--id", "spiffe://"+harness.TrustDomain+"/other",
		"--audience", "vault."+harness.TrustDomain)
	stranger.call(403, `["permission denied"]`, "sys/leases/revoke/"+lease, `{}`)
	stranger.call(403, `["permission denied"]`, "transit/encrypt/k", `{"plaintext":"aGk="}`)
	ours.call(200, lease, "sys/leases/renew/"+lease, `{}`)
	stranger.call(403, `["permission denied"]`, "sys/leases/renew/"+lease, `{}`)
	for _, want := range []string{"/ns/shop/", "/other", "belongs to another workload", path.Base(lease)} {
		w.Shows(true, want, "audit", "query", "--action", "database.revoke", "-o", "json")
	}
	w.Shows(true, "/other", "audit", "query", "--action", "database.lookup", "-o", "json")

	// What the largest request makes can be sent back.
	input := strings.Repeat("A", vaultapi.MaxBody-len(`{"plaintext":""}`))
	ours.call(413, "more than", "transit/encrypt/k", `{"plaintext":"AAAA`+input+`"}`)
	sealed := ours.call(200, "", "transit/encrypt/k", `{"plaintext":"`+input+`"}`).Data["ciphertext"]
	ours.call(200, input, "transit/decrypt/k", fmt.Sprintf(`{"ciphertext":%q}`, sealed))
	signature := ours.call(200, "", "transit/sign/s", `{"input":"`+input+`"}`).Data["signature"]
	ours.call(200, `"valid":true`, "transit/verify/s", fmt.Sprintf(`{"input":%q,"signature":%q}`, input, signature))
	ours.call(413, "more than", "transit/decrypt/k", `{"ciphertext":"`+input+input[:8<<10]+`"}`)
}

func (s vaultServer) awaitOK(path string) {
	s.Eventually("Vault serves "+path, func() error {
		req, err := http.NewRequestWithContext(s.Ctx, http.MethodGet, s.url+"/v1/"+path, nil)
		s.must(err)
		req.Header.Set("X-Vault-Token", s.token)
		res, err := s.client.Do(req)
		if err != nil {
			return err
		}
		if res.Body.Close(); res.StatusCode != http.StatusOK {
			return fmt.Errorf("status %d", res.StatusCode)
		}
		return nil
	})
}

func (s vaultServer) useKeys() {
	sealed := s.call(200, `"key_version":1`, "transit/encrypt/k", `{"plaintext":"aGk=","associated_data":"YQ=="}`)
	open := fmt.Sprintf(`{"ciphertext":%q`, sealed.Data["ciphertext"])
	s.call(200, `"plaintext":"aGk="`, "transit/decrypt/k", open+`,"associated_data":"YQ=="}`)
	s.call(400, "", "transit/decrypt/k", open+"}")
	s.call(400, "encryption key not found", "transit/decrypt/absent", open+"}")
	s.call(400, "base64", "transit/encrypt/k", `{"plaintext":"!"}`)
	s.call(400, "missing plaintext", "transit/encrypt/k", `{}`)
	for operation, field := range map[string]string{"sign": "signature", "hmac": "hmac"} {
		made := s.call(200, "", "transit/"+operation+"/s/sha2-256", `{"input":"aGk="}`)
		proof := fmt.Sprintf(`{%q:%q,`, field, made.Data[field])
		s.call(200, `"valid":true`, "transit/verify/s", proof+`"input":"aGk="}`)
		s.call(200, `"valid":false`, "transit/verify/s", proof+`"input":"YQ=="}`)
	}
}

func (s vaultServer) useLease(w *harness.DBWorld) {
	s.call(400, "unknown role", "team/db/creds/absent", "")
	login := s.call(200, `"lease_id":"team/db/creds/shop/`, "team/db/creds/shop", "")
	user, lease := fmt.Sprint(login.Data["username"]), fmt.Sprintf(`{"lease_id":%q`, login.LeaseID)
	s.call(200, "expire_time", "sys/leases/lookup", lease+"}")
	renewed := s.call(200, "max_ttl", "sys/leases/renew", lease+`,"increment":7200}`)
	if renewed.LeaseDuration <= 0 || renewed.LeaseDuration > login.LeaseDuration || !w.Db.Has(user) {
		s.T.Errorf("%s: the renewal gives %d of %d seconds", s.url, renewed.LeaseDuration, login.LeaseDuration)
	}
	s.call(204, "", "sys/leases/revoke", lease+"}")
	s.call(400, "lease not found", "sys/leases/renew", lease+"}")
	s.call(400, "invalid lease", "sys/leases/lookup", lease+"}")
	s.call(204, "", "sys/leases/revoke", lease+"}")
	if w.Shows(false, user, "database", "leases"); w.Db.Has(user) {
		s.T.Errorf("%s: the login has outlasted its lease", s.url)
	}
}
