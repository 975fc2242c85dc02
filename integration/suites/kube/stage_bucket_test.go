//go:build integration

package kube

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
)

// TestStageBucket makes backups in a bucket by the chart's values, as the documentation says, loses all members, and
// brings the cluster back from there.
func TestStageBucket(t *testing.T) {
	harness.Slow(t, "seaweedfs")
	s := harness.NewS3(t, node.Address)
	p := onStage(t)
	m := p.Terminal()
	ctx, stop := context.WithCancel(p.Ctx)
	server := exec.CommandContext(ctx, s.Argv[0], s.Argv[1:]...)
	server.Env = []string{"HOME=" + s.Dir}
	ended := make(chan error, 1)
	go func() { ended <- p.N.Enter(server.Run) }()
	t.Cleanup(func() { stop(); <-ended })
	s.MakeBucket(t, p.N.Dial)

	page := backupsPage(t, "## In a bucket, from Kubernetes\n", "## Restore on Kubernetes\n")
	from := slices.Index(page, "backup:")
	if from != 1 {
		t.Fatalf("the page has %q", page)
	}
	place := strings.NewReplacer("BUCKET", "backups", "PREFIX", "prod", "HOST", s.Address, "REGION", "us-east-1")
	ca, err := os.ReadFile(s.CAFile)
	if err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{
		"bin/image/values.yaml": "image: {registry: node.test, tag: it}\nlogFormat: text\n" +
			"bundle: {namespaces: countersign.io/bundle=true}\n" +
			"members: {antiAffinity: preferred, config: {x509_ttl: 20s, max_staleness: 1m, backup: {ca_file: " +
			"/etc/countersign-s3/ca.pem}}}\n",
		"backup.yaml": place.Replace(strings.Join(page[from:from+4], "\n")) + "\n",
		"ca.pem":      string(ca),
		"s3-credentials": fmt.Sprintf("[default]\naws_access_key_id = %s\naws_secret_access_key = %s\n",
			harness.S3Key, harness.S3Secret),
	} {
		if err := os.WriteFile(filepath.Join(m.Dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	t.Cleanup(func() { // for the tests that follow
		p.Install()
		rolled(p, "without backups")
	})
	m.OK("kubectl delete secret -n countersign countersign-backup --ignore-not-found") // another test's
	m.OK("head -c 32 /dev/urandom > backup.key && kubectl create secret generic countersign-backup -n countersign " +
		"--from-file=key=backup.key")
	m.OK(page[0] + " --from-file=ca.pem")
	if _, faults, err := m.Run("countersign install kube --trust-domain " + harness.KubeDomain + useSealSecret +
		" -f bin/image/values.yaml -f backup.yaml --kube-version \"$(kubectl version)\" | kubectl apply -f -"); err !=
		nil {
		t.Fatal(faults) // warnings are expected, about objects that the stage installed without kubectl
	}
	rolled(p, "with backups in a bucket")
	if out, err := p.Admin(p.Ctx, "entry", "create", "-s", "k8s:ns:none",
		"--id", "spiffe://"+harness.KubeDomain+"/in-a-bucket"); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	last := place.Replace("s3://BUCKET/PREFIX/last.backup?endpoint=https://HOST&region=REGION")
	if out, err := p.Admin(p.Ctx, "backup", "save", last, "-c", "/etc/countersign/server.yaml"); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	volumes(p, 9)
	for _, l := range backupsPage(t, "### Into the same installation", "### Into a new cluster") {
		m.OK(strings.Replace(l, "example.org", harness.KubeDomain, 1))
	}
	rolled(p, "a restore from the bucket")
	if out, err := p.Admin(p.Ctx, "bundle", "show", "-o", "json"); err != nil || !strings.Contains(out, p.Pin) {
		t.Errorf("it has another CA than before: %v: %s", err, out)
	}
	if out, err := p.Admin(p.Ctx, "entry", "list", "-o", "json"); err != nil ||
		!strings.Contains(out, harness.KubeDomain+"/in-a-bucket") {
		t.Errorf("the entry is lost: %v: %s", err, out)
	}
	if out := m.OK(
		"kubectl logs -n countersign countersign-0"); !strings.Contains(out, "restored the cluster from a backup") ||
		!strings.Contains(out, "file=\"s3://backups/prod/") || strings.Contains(out, harness.S3Secret) {
		t.Errorf("the log says %s", out)
	}
}
