//go:build integration

package manual

import (
	"fmt"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestNginxOnAMachine follows the page with Debian's own unit and configuration of nginx.
func TestNginxOnAMachine(t *testing.T) {
	harness.Slow(t, "nginxhost")
	harness.TypesManual(t)
	const page = "docs/consumers/nginx.md"
	f := newFleet(t, 6)
	f.run("ca-1", "dpkg -i /packages/new/*.deb; "+
		"countersign init first --trust-domain example.org --advertise ca-1 --no-backups --start")
	f.run("web-1", fmt.Sprintf("dpkg -i /packages/new/*.deb; tar -cC %q . | tar -xC / --keep-directory-symlink; "+
		"systemctl start nginx", cluster.Tool("nginxhost")))
	f.run("ca-1", "countersign token create --agent --name web-1 --label role=web | "+
		"ssh web-1 countersign init agent --name web-1 --token-file - --start")

	f.run("ca-1", f.linesOf(page, "1. Create the entry")[0])
	for _, file := range []string{
		"/etc/countersign/files-root.yaml", "/etc/nginx/conf.d/web.conf",
		"/etc/systemd/system/nginx.service.d/countersign.conf",
	} {
		f.saveBlock("web-1", page, file, file)
	}
	lines := f.linesOf(page, "3. Start nginx")
	for _, line := range lines {
		f.run("web-1", line)
	}
	call := lines[len(lines)-1]
	f.prints("web-1", call, "hello")
	f.fails("web-1", "runuser -u www-data -- cat /run/countersign-files-root/key.pem", "Permission denied")

	// After a boot the files are gone, and nginx must wait for them.
	f.run("web-1", "systemctl stop nginx countersign-files@root; rm -r /run/countersign-files-root")
	f.prints("web-1", "systemctl start nginx; "+call, "hello")

	// A revocation causes a renewal, which nginx must pick up without a restart.
	const served = "openssl s_client -connect 127.0.0.1:443 </dev/null 2>/dev/null | openssl x509 -noout -serial"
	serial, process := f.run("web-1", served), f.processes("nginx", "web-1")
	f.run("ca-1", "countersign revocation create --id spiffe://example.org/nginx")
	f.await("web-1", served+" | grep -v "+serial)
	f.prints("web-1", call, "hello")
	if f.processes("nginx", "web-1") != process {
		t.Error("the renewal restarted nginx")
	}
}
