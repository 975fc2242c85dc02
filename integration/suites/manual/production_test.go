//go:build integration

package manual

import (
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

const (
	productionPage  = "docs/install/production.md"
	twoMachinesPage = "docs/install/two-machines.md"
	showPins        = "countersign bundle show | grep -o 'sha256:[0-9a-f]*'"
	hashKeys        = "sha256sum /etc/countersign/{kek,backup.key}"
)

var fleetMembers = []string{"ca-1", "ca-2", "ca-3"}

// TestProduction types the worked example of docs/install/production.md, and then loses one member and all three.
func TestProduction(t *testing.T) {
	harness.Slow(t, "rsync", "rsyslog")
	harness.TypesManual(t)
	const keys, settings, timers = "Install the keys", "Apply the settings", "Start the timers, and copy the backups"
	f := newFleet(t, 3, "rsync")
	f.copyCheckout()
	twoMachines := f.linesOf(twoMachinesPage, "Two machines by mutual TLS")
	f.typeLines(twoMachines)
	roots := f.run("ca-1", showPins)
	f.prepareProduction(".")

	// The page's stand-in for a service is the agent's /ready, which may fail while the agent changes its member.
	f.run("api-1", "echo ready >ready; systemd-run -q -d python3 -m http.server -b 127.0.0.1 8080; "+
		"sed -i s/8081/8080/ /etc/countersign/proxy-www-data.env; systemctl restart "+proxyUnit)
	f.await("web-1", callAPI)

	t.Log("The example restarts each member once, and fails no call.")
	example := f.linesOf(productionPage, "Write the settings", keys, settings, timers)
	if len(example) > 10 {
		t.Errorf("the example has %d lines to type, want at most 10", len(example))
	}
	f.underTraffic(func() { f.typeLines(example) })
	for _, name := range fleetMembers {
		f.run(name, "[ $(journalctl -u countersign | grep -c 'Stopped countersign') = 1 ]")
		f.checkProduction(name, roots)
	}

	t.Log("Repeating it keeps the keys, and the old seal key is no longer needed.")
	before := f.run("ca-1", "rm /var/lib/countersign/kek; "+hashKeys)
	f.typeLines(example)
	f.fails("admin", "mkdir other; cd other; "+example[0]+"; "+example[1], "differ")
	f.prints("ca-1", hashKeys, before)

	t.Log("A faulty file stops at the first member, and restarts none.")
	apply, running := f.linesOf(productionPage, settings), f.processes("countersign", fleetMembers...)
	f.fails("admin", "cd other; echo 'listen: :1' >shared.yaml; "+apply[0], "listen is also set")
	f.fails("admin", apply[1], "listen is also set")
	f.run("ca-2", "countersign config check")
	f.checkOnFailure("ca-1")
	f.run("admin", apply[0])
	f.fails("ca-1", "chmod 600 /etc/countersign/shared.yaml; countersign config check", "permission denied")
	f.fails("ca-1", "chmod 666 /etc/countersign/shared.yaml; countersign check", "chmod go-w")
	if f.processes("countersign", fleetMembers...) != running {
		t.Error("a member restarted although the file was faulty")
	}

	t.Log("A rebuilt member has all the settings.")
	f.build("ca-1")
	f.run("admin", ": >/var/log/collected; "+twoMachines[0])
	f.typeLines(f.linesOf(productionPage, keys, "Rebuild a member", timers))
	f.checkProduction("ca-1", roots)

	t.Log("The copies off the members bring the cluster back.")
	for _, name := range fleetMembers {
		f.build(name)
	}
	f.run("admin", ": >/var/log/collected; cp $(ls -t backups/* | sed -n 1p) newest.backup; "+twoMachines[0])
	f.typeLines(f.linesOf(productionPage, keys, "Restore after all members are lost"))
	f.await("ca-1", "countersign check") // the agents reconnect
	f.typeLines(f.linesOf(productionPage, timers))
	for _, name := range fleetMembers {
		f.checkProduction(name, roots)
	}
	f.run("web-1", "runuser -u www-data -- countersign-agent fetch jwt --audience restored >/dev/null; "+callAPI)

	t.Log("A purge removes the timers, and keeps the backups and their key.")
	f.run("ca-3", "dpkg -P countersign; ls /var/lib/countersign-backup/*.backup; "+hashKeys)
	f.run("ca-3",
		`test -z "$(find /etc/systemd/system -name 'countersign*'; systemctl list-timers | grep countersign)"`)
}

// prepareProduction starts the collector, and saves the page's shared.yaml in a directory of the admin.
func (f *fleet) prepareProduction(dir string) {
	f.run("admin", fmt.Sprintf("/packages/collector %q", cluster.Tool("rsyslog")))
	f.saveBlock("admin", productionPage, "shared.yaml", dir+"/shared.yaml")
}

// checkProduction checks from the outside that a member has everything that the worked example promises.
func (f *fleet) checkProduction(name, roots string) {
	f.t.Helper()
	f.prints(name, showPins, roots)
	f.prints(name, "countersign seal status | grep "+name, "file:/etc/countersign/kek")
	f.await(name, "ls /var/lib/countersign-backup/*.backup")
	f.run(name, "for job in countersign-{check,rehearse}; do systemctl is-enabled $job.timer; "+
		"systemctl is-active $job.timer; done; systemctl start countersign-rehearse")
	f.run("admin", "curl -fsS "+name+":8080/metrics | grep '^countersign_ready 1'")
	f.await("admin", `grep -q '"member":"[^"]*`+name+`"' /var/log/collected`)
}

// checkOnFailure installs the manual's drop-in on a member whose check fails.
func (f *fleet) checkOnFailure(name string) {
	const dropIn = "/etc/systemd/system/countersign-check.service.d/alert.conf"
	f.saveBlock(name, "docs/operate/monitoring.md", dropIn, dropIn)
	f.run(name, `printf '[Service]\nExecStart=touch /run/alert-%%i\n' >/etc/systemd/system/alert@.service`)
	f.fails(name, "systemctl daemon-reload; systemctl start countersign-check", "failed")
	f.await(name, "test -e /run/alert-countersign-check")
}

// saveBlock writes a file from the page's code block that begins with the given title as a comment.
func (f *fleet) saveBlock(name, page, title, path string) {
	f.t.Helper()
	_, rest, found := strings.Cut(harness.TextOf(f.t, "../"+page), "\n# "+title+"\n")
	if !found {
		f.t.Fatalf("%s has no block for %s", page, title)
	}
	block, _, _ := strings.Cut(rest, "```")
	f.run(name, "install -Dm 644 /dev/stdin "+path+" <<'END'\n"+block+"END")
}

// linesOf returns the command lines of some sections of a page, in the order of the headings.
func (f *fleet) linesOf(page string, headings ...string) (lines []string) {
	f.t.Helper()
	all := harness.ManualLines(f.t)
	for _, heading := range headings {
		before := len(lines)
		for _, l := range all {
			if l.Page == page && l.Under(heading) {
				lines = append(lines, l.Text)
			}
		}
		if len(lines) == before {
			f.t.Fatalf("%s has no command lines under %q", page, heading)
		}
	}
	return lines
}

func (f *fleet) typeLines(lines []string) {
	f.t.Helper()
	for _, line := range lines {
		f.run("admin", line)
	}
}
