//go:build integration

package mesh

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
)

// TestLostMembersCluster joins west as its guide says, loses the members, and types
// docs/fix/lost-kubernetes-cluster.md as it stands.
func TestLostMembersCluster(t *testing.T) {
	harness.Slow(t, "apt:python3")
	harness.TypesManual(t)
	east, west := guideClusters(t)
	const createKey = " -n countersign create secret generic countersign-backup --from-file=key=backup.key"

	// Both clusters mount one directory, as they would a file server's.
	share := filepath.Join(west.N.Dir(), "backups")
	page, err := os.ReadFile("../docs/fix/lost-kubernetes-cluster.md")
	east.must(errors.Join(err, os.Mkdir(share, 0o700), os.Chown(share, 65532, 65532)))
	values := regexp.MustCompile("(?s)```yaml\n(.*?)```").FindSubmatch(page)[1]
	east.must(os.WriteFile(filepath.Join(east.m.Dir, "west.yaml"), values, 0o600))
	east.m.OK("echo 'backup: {keySecret: countersign-backup, volume: {hostPath: {path: " + share + "}}}' > backup.yaml")
	east.m.OK("head -c 32 /dev/urandom > backup.key && kubectl create namespace countersign --save-config && " +
		"kubectl" + createKey)

	for _, l := range harness.ManualLines(t) {
		if path.Base(l.Page) != "joined-clusters.md" || strings.Contains(l.Text, "east apply -k") {
			continue
		}
		if l.Under("Make a call") {
			break
		}
		l.Text = strings.Replace(l.Text, "install kube", "install kube -f backup.yaml", 1)
		typeOnClusters(t, east, l)
	}
	east.countersign("backup", "save", "/backup/countersign/last.backup")
	east.m.OK("kubectl -n countersign delete statefulset countersign --cascade=foreground")

	east.m.OK("kubectl --context west" + createKey)
	for _, l := range harness.DutyLines(t) {
		typeOnClusters(t, east, l)
	}

	const admin = "kubectl -n countersign exec -i countersign-0 -- /countersign "
	if list := west.m.OK(admin + "kube list"); strings.Contains(list, "main") || !strings.Contains(list, "/west/ns/") {
		t.Errorf("want only west, with its own default ID, but the members have:\n%s", list)
	}
	if left := west.m.OK("kubectl get -A -o name -l countersign.io/joined-as " +
		"$(kubectl api-resources --verbs=delete -o name | grep -vxE 'namespaces|endpoints|pods|controllerrev.*|" +
		"replicasets.apps' | paste -sd,)"); left != "" {
		t.Errorf("the join has left:\n%s", left)
	}

	// Only an ID of west may read the new value.
	west.m.OK(admin + "secret policy delete shop/payment-key --id spiffe://example.org/ns/shop/sa/api")
	west.m.OK("printf key-7777 | " + admin + "secret put shop/payment-key")
	reads := func() error {
		out, faults, err := west.m.Run("kubectl -n shop exec deploy/api -c api -- " +
			"cat /run/countersign/secrets/payment-key")
		if !strings.Contains(out, "key-7777") {
			return fmt.Errorf("it has %q: %v: %s", out, err, faults)
		}
		return nil
	}
	west.eventuallyWithin(5*time.Minute, "a pod from before the loss gets the new secret", reads)
	west.m.OK("kubectl -n shop rollout restart deployment/api && kubectl -n shop rollout status deployment/api")
	west.eventuallyWithin(5*time.Minute, "a new pod gets the new secret", reads)

	out, _, _ := west.m.Run(admin + "check -o json") // other findings decide its exit code
	var report struct {
		Findings []struct{ Check, What string }
	}
	west.must(json.Unmarshal([]byte(out), &report))
	for _, f := range report.Findings {
		if strings.HasPrefix(f.Check, "kube-") {
			t.Errorf("after the recovery, the check %s says: %s", f.Check, f.What)
		}
	}
}
