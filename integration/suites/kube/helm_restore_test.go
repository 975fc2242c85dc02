//go:build integration

package kube

import (
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

const inFirstMember = "kubectl exec -n countersign countersign-0 -- /countersign "

// quotedCommand returns the command with this prefix that a page of docs/ has in its running text.
func quotedCommand(t *testing.T, page, begins string) string {
	t.Helper()
	_, rest, found := strings.Cut(manualPage(t, page), "`"+begins)
	if !found {
		t.Fatalf("docs/%s has no command in its text that begins with %q", page, begins)
	}
	rest, _, _ = strings.Cut(rest, "`")
	return begins + rest
}

// TestHelmUpgradeAndRestore upgrades an installation of the last release that has no backups, rolls it back under the
// hold, and upgrades it for good. It then gives the cluster its backup key, loses all members, and restores them.
func TestHelmUpgradeAndRestore(t *testing.T) {
	harness.Slow(t)
	harness.TypesManual(t)
	p, m := onLastRelease(t)
	var (
		upgrade        = upgradeFromLastRelease(t, "it")
		setKey         = documented(t, backupGuide, "kubectl exec -i ")
		save           = documented(t, backupGuide, inFirstMember+"backup save - ")
		claimAndSecret = saveBackupFiles(m, "")
	)
	createEntry := func(name string) {
		m.OK(inFirstMember + "entry create -s k8s:ns:" + name + " --id spiffe://" + harness.KubeDomain + "/" + name)
	}
	savesWithTheKey := func() {
		m.OK("rm -f ca-*.backup")
		m.OK(save)
		m.OK("countersign backup inspect ca-*.backup --key file:$PWD/backup.key")
	}
	m.OK("umask 077; head -c 32 /dev/urandom | base64 > backup.key") // the page links to the line that creates it
	roots := m.OK(inFirstMember + "bundle show --format pem")
	createEntry("before")

	t.Log("The key in a Secret needs no volume.")
	m.OK(claimAndSecret[1])
	m.OK(upgrade + " --set backup.keySecret=countersign-backup")
	rolled(p, "the first upgrade")
	savesWithTheKey()
	createEntry("held")

	t.Log("The last release runs on the same volumes.")
	m.OK(documented(t, upgradeGuide, "helm rollback"))
	rolled(p, "the rollback")
	m.OK("kubectl get pod -n countersign countersign-0 -o jsonpath='{.spec.containers[0].image}' | grep :released")
	m.OK("kubectl delete secret -n countersign countersign-backup")
	createEntry("back")

	t.Log("After the second upgrade, only the cluster has the key.")
	m.OK(upgrade)
	rolled(p, "the second upgrade")
	m.Refuses(save, "backup.keySecret")
	m.OK(quotedCommand(t, upgradeGuide, inFirstMember+"cluster finish-upgrade"))
	fingerprint := m.OK(setKey)
	createEntry("finished")
	savesWithTheKey()

	t.Log("All members are lost. What is left is the backup and the key on the admin's machine.")
	volumes(p, 1)
	share := filepath.Join(p.N.Dir(), "share", "countersign")
	m.OK("install -d -o 65532 -m 700 " + share + " && install -o 65532 -m 600 ca-*.backup " + share)
	restore := backupsPage(t, "### Into the same installation", "### Into a new cluster")
	restore[len(restore)-1] = quotedCommand(t, backupGuide, "helm upgrade countersign")
	for _, line := range append(claimAndSecret, restore...) {
		m.OK(line)
	}
	rolled(p, "the restore")

	if got := m.OK(inFirstMember + "bundle show --format pem"); got != roots {
		t.Errorf("the restored cluster has the roots\n%s\nwant\n%s", got, roots)
	}
	entries := m.OK(inFirstMember + "entry list -o json")
	for _, name := range []string{"before", "held", "back", "finished"} {
		if !strings.Contains(entries, harness.KubeDomain+"/"+name) {
			t.Errorf("the restored cluster lacks the entry %s:\n%s", name, entries)
		}
	}
	if got := m.OK(inFirstMember + "backup key show"); got != fingerprint {
		t.Errorf("the restored cluster's backup key is %q, want %q", got, fingerprint)
	}
	if log := m.OK("kubectl logs -n countersign countersign-0"); !strings.Contains(log, "is in force again") {
		t.Errorf("the restored member does not say which backup key is in force:\n%s", log)
	}
	savesWithTheKey()
	p.Account("web")
	p.Start("web", p.PodManifest("web", "web", harness.Volume, harness.VolumeMounts, "", "/pod", "follow")).Identity()
}
