//go:build integration

package consumers

import (
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/manifest"
)

// randomVaultPolicy has few different segments, so that its rules often compete for a path.
func randomVaultPolicy(r *rand.Rand) (policy string) {
	pick := func(choices ...string) string { return choices[r.IntN(len(choices))] }
	for range 2 + r.IntN(6) {
		path := []string{pick("secret", "secret", "/secret", "+"), pick("data", "data", "metadata", "+")}
		for range r.IntN(3) {
			path = append(path, pick("a", "ab", "B", "+"))
		}
		if r.IntN(12) == 0 {
			path = path[:r.IntN(2)]
		}
		path = append(path, pick("*", "*", "*", "a*", "+", "a", "ab", "B", ""))

		policy += fmt.Sprintf("path %q { %s }\n", strings.Join(path, "/"), pick(
			`capabilities = ["read"]`, `capabilities = ["read", "list"]`, `capabilities = ["list"]`, `policy = "read"`,
			`policy = "write"`, `capabilities = ["create"]`, `capabilities = ["deny"]`, `capabilities = []`))
	}
	return policy
}

// namesOf returns all names of the segments up to a depth.
func namesOf(depth int, segments ...string) []string {
	names := slices.Clone(segments)
	if depth > 1 {
		for _, parent := range namesOf(depth-1, segments...) {
			for _, segment := range segments {
				names = append(names, parent+"/"+segment)
			}
		}
	}
	return names
}

// vaultCaller makes requests with any token, and returns their status.
func vaultCaller(v *realVault) func(token, method, path, body string) (int, []byte) {
	client := &http.Client{
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: harness.PoolOf(v.t, v.caFile)}},
	}
	return func(token, method, path, body string) (int, []byte) {
		url := "https://" + v.address + "/v1/" + path
		req, _ := http.NewRequestWithContext(v.t.Context(), method, url, strings.NewReader(body))
		req.Header.Set("X-Vault-Token", token)
		res, err := client.Do(req)
		if err != nil {
			v.t.Fatal(err)
		}
		defer res.Body.Close()

		answer, err := io.ReadAll(res.Body)
		if err != nil || !slices.Contains([]int{200, 403, 404}, res.StatusCode) {
			v.t.Fatalf("%s %s gives %s (%v): %s", method, path, res.Status, err, answer)
		}
		return res.StatusCode, answer
	}
}

// exportAccess asks what the guide's script asks, without starting a process for each request.
func exportAccess(v *realVault) []byte {
	answers := map[string]any{"identity/entity/id/": []string{}, "identity/mfa/login-enforcement/": []string{}}
	call, root := vaultCaller(v), harness.TextOf(v.t, v.token)
	pending := []string{"sys/mounts", "sys/auth", "sys/policies/acl/", "auth/kubernetes/role/", "secret/metadata/"}
	for ; len(pending) > 0; pending = pending[1:] {
		path, isList := pending[0], strings.HasSuffix(pending[0], "/")
		var answer struct{ Data map[string]any }
		_, body := call(root, http.MethodGet, fmt.Sprint(path, "?list=", isList), "")
		harness.ParseJSON(v.t, string(body), &answer)

		answers[path] = answer.Data
		if keys, ok := answer.Data["keys"].([]any); ok {
			answers[path] = keys
			for _, key := range keys {
				pending = append(pending, path+key.(string))
			}
		}
	}

	export, _ := json.Marshal(answers)
	return export
}

// importFrom translates Vault's policies, and also returns the report.
func importFrom(t *testing.T, v *realVault) (*secret.Policies, string) {
	export, existing := exportAccess(v), filepath.Join(v.dir, "existing.yaml")
	harness.WriteFile(t, existing, []byte(harness.NewWorld(t, 1, "").MustAdmin("export")))
	cmd := exec.CommandContext(t.Context(), filepath.Join(harness.Bin, "countersign"), "import", "vault", "-f", "-",
		"--existing", existing, "--trust-domain", "example.org", "--auth", "kubernetes=test", "--mount", "secret=v/")
	var report strings.Builder
	cmd.Stdin, cmd.Stderr = strings.NewReader(string(export)), &report
	output, err := cmd.Output()

	var file manifest.Input
	file.Read("the output", output)
	if cmd.ProcessState.ExitCode() != 1 || file.Faults.Err() != nil {
		t.Fatalf("the import gives %v and %v, want exit code 1 and a valid file: %s", err, file.Faults.Err(), &report)
	}
	policies := new(secret.Policies)
	for _, record := range file.Records {
		policies.Put(record.Value.(*secret.Policy))
	}
	return policies, report.String()
}

