//go:build integration

package kube

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// TestCSIOwner runs psql, which rejects a key and ignores a password file that other users can read.
func TestCSIOwner(t *testing.T) {
	harness.Slow(t, "servers")
	n := newCSINode(t)
	w := &harness.DBWorld{World: n.World}
	db := harness.NewSQLServer(w, dblogin.PostgreSQL)
	db.Root("CREATE ROLE report LOGIN PASSWORD 's3cret'")
	value := filepath.Join(t.TempDir(), "value")
	harness.WriteFile(t, value, []byte("s3cret"))
	n.MustAdmin("secret", "put", "shop/password", "--file", value)
	n.MustAdmin("secret", "policy", "set", "shop/", "--can", "read",
		"--id", "spiffe://"+harness.TrustDomain+"/ns/shop/*")

	attributes := []string{
		"files", "true", "certFile", "tls.crt", "keyFile", "tls.key", "bundleFile", "ca.crt",
		"template.pgpass", "*:*:*:*:${countersign:shop/password|raw}\n",
	}
	plain, owned := n.pod("plain", attributes...), n.pod("owned", append(attributes, "owner", "999")...)
	owned.req.VolumeCapability.GetMount().VolumeMountGroup = "999"
	w.Must(plain.publish())
	w.Must(owned.publish())

	// The next agent knows the names and the owner from the volume's record.
	n.agent.Process.Kill()
	before := harness.TextOf(t, owned.file("tls.crt"))
	n.starting(func() error { return n.RestartAgent(n.Ctx, n.agent) })
	w.Must(plain.publish())
	w.Must(owned.publish())
	n.Eventually("the next agent renews the files", func() error {
		if harness.TextOf(t, owned.file("tls.crt")) == before {
			return errors.New("the certificate is unchanged")
		}
		return nil
	})

	query := "psql -XAtw -h 127.0.0.1 -p " + db.Port() + " -U report shop -c 'SELECT 6*7000'"
	// Only root can enter the kubelet's directory, so each command gets its own mount, as a container does.
	const container = `mount --bind "$0" /mnt; cd /mnt; exec "$@"`
	const withKey = "PGSSLMODE=require PGSSLCERT=tls.crt PGSSLKEY=tls.key "
	for _, c := range []struct {
		pod              *csiPod
		user, line, want string
	}{
		{owned, "999", withKey + query, "42000"},
		{owned, "999", "openssl verify -CAfile ca.crt -untrusted tls.crt tls.crt", "tls.crt: OK"},
		{owned, "998", "cat tls.key", "Permission denied"},
		{owned, "998", "cat secrets/pgpass", "Permission denied"},
		{owned, "999", "chmod 644 tls.key", "Read-only file system"},
		{plain, "999", query, "no password supplied"},
		{plain, "999", withKey + query, `"tls.key" has group or world access`},
	} {
		// The files may be renewed between two reads.
		n.Eventually(c.line, func() error {
			cmd := exec.CommandContext(n.Ctx, "unshare", "--mount", "sh", "-ec", container, c.pod.req.TargetPath,
				"setpriv", "--reuid", c.user, "--regid", "999", "--clear-groups", "sh", "-c", c.line)
			cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "HOME=/nonexistent", "PGPASSFILE=secrets/pgpass"}
			if out, err := cmd.CombinedOutput(); !strings.Contains(string(out), c.want) {
				return fmt.Errorf("user %s got %q (%v), want %q", c.user, out, err, c.want)
			}
			return nil
		})
	}
	w.Must(plain.unpublish())
	w.Must(owned.unpublish())
}

// TestCSIOwnerInAPod shows that a real kubelet does not open an owner's key to the pod's fsGroup.
func TestCSIOwnerInAPod(t *testing.T) {
	harness.Slow(t)
	p := onStage(t)
	p.Account("web")
	const volumes = `
  volumes:
  - name: identity
    csi:
      driver: csi.countersign.io
      readOnly: true
      volumeAttributes: {files: "true", certFile: tls.crt, keyFile: tls.key, bundleFile: ca.crt, owner: %q}
`
	// The pod's user and its fsGroup are both 1000.
	for owner, key := range map[string]string{"1000": "PRIVATE KEY", "999": "permission denied"} {
		name := "owner-" + owner
		p.Start(name, p.PodManifest(name, "web", fmt.Sprintf(volumes, owner), harness.VolumeMounts, "",
			"/pod", "follow", "unix:///run/countersign/socket")).Identity()
		for file, want := range map[string]string{
			"tls.key": key, "tls.crt": "CERTIFICATE", "ca.crt": "CERTIFICATE", "key.pem": "no such file",
		} {
			got, err := p.N.Exec(p.Ctx, p.NS, name, "main", "/pod", "read", "/run/countersign/"+file)
			if !strings.Contains(got, want) {
				t.Errorf("pod %s reads %s as %q (%v), want %q", name, file, got, err, want)
			}
		}
	}
}
