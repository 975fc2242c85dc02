//go:build integration

package kube

import (
	"bytes"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/keys/keyfile"
	"countersign.io/countersign/store/seal"
)

const (
	sealingGuide     = "operate/sealing.md"
	createSealKey    = "test -s seal.key"
	createSealSecret = "kubectl create secret generic countersign-seal"
	deleteSealSecret = "kubectl delete secret -n countersign countersign-seal"
)

// storeSecret writes a secret. It returns a function that checks that the members still have it, and the same CA.
func storeSecret(p *harness.Play, m *harness.Terminal) (wantSame func(when string)) {
	p.T.Helper()
	const password = "Zq81-password"
	m.OK("printf " + password + " | kubectl exec -i -n countersign countersign-0 -- /countersign secret put shop/db")
	roots := m.OK(inFirstMember + "bundle show --format pem")

	return func(when string) {
		p.T.Helper()
		if got := m.OK(inFirstMember + "bundle show --format pem"); got != roots {
			p.T.Errorf("%s, the roots are\n%s\nwant\n%s", when, got, roots)
		}
		if got := strings.TrimSpace(m.OK(inFirstMember + "secret get shop/db")); got != password {
			p.T.Errorf("%s, the secret is %q, want %q", when, got, password)
		}
	}
}

// volumesWithTheirKey counts the members' volumes whose keyring opens with a file on the same volume. It also fails the
// test if a volume holds the key in the admin's file seal.key.
func volumesWithTheirKey(p *harness.Play, m *harness.Terminal, pattern string) (count int) {
	t := p.T
	t.Helper()
	keyrings, err := filepath.Glob(filepath.Join(p.N.Dir(), pattern, "data", "keyring"))
	if err != nil || len(keyrings) != members {
		t.Fatalf("found the keyrings %q (%v), want %d", keyrings, err, members)
	}
	adminText := bytes.TrimSpace([]byte(m.OK("cat seal.key")))
	adminKey, _ := keyfile.Decode(adminText)
	domain := spiffeid.RequireTrustDomainFromString(harness.KubeDomain)

	for _, keyring := range keyrings {
		copied := filepath.Join(t.TempDir(), "keyring")
		m.OK("install -m 600 " + keyring + " " + copied)
		opens := false
		err := filepath.WalkDir(filepath.Dir(filepath.Dir(keyring)), func(path string, e fs.DirEntry, err error) error {
			if err != nil || !e.Type().IsRegular() {
				return err
			}
			content, err := os.ReadFile(path)
			if os.IsNotExist(err) { // a temporary file of the running member
				return nil
			} else if err != nil {
				return err
			}
			if bytes.Contains(content, adminKey) || bytes.Contains(content, adminText) {
				t.Errorf("%s holds the key of the Secret", path)
			}

			key, isKey := keyfile.Decode(content)
			if !isKey {
				return nil
			}
			kek, err := seal.NewKEK(path, key)
			if err != nil {
				return err
			}
			_, _, err = seal.LoadKeyring(p.Ctx, copied, kek, domain)
			opens = opens || err == nil
			return nil
		})
		if err != nil {
			t.Fatalf("reading the volume of %s: %v", keyring, err)
		}
		if opens {
			count++
		}
	}
	return count
}

// awaitMissingSecret waits until the kubelet reports that a member's present pod lacks the Secret.
func awaitMissingSecret(m *harness.Terminal, pod string) {
	m.T.Helper()
	awaitText(m, "kubectl describe pod -n countersign "+pod, `secret "countersign-seal" not found`)
}

func awaitText(m *harness.Terminal, line, text string) {
	m.T.Helper()
	found := line + " 2>&1 | grep -F '" + text + "'"
	m.OK("for i in $(seq 240); do " + found + " && exit; sleep 1; done; " + line + "; false")
}

