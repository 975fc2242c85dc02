//go:build integration

package secrets

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// vaultPort is a member with the port for Vault's clients. Its workload shop/web may read shop/ and not bank/.
type vaultPort struct {
	*harness.World
	dir, addr, jwt string
}

const vaultPassword = "correct-horse-battery"

func newVaultPort(t *testing.T) *vaultPort { return newVaultPortWith(t, "") }

func newVaultPortWith(t *testing.T, settings string) *vaultPort {
	v := &vaultPort{dir: t.TempDir(), addr: harness.FreeAddress(t)}
	harness.WebPKI(t, v.dir)
	v.World = harness.NewWorld(t, 1, fmt.Sprintf("vault_api: {listen: %q, cert_file: %q, key_file: %q, %s}\n",
		v.addr, v.file("web.pem"), v.file("web.key"), settings))
	id := "spiffe://" + harness.TrustDomain + "/ns/shop/sa/web"
	for _, s := range [][2]string{
		{"shop/db", `{"password":"old"}`}, {"shop/db", `{"password":"` + vaultPassword + `"}`},
		{"shop/api/key", "text"}, {"bank/db", `{"password":"not for the shop"}`},
	} {
		v.MustAdmin("secret", "put", s[0], "--file", v.write("value", s[1]))
	}
	v.MustAdmin("secret", "policy", "set", "shop/", "--id", id, "--can", "read,list")
	v.MustAdmin("x509", "mint", "--id", id, "--write", v.file("svid"))
	v.jwt = strings.TrimSpace(v.MustAdmin("jwt", "mint", "--id", id, "--audience", "vault."+harness.TrustDomain))
	v.write("pod-token", v.Token("web", "node-1"))
	return v
}

func (v *vaultPort) file(name string) string { return filepath.Join(v.dir, name) }

func (v *vaultPort) write(name, text string) string {
	if err := os.WriteFile(v.file(name), []byte(text), 0o600); err != nil {
		v.T.Fatal(err)
	}
	return v.file(name)
}

// run runs a client in an environment that names this member and nothing of the user's. It returns the client's output,
// or its complaints with the error.
func (v *vaultPort) run(env []string, argv ...string) (string, error) {
	ctx, cancel := context.WithTimeout(v.Ctx, 5*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, argv[0], argv[1:]...)
	cmd.Env = append([]string{
		"PATH=" + os.Getenv("PATH"), "HOME=" + v.dir,
		"VAULT_ADDR=https://" + v.addr, "VAULT_CACERT=" + v.file("ca.pem"),
	}, env...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return string(out) + stderr.String(), err
	}
	return strings.TrimSpace(string(out)), nil
}

