//go:build integration

package process

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/testing/idptest"
)

// TestApplyManual runs docs/admin/apply.md with three members. The CI job then applies more than one command can hold.
func TestApplyManual(t *testing.T) {
	t.Parallel()
	harness.TypesManual(t)
	dir, ci := t.TempDir(), idptest.New(t)
	roots, shop := filepath.Join(dir, "roots.pem"), filepath.Join(dir, "conf", "shop.yaml")
	harness.WriteFile(t, roots, ci.CA)
	w := harness.NewWorldOf(t, harness.Bin, 3, "", func(c *cluster.Cluster) {
		c.TrustDomain = "example.org"
		c.Prepare = func(m *cluster.Member) error {
			m.Env = append(m.Env, "SSL_CERT_FILE="+roots)
			return nil
		}
	})
	_, example, _ := strings.Cut(harness.TextOf(t, "../docs/admin/apply.md"), "```yaml\n")
	example, _, _ = strings.Cut(example, "```")
	example = strings.ReplaceAll(example, "k8s:cluster:main", "k8s:cluster:test")
	if err := os.Mkdir(filepath.Dir(shop), 0o700); err != nil {
		t.Fatal(err)
	}
	harness.WriteFile(t, shop, []byte(example))
	var bundle struct {
		Pin string `json:"ca_pin"`
	}
	if err := json.Unmarshal([]byte(w.MustAdmin("bundle", "show", "-o", "json")), &bundle); err != nil {
		t.Fatal(err)
	}
	places := map[string]string{
		"https://ci.example.org": ci.URL, "ca:8443": w.Members[2].Address, "sha256:...": bundle.Pin,
	}
	harness.DeclarePlaces(t, places)
	env := []string{
		"PATH=" + harness.Bin + ":" + os.Getenv("PATH"), "COUNTERSIGN_ADMIN_SOCKET=" + w.Members[0].Socket,
		"GORACE=" + os.Getenv("GORACE"),
	}
	shell := &harness.Terminal{T: t, Ctx: w.Ctx, Dir: dir, Env: env, Enter: func(f func() error) error { return f() }}
	// The job's member may be behind the admin's.
	run := func(line, want string) {
		w.Eventually(line, func() error {
			if out, stderr, err := shell.Run(line); err != nil || !strings.Contains(out, want) {
				return fmt.Errorf("want %q: %v: %s%s", want, err, out, stderr)
			}
			return nil
		})
	}
	// as returns a job that begins with the token of an event.
	var fetch string
	as := func(event, line string) string {
		harness.WriteFile(t, filepath.Join(dir, "token"), []byte(ci.Token(map[string]any{"event_name": event})))
		return fetch + " && " + line // an SVID from before the entry's power began gives no role
	}
	var apply string
	for _, l := range harness.DutyLines(t) {
		line := l.Text
		for from, to := range places {
			line = strings.ReplaceAll(line, from, to)
		}
		switch {
		case strings.Contains(line, "fetch x509"):
			fetch = line
		case strings.Contains(line, "comment.md"):
			// The pull request widens a rule, and somebody has made another by hand.
			w.MustAdmin("intention", "create", "--allow", "--from", "spiffe://example.org/lab",
				"--to", "spiffe://example.org/ns/shop/api")
			widened := strings.Replace(example, "[8080]", "[8080, 9090]", 1)
			harness.WriteFile(t, shop, []byte(widened))
			run(as("pull_request", line)+" || cat comment.md", "Rejected by `--strict`")
			harness.WriteFile(t, shop, []byte(strings.Replace(widened, "9090]", "9090]\n    accept: allow-widened", 1)))
			run(as("pull_request", line), "")
			run("cat comment.md", "needs the role operator")
			run("cat comment.md", "allow from spiffe://example.org/lab")
		case strings.Contains(line, "--svid"):
			apply = line
			run(as("pull_request", apply)+"; test $? = 4", "")
			run(as("push", apply), "")
		case strings.HasPrefix(line, "countersign diff"):
			run(line+"; test $? = 7", "4 to create")
		default:
			run(line, "")
		}
	}
	run("countersign export --owner shop", "9090")

	// A job on another branch gets no identity, and this one can neither raise its own role nor leave its scope.
	other := ci.Token(map[string]any{"event_name": "push", "ref": "refs/heads/x"})
	harness.WriteFile(t, filepath.Join(dir, "other"), []byte(other))
	run(strings.Replace(fetch, "--token-path token", "--token-path other", 1)+" 2>&1; test $? = 4", "no entry matches")
	more, job := filepath.Join(dir, "conf", "more.yaml"), as("push", strings.Replace(apply, " --strict", "", 1))
	for _, entry := range []string{
		"spiffe://example.org/ci/shop, admin_role: security, selectors: [idp:name:ci, idp:claim:repository_id:74]",
		"spiffe://example.org/ns/bank/api, selectors: k8s:ns:shop",
	} {
		harness.WriteFile(t, more, []byte("entries: {spiffe_id: "+entry+"}"))
		run(job+" 2>&1; test $? = 4", "more.yaml:1:10: ")
	}

	var large strings.Builder
	for i := range 1000 {
		fmt.Fprintf(&large, "---\nentries: {spiffe_id: spiffe://example.org/ns/shop/e%d, "+
			"selectors: [k8s:ns:shop, k8s:sa:e%[1]d], hint: %s}\n", i, strings.Repeat("x", 1000))
	}
	harness.WriteFile(t, more, []byte(large.String()))
	run(job, "")
	for _, m := range w.Members {
		run("countersign diff -f conf --owner shop --prune --socket "+m.Socket, "1004 unchanged")
	}
}