// TestSealKeyInASecret installs the chart as the guide says, and reinstalls it. It then loses the Secret twice: first
// with a copy of the key, and then without one, so that only a restore helps.
func TestSealKeyInASecret(t *testing.T) {
	harness.Slow(t)
	harness.TypesManual(t)
	p, m := onOwnNode(t)
	var (
		newKey    = "rm seal.key; " + documented(t, installGuide, createSealKey)
		newSecret = documented(t, installGuide, createSealSecret)
		install   = strings.Replace(documented(t, installGuide, "helm install countersign deploy/"),
			"example.org", harness.KubeDomain, 1) + " --set members.antiAffinity=preferred"
	)
	volumes(p, 1)

	t.Log("The chart demands a choice, and the members wait for the Secret instead of creating one.")
	m.Refuses(strings.Replace(install, useSealSecret, "", 1), "set seal.keySecret")
	m.OK(newKey)
	m.OK(install)
	awaitMissingSecret(m, "countersign-0")
	m.OK(newSecret)
	rolled(p, "the installation")
	wantSame := storeSecret(p, m)
	if n := volumesWithTheirKey(p, m, "round-1-*"); n != 0 {
		t.Errorf("%d volumes hold their own key, want none", n)
	}

	t.Log("The seal key is no backup key.")
	m.Refuses(inFirstMember+"backup save - > refused.backup", "backup.keySecret")
	m.Refuses("kubectl exec -i -n countersign countersign-0 -- /countersign backup key set - < seal.key", "seal key")

	t.Log("A new release finds the volumes and the Secret. This one also has backups.")
	m.OK(documented(t, installGuide, "helm uninstall countersign"))
	m.OK("kubectl wait -n countersign --for=delete pod -l " + memberPods + " --timeout=3m")
	m.OK("head -c 32 /dev/urandom | base64 > backup.key")
	for _, line := range saveBackupFiles(m, "") {
		m.OK(line)
	}
	m.OK(install + " -f backup.yaml")
	rolled(p, "the second installation")
	wantSame("after the second installation")

	t.Log("Without the Secret, running members go on. A new pod starts only with the right key.")
	const replacePod = "kubectl delete pod -n countersign countersign-2"
	m.OK(deleteSealSecret)
	m.OK(replacePod)
	awaitMissingSecret(m, "countersign-2")
	wantSame("without the Secret")

	m.OK("cp seal.key copy.key")
	m.OK(newKey)
	m.OK(newSecret)
	awaitText(m, "kubectl logs -n countersign countersign-2", "cannot decrypt the keyring")

	m.OK("mv copy.key seal.key && " + deleteSealSecret)
	m.OK(newSecret)
	m.OK(replacePod)
	rolled(p, "the Secret's return")
	m.OK(inFirstMember + "cluster status --wait 2m")

	t.Log("Without a copy of the key, a backup brings the CA back under a new one.")
	m.OK(deleteSealSecret)
	m.OK(newKey)
	m.OK(documented(t, backupGuide, inFirstMember+`backup save "`))
	m.OK(newSecret)
	volumes(p, 2)
	restore := backupsPage(t, "### Into the same installation", "### Into a new cluster")
	restore[len(restore)-1] = quotedCommand(t, backupGuide, "helm upgrade countersign")
	for _, line := range restore {
		m.OK(line)
	}
	rolled(p, "the restore")
	wantSame("after the restore")
	if n := volumesWithTheirKey(p, m, "round-2-*"); n != 0 {
		t.Errorf("after the restore, %d volumes hold their own key, want none", n)
	}
}

// TestSealKeyConversion upgrades an installation of the last release, and then moves its key into a Secret.
func TestSealKeyConversion(t *testing.T) {
	harness.Slow(t)
	harness.TypesManual(t)
	p, m := onLastRelease(t)
	wantSame := storeSecret(p, m)

	upgrade := strings.Replace(documented(t, upgradeGuide, "helm upgrade countersign"), "VERSION", "it", 1)
	m.Refuses(upgrade, "set seal.onVolume=true")
	m.Refuses(upgrade+useSealSecret, "Set seal.onVolume=true instead")
	m.OK(upgradeFromLastRelease(t, "it"))
	rolled(p, "the upgrade")
	m.OK(quotedCommand(t, upgradeGuide, inFirstMember+"cluster finish-upgrade"))
	if n := volumesWithTheirKey(p, m, "volume-*"); n != members {
		t.Fatalf("before the conversion, %d volumes hold their own key, want all", n)
	}

	values := documentedYAML(t, sealingGuide, "## Convert a Kubernetes installation")
	harness.WriteFile(t, filepath.Join(m.Dir, "seal.yaml"), []byte(values))
	var status string
	for _, l := range harness.DutyLines(t) {
		status = m.OK(l.Text)
	}
	if n := strings.Count(status, "/etc/countersign-seal/key"); n != members {
		t.Errorf("%d members use the Secret, want all:\n%s", n, status)
	}
	wantSame("after the conversion")
	if n := volumesWithTheirKey(p, m, "volume-*"); n != 0 {
		t.Errorf("after the conversion, %d volumes hold their own key, want none", n)
	}
	if left := m.OK("find " + p.N.Dir() + "/volume-* -name kek"); left != "" {
		t.Errorf("after the conversion, the old keys are still there:\n%s", left)
	}
}
