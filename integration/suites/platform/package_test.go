//go:build integration

package platform

import (
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/vm"
)

// workloadProfile is an AppArmor profile that gives a program what it needs, and no rule about being inspected.
const workloadProfile = `abi <abi/4.0>,
profile workload flags=(attach_disconnected) {
  file,
  network,
  unix,
  signal,
}`

// TestPackageOnDebian gives services their identities by each kind of selector, before and after a reboot.
func TestPackageOnDebian(t *testing.T) {
	harness.Slow(t, "vm")
	m := boot(t, vm.Config{Files: newFiles(t)})
	m.installMember("--no-backups")
	m.joinAgent("workload: {sha256: true, systemd: true, supplementary_groups: true}")

	hash := strings.Fields(m.OK("sha256sum /usr/bin/countersign-agent"))[0]
	var entries strings.Builder
	entries.WriteString("entries:\n")
	for name, selectors := range map[string]string{
		"user": "unix:user:www-data", "uid": "unix:uid:33", "group": "unix:group:www-data", "gid": "unix:gid:33",
		"other-group": "unix:supplementary_group:adm", "other-gid": "unix:supplementary_gid:4",
		"unit": "systemd:unit:web.service",
		"path": "unix:uid:33, unix:path:/usr/bin/countersign-agent", "hash": "unix:uid:33, unix:sha256:" + hash,
		"pay": "unix:user:pay, unix:group:pay", "report": "unix:user:report",
	} {
		entries.WriteString("- {spiffe_id: spiffe://example.org/" + name + ", selectors: [agent:label:role:web, " +
			selectors + "]}\n")
	}
	m.write("entries.yaml", entries.String())
	m.soon("countersign apply -f entries.yaml")
	m.write("/etc/apparmor.d/workload", workloadProfile)
	m.OK("apparmor_parser -r /etc/apparmor.d/workload")

	const web = "--unit=web -p User=www-data -p SupplementaryGroups=adm"
	all := []string{"gid", "group", "hash", "other-gid", "other-group", "path", "uid", "unit", "user"}
	checkSelectors := func() {
		t.Helper()
		m.wantIdentities(web, all...)
		m.wantIdentities(web+" -p AppArmorProfile=workload", all...)
		m.wantIdentities("-p DynamicUser=yes -p User=pay", "pay")
		m.Refuses(service("-p User=nobody"), "no entry matches")
	}
	checkSelectors()

	// systemd takes a dynamic user's number from the owner of its state directory, so the second service gets the
	// first's.
	const reuse = "-p DynamicUser=yes -p StateDirectory=shared -p User="
	number := m.OK("systemd-run --quiet --pipe --wait " + reuse + "pay id -u")
	m.wantIdentities(reuse+"pay", "pay")
	m.OK("chown " + strings.TrimSpace(number) + " /var/lib/private/shared")
	if again := m.OK("systemd-run --quiet --pipe --wait " + reuse + "report id -u"); again != number {
		t.Fatalf("the second dynamic user has the number %q, want the first's, %q", again, number)
	}
	m.wantIdentities(reuse+"report", "report")

	roots := m.OK("countersign bundle show --format pem")
	m.reboot()
	m.soon("countersign-agent health")
	checkSelectors()
	if after := m.OK("countersign bundle show --format pem"); after != roots {
		t.Errorf("after the reboot, the roots are\n%s\nwant\n%s", after, roots)
	}

	// Root needs another system call than other users to give up its capabilities.
	m.write("/etc/systemd/system/countersign-agent.service.d/root.conf", "[Service]\nUser=root")
	m.OK("systemctl daemon-reload && systemctl restart countersign-agent")
	m.wantIdentities("-p DynamicUser=yes -p User=pay", "pay")
}

// service returns a line that fetches the X.509-SVIDs as a service with the given flags of systemd-run.
func service(flags string) string {
	return "systemd-run --quiet --pipe --wait --collect " + flags + " countersign-agent fetch x509 --timeout 1m"
}

// wantIdentities checks the paths of the SPIFFE IDs that a service gets.
func (m machine) wantIdentities(flags string, want ...string) {
	m.T.Helper()
	got := strings.Fields(m.OK(service(flags) + ` | grep -oP 'spiffe://example.org/\K\S+' | sort -u`))
	if !slices.Equal(got, want) {
		m.T.Errorf("a service with %s has the identities %q, want %q", flags, got, want)
	}
}