// TestVaultAPIClients has clients that are not ours read one secret, and be refused another.
func TestVaultAPIClients(t *testing.T) {
	if harness.SlowEnabled() {
		harness.Slow(t, "vaultclients-slow", "spring") // before the member's time limit starts
	}
	v := newVaultPort(t)
	const scripts = "testdata/vaultclients/"
	built, slow := cluster.Tool("vaultclients"), cluster.Tool("vaultclients-slow")
	cert := []string{"VAULT_CLIENT_CERT=" + v.file("svid/svid.pem"), "VAULT_CLIENT_KEY=" + v.file("svid/key.pem")}
	jwt := []string{"JWT_SVID=" + v.jwt, "PYTHONPATH=" + built + "/python"}
	pod := []string{"POD_TOKEN_FILE=" + v.file("pod-token"), "NODE_EXTRA_CA_CERTS=" + v.file("ca.pem"),
		"NODE_PATH=" + built + "/node_modules"}
	// External Secrets insists on a kubeconfig, and does not use it here.
	jwt = append(jwt, "KUBECONFIG="+v.write("kubeconfig", `{"current-context": "c", "contexts": [{"name": "c",
		"context": {"cluster": "c"}}], "clusters": [{"name": "c", "cluster": {"server": "https://`+v.addr+`"}}]}`))
	for _, c := range []struct {
		name    string
		slow    bool
		env     []string
		command string
	}{
		{"vault-api", false, cert, built + "/bin/goclients vault"},
		{"openbao-api", false, cert, built + "/bin/goclients openbao"},
		{"hvac", false, jwt, "python3 " + scripts + "read.py"},
		{"node-vault", false, pod, "node " + scripts + "read.js"},
		{"external-secrets", true, jwt, slow + "/bin/externalsecrets"},
		{"spring", true, pod, "java -cp " + cluster.Tool("spring") + "/* " + scripts + "spring/Read.java"},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.slow {
				harness.Slow(t)
			}
			if out, err := v.run(c.env, strings.Fields(c.command)...); err != nil || out != vaultPassword+" 403" {
				t.Errorf("%v: %s", err, out)
			}
		})
	}
	token := []string{"VAULT_TOKEN=" + v.jwt}
	expect := func(t *testing.T, ok bool, text string, argv ...string) {
		t.Helper()
		out, err := v.run(token, argv...)
		if (err == nil) != ok || !strings.Contains(out, text) || !ok && strings.Contains(out, vaultPassword) {
			t.Errorf("%v: %v: %s", argv, err, out)
		}
	}
	t.Run("vault", func(t *testing.T) {
		vault := cluster.Tool("vault/bin/vault")
		harness.NeedCondaProgram(t, vault)
		expect(t, true, vaultPassword, vault, "kv", "get", "secret/shop/db")
		expect(t, true, "api/\ndb", vault, "kv", "list", "secret/shop")
		expect(t, true, "current_version", vault, "kv", "metadata", "get", "secret/shop/db")
		expect(t, true, "Sealed", vault, "status")
		expect(t, false, "permission denied", vault, "kv", "get", "secret/bank/db")
		expect(t, false, "wrapping is not supported", vault, "kv", "get", "-wrap-ttl=1m", "secret/shop/db")
	})
	t.Run("consul-template", func(t *testing.T) {
		harness.Slow(t)
		render := func(name string) []string {
			text := `{{ with secret "secret/` + name + `" }}{{ .Data.data.password }}{{ end }}`
			return []string{
				slow + "/bin/consul-template", "-once", "-dry", "-vault-retry=false", "-consul-addr", v.addr,
				"-template", v.write("template", text) + ":" + v.file("rendered"),
			}
		}
		expect(t, true, vaultPassword, render("shop/db")...)
		expect(t, false, "permission denied", render("bank/db")...)
	})
	if uses := v.MustAdmin("secret", "uses", "shop/db"); !strings.Contains(uses, "/ns/shop/sa/web") {
		t.Errorf("the reads are not on record:\n%s", uses)
	}
	for _, leak := range []string{vaultPassword, v.jwt, "csv1."} {
		harness.LogsLack(t, v.Dir, leak)
	}
}

// TestVaultAPIUnservedMount shows that a mount which the settings lack is denied, and that an admin can find out why.
func TestVaultAPIUnservedMount(t *testing.T) {
	t.Parallel()
	v := newVaultPort(t)
	call := v.client()
	pod := call(200, "POST", "auth/kubernetes/login", "", `{"jwt":"`+v.Token("web", "node-1")+`"}`).Auth.Token
	call(404, "GET", "secret/data/shop/absent", v.jwt, "")

	const requests = 100 // far more than the audit log records of one address in a minute
	began := time.Now()
	for range requests {
		call(403, "GET", "infra/data/private-name", pod, "")
	}
	flooded := time.Since(began) < time.Minute

	call(403, "GET", "team/data/private-name", v.jwt, "")
	var records string
	v.Eventually("the last request is on record", func() error {
		records = v.MustAdmin("audit", "query", "--action", "secret.read", "--outcome", "refused", "-o", "json")
		if !strings.Contains(records, `"team/"`) {
			return fmt.Errorf("the records are %s", records)
		}
		return nil
	})
	if n := strings.Count(records, `"infra/"`); n == 0 || (flooded && n >= requests) {
		t.Errorf("%d requests left %d records, want some but not all", requests, n)
	}
	if strings.Contains(records, "private-name") {
		t.Errorf("the records have the whole path:\n%s", records)
	}

	v.Eventually("check names the mount and the setting", func() error {
		call(403, "GET", "infra/data/private-name", pod, "")
		out, _ := v.Admin(v.Ctx, "check", "-o", "json")
		for _, want := range []string{`\"infra/\"`, "vault_api.kv_mounts", "/ns/shop/sa/web", "fix the cause"} {
			if !strings.Contains(strings.ToLower(out), want) {
				return fmt.Errorf("the output lacks %s: %s", want, out)
			}
		}
		return nil
	})
}
