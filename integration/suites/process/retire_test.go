//go:build integration

package process

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestRetireService shows at each of three members what a typo would cut from a running worker. It then runs
// docs/admin/retire-service.md for that worker.
func TestRetireService(t *testing.T) {
	t.Parallel()
	harness.TypesManual(t)
	const worker, key = "spiffe://example.org/shop/worker", "shop/worker/api-key"
	w := harness.NewAccessWorld(t, 3, "", func(c *cluster.Cluster) { c.TrustDomain = "example.org" })
	dir := t.TempDir()
	shell := func(member *cluster.Member, line string, wanted ...string) (out string) {
		t.Helper()
		env := []string{
			"PATH=" + harness.Bin + ":" + os.Getenv("PATH"), "COUNTERSIGN_ADMIN_SOCKET=" + member.Socket,
			"GORACE=" + os.Getenv("GORACE"),
		}
		terminal := &harness.Terminal{
			T: t, Ctx: w.Ctx, Dir: dir, Env: env, Enter: func(f func() error) error { return f() },
		}
		w.Eventually(line, func() error {
			stdout, stderr, err := terminal.Run(line)
			out = stdout
			for _, text := range wanted {
				if err == nil && !strings.Contains(out, text) {
					err = fmt.Errorf("the output lacks %q", text)
				}
			}
			if err != nil {
				return fmt.Errorf("%w: %s%s", err, out, stderr)
			}
			return nil
		})
		return out
	}
	first := w.Members[0]

	// The worker reads its secret and calls the database.
	program := w.EchoProgram()
	_, port, _ := net.SplitHostPort(program)
	files := fmt.Sprintf(`
entries: [{spiffe_id: %[1]s, selectors: [k8s:cluster:test, k8s:ns:shop, k8s:sa:worker]}]
intentions: [{id: worker-db, from: %[1]s, to: %[2]s, action: allow, ports: [%[3]s]}]
secret_policies: [{prefix: shop/worker/, id: %[1]s, can: [read]}]
`, worker, w.IDOf("db"), port)
	harness.WriteFile(t, filepath.Join(dir, "shop.yaml"), []byte(files))
	harness.WriteFile(t, filepath.Join(dir, "typo.yaml"), []byte(strings.Replace(files, "sa:worker", "sa:wroker", 1)))
	harness.WriteFile(t, filepath.Join(dir, "right.yaml"), []byte(strings.Replace(files, " k8s:ns:shop,", "", 1)))
	shell(first, "countersign apply -f shop.yaml --owner git")
	shell(first, "printf value | countersign secret put "+key+" --file -")
	out, db := w.Link("worker", "db", program)
	w.Eventually("the worker's call", out.Call)
	job := w.ExecAs("worker", `echo "$KEY"; read n`, "--secret", key+"=KEY").Piped()
	job.Says("value")
	db.Stop() // its last report ends the minute

	cuts := []string{
		"In use and would be cut: identity " + worker + " of 1 running workload, which would use " + w.IDOf("worker"),
		"In use and would be cut: calls from " + worker + " to " + w.IDOf("db") + " on port " + port,
		"In use and would be cut: secret " + key + " for " + worker,
	}
	for _, member := range w.Members { // two of them know nothing of the worker themselves
		shell(member, "countersign diff -f typo.yaml --owner git --prune; test $? = 7", cuts...)
		shell(member, "countersign diff -f right.yaml --owner git --prune; test $? = 7", "No identity, call or secret")
	}
	shell(first, "countersign secret destroy "+key+" --dry-run", cuts[2]+", because it would be destroyed")
	shell(first, "countersign secret policy delete shop/worker/ --id "+worker+" --dry-run", cuts[2])
	shell(first, "countersign intention simulate -f typo.yaml --owner git --prune", "1 change of other records")
	fmt.Fprintln(job.In)
	job.Exits(0)
	out.Stop()

	places := map[string]string{
		"ENTRY-ID": strings.TrimSpace(shell(first, "countersign entry list -o name")), "INTENTION-ID": "worker-db",
	}
	harness.DeclarePlaces(t, places)
	for _, l := range harness.DutyLines(t) {
		line := l.Text
		for from, to := range places {
			line = strings.ReplaceAll(line, from, to)
		}
		switch {
		case strings.Contains(line, "identity show"):
			shell(first, line, places["ENTRY-ID"], "worker-db", "shop/worker/")
		case strings.Contains(line, "--dry-run"):
			shell(first, line, "be cut: calls from "+worker)
		case strings.Contains(line, "revocation create"):
			shell(first, line, key)
		case line == "countersign check":
			if got := shell(first, line); strings.Contains(got, "inherits") {
				t.Errorf("check finds an allow after the steps:\n%s", got)
			}
		default:
			shell(first, line)
		}
	}

	// An allow that was forgotten gets its notice, and the cluster stays healthy.
	shell(first, "countersign secret policy set shop/ --can read --id "+worker)
	shell(first, "countersign check -o json", "this policy allows "+worker+", which no entry")
}