// wantVersionMetadata checks that Vault tells the reader of a version all that our path metadata/ says about it. That
// is why an imported read discloses nothing new, even to a role for which Vault denies metadata/.
func wantVersionMetadata(t *testing.T, answer []byte) {
	t.Helper()
	var read struct {
		Data struct{ Metadata map[string]any }
	}
	harness.ParseJSON(t, string(answer), &read)

	for _, field := range []string{"version", "created_time", "deletion_time", "destroyed"} {
		if read.Data.Metadata[field] == nil {
			t.Fatalf("Vault's answer for data/ lacks %s: %s", field, answer)
		}
	}
}

// TestVaultImportDecisions compares the import of seeded random policies with what a real Vault allows. No access may
// be gained, also for later secrets. No exported secret may be lost, and any other loss must be in the report.
func TestVaultImportDecisions(t *testing.T) {
	t.Parallel()
	v := startVault(t)
	call, random, roles := vaultCaller(v), rand.New(rand.NewPCG(1, 2)), 18
	if harness.SlowEnabled() {
		roles = 240
	}

	exported := namesOf(3, "a", "ab", "B")
	for _, name := range exported {
		v.do(http.MethodPost, "secret/data/"+name, map[string]any{"data": map[string]any{"k": "v"}}, nil)
	}
	v.do(http.MethodPost, "sys/auth/kubernetes", map[string]any{"type": "kubernetes"}, nil)

	type role struct{ name, token, rules string }
	accounts, texts := map[string][]role{}, []string{}
	for i := range roles {
		texts = append(texts, randomVaultPolicy(random))
		v.do(http.MethodPut, fmt.Sprint("sys/policies/acl/p", i), map[string]any{"policy": texts[i]}, nil)

		other, account := random.IntN(i+1), fmt.Sprint("sa", i*2/3) // every second account has two roles
		r := role{name: fmt.Sprint("auth/kubernetes/role/r", i), rules: texts[i] + texts[other]}
		v.do(http.MethodPost, r.name, map[string]any{
			"bound_service_account_names": account, "bound_service_account_namespaces": "shop",
			"token_policies": fmt.Sprintf("p%d,p%d", i, other),
		}, nil)

		var created struct {
			Auth struct {
				Token string `json:"client_token"`
			}
		}
		_, answer := call(harness.TextOf(t, v.token), http.MethodPost, "auth/token/create",
			fmt.Sprintf(`{"policies": ["p%d", "p%d"]}`, i, other))
		if err := json.Unmarshal(answer, &created); err != nil {
			t.Fatal(err)
		}
		r.token = created.Auth.Token
		accounts[account] = append(accounts[account], r)
	}

	policies, report := importFrom(t, v)
	lostRead := regexp.MustCompile(`(?m)^loses access: .* read on (parts of )?secret/.*`)
	if line := lostRead.FindString(report); line != "" {
		t.Errorf("no account loses an exported secret, but the report says: %s", line)
	}

	outcomes := map[string]int{}
	for account, roles := range accounts {
		compare := func(can secret.Capability, method, base, name string, excused func(role) bool) {
			ours := policies.Decide([]string{"spiffe://example.org/ns/shop/sa/" + account}, "v/"+name, can).Allowed
			by := slices.IndexFunc(roles, func(r role) bool {
				status, answer := call(r.token, method, base+name, "")
				if can == secret.Read && status == http.StatusOK {
					wantVersionMetadata(t, answer)
				}
				return status != http.StatusForbidden
			})

			outcomes[fmt.Sprintf("%s: Vault %v, import %v", can, by >= 0, ours)]++
			if ours && by < 0 {
				t.Fatalf("%s gained %s on %q. Its roles are %v", account, can, name, roles)
			}
			if !ours && by >= 0 && !excused(roles[by]) {
				t.Fatalf("%s lost %s on %q without a report. The rules are:\n%s", account, can, name, roles[by].rules)
			}
		}
		named := regexp.MustCompile(`(?m)^loses access: .*shop/` + account + `\b.*: list on `).MatchString(report)
		compareList := func(directory string, exists bool) {
			compare(secret.List, "LIST", "secret/metadata/", directory, func(r role) bool {
				return !exists || (named && strings.Contains(report, r.name+": listing secret/"+directory+","))
			})
		}

		compareList("", true)
		for _, name := range append(namesOf(3, "a", "ab", "B", "new"), namesOf(4, "a", "ax")...) {
			compare(secret.Read, http.MethodGet, "secret/data/", name, func(role) bool {
				return !slices.Contains(exported, name) && strings.Contains(report, "Later secrets are not covered")
			})
			compareList(name+"/", slices.Contains(exported, name+"/a"))
		}
	}

	t.Log(outcomes)
	if len(outcomes) != 6 {
		t.Error("the policies did not produce allowed, denied and lost access for both capabilities")
	}
}
