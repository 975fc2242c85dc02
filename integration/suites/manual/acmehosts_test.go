//go:build integration

package manual

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// acmeHost is a machine with a real systemd, a root folder of its own and no network but its own loopback. A member
// runs on it. testdata/acmehosts/steps has the functions that the scripts below call.
type acmeHost struct {
	t       *testing.T
	ctx     context.Context
	machine *harness.Machine
	printed string // by "acme account create"
}

func bootACMEHost(t *testing.T, accountFlags string) *acmeHost {
	harness.NeedPrograms(t, "/lib/systemd/systemd", "ip", "nsenter", "setpriv")
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	t.Cleanup(cancel)
	dir := t.TempDir()
	for name, path := range map[string]string{
		"steps": "testdata/acmehosts/steps", "countersign": filepath.Join(harness.Bin, "countersign"),
		"acme.sh": os.Getenv("ACME_SH"), "lego5": os.Getenv("LEGO5"),
	} {
		if path == "" {
			continue
		}
		if out, err := exec.Command("cp", path, filepath.Join(dir, name)).CombinedOutput(); err != nil {
			t.Fatalf("copying %s for the host: %v: %s", name, err, out)
		}
	}
	if err := os.Symlink(filepath.Dir(cluster.Tool("acmehosts")), filepath.Join(dir, "tools")); err != nil {
		t.Fatal(err)
	}
	h := &acmeHost{t: t, ctx: ctx, machine: harness.BootMachine(t, dir, "")}
	h.step("start_member")
	h.printed = h.run("countersign acme account create shop --id spiffe://example.org/shop --dns '*.shop.test' " +
		accountFlags)
	h.run("countersign bundle show --format pem > roots.pem")
	h.run(h.block("Every host"))
	return h
}

func (h *acmeHost) run(script string) string {
	h.t.Helper()
	cmd := h.machine.Shell(h.ctx, script)
	var faults strings.Builder
	cmd.Stderr = &faults
	out, err := cmd.Output()
	if err != nil {
		logs, _ := h.machine.Shell(h.ctx, "journalctl -n 60 --no-pager; tail -n 30 /var/log/apache2/error.log").Output()
		h.t.Fatalf("%s\n%v\n%s%s%s", script, err, out, &faults, logs)
	}
	return string(out)
}

func (h *acmeHost) step(script string) {
	h.t.Helper()
	h.run(". /packages/steps; " + script)
}

// block returns the printed lines below a heading.
func (h *acmeHost) block(heading string) string {
	h.t.Helper()
	_, rest, ok := strings.Cut(h.printed, "\n# "+heading)
	if !ok {
		h.t.Fatalf("nothing for %s in:\n%s", heading, h.printed)
	}
	_, rest, _ = strings.Cut(rest, "\n")
	block, _, _ := strings.Cut(rest, "\n\n")
	return block + "\n"
}

// configure starts a server with its printed block as its configuration.
func (h *acmeHost) configure(heading, file, more string) {
	h.t.Helper()
	h.run(fmt.Sprintf("cat >%s <<'END'\n%s%sEND\nsystemctl start %s", file, h.block(heading), more,
		strings.ToLower(heading)))
}

// traefikFiles adds the routers, which are the user's own, and turns off what Traefik would send to its makers.
const traefikFiles = "providers: {file: {filename: /etc/traefik/routers.yml}}\n" +
	"global: {checkNewVersion: false, sendAnonymousUsage: false}\n"

func needACMEClients(t *testing.T) {
	harness.Slow(t, "acmehosts", "acmeclients", "proxies")
	harness.NeedCondaProgram(t, cluster.Tool("proxies/bin/traefik"))
}

// TestACMEHosts runs what "acme account create" prints, as it stands, and then leaves each host to its timers. It must
// serve a renewed certificate after a rotation, and again after its first roots have stopped working. The account has a
// common name that is no DNS name, which most clients order when they renew.
func TestACMEHosts(t *testing.T) {
	needACMEClients(t)
	for _, c := range []struct{ name, heading, install, file, more string }{
		{name: "certbot", install: "install_certbot"},
		{name: "lego4", heading: "lego 4", install: "install_lego tools/acmeclients/usr/bin/lego"},
		{name: "lego5", heading: "lego 5", install: "install_lego lego5"},
		{name: "acme.sh", install: "install_acme_sh"},
		{name: "Apache", install: "install_apache"},
		{name: "Caddy", install: "install_caddy", file: "/etc/caddy/Caddyfile"},
		{name: "Traefik", install: "install_traefik www", file: "/etc/traefik/traefik.yml", more: traefikFiles},
	} {
		t.Run(c.name, func(t *testing.T) {
			if c.name == "acme.sh" && os.Getenv("ACME_SH") == "" {
				t.Skip("set ACME_SH to the file acme.sh, which Debian 12 does not have")
			}
			if c.name == "lego5" && os.Getenv("LEGO5") == "" {
				t.Skip("set LEGO5 to the absolute path of the program lego, version 5, which Debian 12 does not have")
			}
			h := bootACMEHost(t, "--ttl 2m --common-name App_Shop")
			h.step(c.install)
			if heading := cmp.Or(c.heading, c.name); c.file == "" {
				h.run(h.block(heading))
			} else {
				h.configure(heading, c.file, c.more)
			}
			h.step("eventually serves roots.pem")
			h.step("survives_rotation")
			h.step("survives_without_its_first_roots")
			if c.name == "certbot" {
				h.step("renews_by_the_packages_timer")
			}
		})
	}
}

// TestACMEHostsLostOrder restarts the member while mod_md has an order open.
func TestACMEHostsLostOrder(t *testing.T) {
	needACMEClients(t)
	h := bootACMEHost(t, "--challenge http-01")
	h.step("install_apache; lose_the_first_order")
	h.run(h.block("Apache"))
	h.step("eventually serves roots.pem; [ -e /run/order/lost ]")
}

// TestACMEHostsManyNames starts Traefik with 100 names, which it orders all at once.
func TestACMEHostsManyNames(t *testing.T) {
	needACMEClients(t)
	h := bootACMEHost(t, "--challenge http-01")
	h.step("install_traefik h{1..100}")
	h.configure("Traefik", "/etc/traefik/traefik.yml", traefikFiles)
	h.step("traefik_has 100")
}
