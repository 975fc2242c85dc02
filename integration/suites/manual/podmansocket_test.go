//go:build integration

package manual

import (
	"fmt"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestPodmanSocketAfterBoot tries the manual's drop-in with Podman's own units, after the rule that Podman applies to
// its directory at boot.
func TestPodmanSocketAfterBoot(t *testing.T) {
	harness.Slow(t, "podman")
	const dropIn = "/etc/systemd/system/podman.socket.d/countersign.conf"
	const mayConnect = " -- test -w /run/podman/podman.sock"
	f := newFleet(t, 4)
	f.run("web-1", "dpkg -i /packages/new/*.deb")
	f.saveBlock("web-1", "docs/identities/containers.md", dropIn, dropIn)

	f.prints("web-1", fmt.Sprintf(`cp $(find %[1]q -path '*/system/podman.s*') /etc/systemd/system
		systemd-tmpfiles --create --boot --prefix /run/podman %[1]q/usr/lib/tmpfiles.d/podman.conf
		stat -c %%a /run/podman`, cluster.Tool("podman")), "700")
	f.run("web-1", "systemctl daemon-reload; systemctl start podman.socket")

	f.run("web-1", "runuser -u countersign-agent"+mayConnect)
	f.fails("web-1", "runuser -u www-data"+mayConnect, "")
}
