//go:build integration

package kube

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
)

// backupsPage are the lines of code in a part of the documentation of backups, as they are to be typed.
func backupsPage(t *testing.T, begins, ends string) (lines []string) {
	t.Helper()
	raw, err := os.ReadFile("../docs/operate/backup-kubernetes.md")
	if err != nil {
		t.Fatal(err)
	}
	_, part, ok := strings.Cut(string(raw), begins)
	part, _, ok2 := strings.Cut(part, ends)
	if !ok || !ok2 {
		t.Fatalf("docs/operate/backup-kubernetes.md has nothing from %q to %q", begins, ends)
	}
	for _, l := range strings.Split(part, "\n") {
		if code, ok := strings.CutPrefix(l, "    "); ok {
			lines = append(lines, code)
		}
	}
	return lines
}

// saveBackupFiles saves the page's claim.yaml and backup.yaml, and adds moreValues to the latter. It returns the page's
// commands that create the claim and the Secret.
func saveBackupFiles(m *harness.Terminal, moreValues string) []string {
	m.T.Helper()
	page := backupsPage(m.T, "## On a shared volume\n", "## In a bucket, from Kubernetes\n")
	from := slices.Index(page, "backup:")
	if from < 0 {
		m.T.Fatal("the values are not there")
	}

	values := strings.Join(page[from:from+3], "\n") + "\n" + moreValues
	claim := documentedYAML(m.T, backupGuide, "## On a shared volume")
	harness.WriteFile(m.T, filepath.Join(m.Dir, "backup.yaml"), []byte(values))
	harness.WriteFile(m.T, filepath.Join(m.Dir, "claim.yaml"), []byte(claim))
	return page[:from]
}

// volumes makes volumes of the node's disk for claims without a class: one for each member, and one that has the
// backups, as a share that outlives the cluster.
func volumes(p *harness.Play, round int) {
	p.T.Helper()
	var manifest strings.Builder
	for i := range members + 1 {
		name, mode, dir := fmt.Sprintf("round-%d-%d", round, i), "ReadWriteOnce",
			filepath.Join(p.N.Dir(), fmt.Sprintf("round-%d-%d", round, i))
		if i == members {
			name, mode, dir = fmt.Sprintf("share-%d", round), "ReadWriteMany", filepath.Join(p.N.Dir(), "share")
		}
		if err := os.MkdirAll(dir, 0o755); err != nil {
			p.T.Fatal(err)
		}
		fmt.Fprintf(&manifest, `---
apiVersion: v1
kind: PersistentVolume
metadata: {name: %s}
spec:
  capacity: {storage: 10Gi}
  accessModes: [%s]
  persistentVolumeReclaimPolicy: Retain
  local: {path: %q}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/os, operator: In, values: [linux]}]}]}}
`, name, mode, dir)
	}
	p.Apply(manifest.String())
}

// TestStageBackup makes backups by the chart's values, rehearses a restore, loses all members, and then the whole
// installation, and brings the cluster back each time, by what the documentation says. It is the same trust domain,
// with what was written, and a pod that runs meanwhile is renewed by it.
func TestStageBackup(t *testing.T) {
	harness.Slow(t)
	harness.TypesManual(t)
	p := onStage(t)
	m := p.Terminal()
	values := "image: {registry: node.test, tag: it}\nlogFormat: text\nmembers: {antiAffinity: preferred, config: " +
		"{x509_ttl: 20s, max_staleness: 1m}}\nbundle: {namespaces: countersign.io/bundle=true}\n"
	m.OK("head -c 32 /dev/urandom | base64 > backup.key") // the page links to the line that creates it
	harness.WriteFile(t, filepath.Join(m.Dir, "bin/image/values.yaml"), []byte(values))
	claimAndSecret := saveBackupFiles(m, "  every: 1m\n")
	typed := func(lines []string) {
		t.Helper()
		for _, l := range lines {
			m.OK(strings.Replace(l, "example.org", harness.KubeDomain, 1))
		}
	}
	t.Cleanup(func() { // for the tests that follow
		p.Install()
		rolled(p, "without backups")
	})

	volumes(p, 1)
	typed(claimAndSecret)
	// kubectl warns about the objects that the stage installed without it.
	if _, faults, err := m.Run("countersign install kube --trust-domain " + harness.KubeDomain + useSealSecret +
		" -f bin/image/values.yaml -f backup.yaml --kube-version \"$(kubectl version)\" | kubectl apply -f -"); err !=
		nil {
		t.Fatal(faults)
	}
	rolled(p, "with backups")
	p.Account("web")
	r := p.Follow("web", "web", "")
	r.Identity()
	if out, err := p.Admin(p.Ctx, "entry", "create", "-s", "k8s:ns:none",
		"--id", "spiffe://"+harness.KubeDomain+"/kept"); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	rehearse := documented(t, backupGuide,
		"kubectl exec -n countersign countersign-0 -- /countersign backup rehearse")
	for deadline := time.Now().Add(3 * time.Minute); ; time.Sleep(2 * time.Second) {
		out, _, err := m.Run(rehearse + " -o json")
		if err == nil && strings.Contains(out, `"entries": 1`) {
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("no rehearsal with the entry: %v: %s", err, out)
		}
	}
	m.OK(rehearse)
	back := func(what string) {
		t.Helper()
		rolled(p, what)
		if out, err := p.Admin(p.Ctx, "bundle", "show", "-o", "json"); err != nil || !strings.Contains(out, p.Pin) {
			t.Errorf("%s: it has another CA than before: %v: %s", what, err, out)
		}
		if out, err := p.Admin(p.Ctx, "entry", "list", "-o", "json"); err != nil ||
			!strings.Contains(out, harness.KubeDomain+"/kept") || !strings.Contains(out, harness.KubeDomain+"/late") {
			t.Errorf("%s: an entry is lost: %v: %s", what, err, out)
		}
		if out := m.OK("kubectl logs -n countersign countersign-0"); !strings.Contains(out,
			"restored the cluster from a backup") {
			t.Errorf("%s: the log does not tell: %s", what, out)
		}
	}

	// This write is not in any scheduled backup yet.
	if out, err := p.Admin(p.Ctx, "entry", "create", "-s", "k8s:ns:none",
		"--id", "spiffe://"+harness.KubeDomain+"/late"); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	m.OK(documented(t, backupGuide, "kubectl exec -n countersign countersign-0 -- /countersign backup save \""))
	volumes(p, 2)
	typed(backupsPage(t, "### Into the same installation", "### Into a new cluster"))
	back("a restore into the same installation")
	seen := len(r.Seen())
	r.Until("a renewal by the restored cluster", seen, func(g harness.Glimpse) bool { return g.Event == "svid" })

	// All of the installation goes, with its namespace. What is left is the share with the backups, and the key.
	m.OK("kubectl delete pod -n " + p.NS + " web")
	m.OK(documented(t, installGuide, "countersign uninstall kube | kubectl delete"))
	m.OK(documented(t, installGuide, "kubectl label namespace countersign countersign.io/keep-"))
	m.OK(documented(t, installGuide, "kubectl delete namespace countersign"))
	volumes(p, 3)
	typed(backupsPage(t, "### Into a new cluster", "### After the restore"))
	back("a restore into a new installation")
	p.Follow("again", "web", "").Identity()
}
