//go:build integration

package consumers

import (
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// blockAfter returns the first fenced block after some words in a page of the manual.
func blockAfter(t *testing.T, page, words string) string {
	t.Helper()
	fenced := regexp.MustCompile("(?s)" + regexp.QuoteMeta(words) + ".*?```\\w+\n(.*?)```")
	block := fenced.FindStringSubmatch(harness.TextOf(t, "../docs/"+page))
	if block == nil {
		t.Fatalf("%s has no block after %q", page, words)
	}
	return block[1]
}

// adminEnv is the environment of Vault's administrator.
func (v *realVault) adminEnv() []string {
	return []string{
		"PATH=" + strings.Join([]string{
			harness.Bin, cluster.Tool("vault/bin"), cluster.Tool("kubernetes/bin"), os.Getenv("PATH"),
		}, ":"),
		"HOME=" + v.dir, "VAULT_ADDR=https://" + v.address, "VAULT_CACERT=" + v.caFile,
		"VAULT_TOKEN=" + harness.TextOf(v.t, v.token),
	}
}

// runWithPolicy runs a script with a token that has only this policy.
func (v *realVault) runWithPolicy(policy, script string) ([]byte, error) {
	v.do(http.MethodPut, "sys/policies/acl/export", map[string]any{"policy": policy}, nil)
	defer v.do(http.MethodDelete, "sys/policies/acl/export", nil, nil)

	cmd := exec.CommandContext(v.t.Context(), "bash", "-c",
		"VAULT_TOKEN=$(vault token create -policy export -field token)\n"+script)
	cmd.Env, cmd.Stderr = v.adminEnv(), v.t.Output()
	return cmd.Output()
}

// exportByTheManual runs the script of the guide to secrets.
func (v *realVault) exportByTheManual(policy string) ([]byte, error) {
	return v.runWithPolicy(policy, blockAfter(v.t, "secrets/secrets.md", "`export.sh`"))
}

func TestVaultExport(t *testing.T) {
	t.Parallel()
	v := startVault(t)
	w := harness.NewWorld(t, 1, "max_secret_ttl: 90d\n")
	v.do(http.MethodPost, "secret/metadata/brief", map[string]any{"delete_version_after": "48h"}, nil)
	names := []string{"brief", "shop", "shop/db", "shop/payments/key"}
	for _, name := range append([]string{"deleted"}, names...) {
		data := map[string]any{"id": int64(1e18), "of": name} // jq 1.6 would rewrite this integer as 1e+18
		v.do(http.MethodPost, "secret/data/"+name, map[string]any{"data": data}, nil)
	}
	v.do(http.MethodDelete, "secret/data/deleted", nil, nil)

	const readAll = `path "secret/*" {capabilities = ["read", "list"]}` + "\n"
	partial, err := v.exportByTheManual(readAll + `path "secret/data/shop/db" {capabilities = ["deny"]}`)
	if err == nil || len(partial) > 0 {
		t.Errorf("with one secret denied, the script printed %q (%v), want a failure and no output", partial, err)
	}
	export, err := v.exportByTheManual(readAll)
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(t.TempDir(), "export.json")
	harness.WriteFile(t, file, export)

	// Neither refusal writes anything, although the secret "brief" is within the limit.
	for flags, want := range map[string]string{"": "Use --ttl 90d", "--ttl 90d --strict": "brief inherits an expiry"} {
		r := w.Countersign([]string{"COUNTERSIGN_ADMIN_SOCKET=" + w.Members[0].Socket},
			append([]string{"secret", "import", "-f", file}, strings.Fields(flags)...)...)
		if !strings.Contains(r.Errs, want) {
			t.Errorf("with the flags %q, the import printed %q, want %q in it", flags, r.Errs, want)
		}
	}
	if got := w.MustAdmin("secret", "import", "-f", file, "--ttl", "90d"); !strings.Contains(got, "4 created") {
		t.Errorf("the import printed %q, want 4 secrets created", got)
	}
	for _, name := range names {
		want := `{"id":1000000000000000000,"of":"` + name + `"}`
		if got := w.MustAdmin("secret", "get", name); got != want {
			t.Errorf("the secret %s is %q, want %q", name, got, want)
		}
	}
}
