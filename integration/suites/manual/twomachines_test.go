//go:build integration

package manual

import (
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

const (
	proxyUnit   = "countersign-proxy@www-data"
	onlyOneWeb1 = "[ $(countersign agent list | grep -cw web-1) = 1 ]"
)

// TestTwoMachines types docs/install/two-machines.md twice, and then takes its machines through their later life.
func TestTwoMachines(t *testing.T) {
	harness.TypesManual(t)
	access := harness.TextOf(t, "../examples/ansible/access.yaml")
	if !strings.Contains(harness.TextOf(t, "../"+twoMachinesPage), "# access.yaml\n"+access+"```") {
		t.Fatal("the page and examples/ansible have different files access.yaml")
	}

	f := newFleet(t, 1)
	f.copyCheckout()
	install := f.blocksOf(twoMachinesPage, twoMachinesTitle)
	relabel := f.linesOf("docs/operate/agents.md", "Join an agent again")
	typePage := func() string {
		f.typeBlocks(install...)
		return f.processes("countersign countersign-agent "+proxyUnit, "ca-1", "ca-2", "ca-3", "web-1", "api-1")
	}
	f.run("api-1", "dpkg --unpack /packages/old/*.deb") // an interrupted installation leaves this state
	first := typePage()
	if typePage() != first {
		t.Error("typing the page again restarted a service")
	}
	f.prints("web-1", callAPI, "ready")
	f.prints("ca-1", "countersign cluster members -o name | sort | xargs", "ca-1 ca-2 ca-3")
	f.checkTimers("ca-1")
	f.fails("web-1", "curl -fsS 127.0.0.1:9000/ready", "curl: (5")
	f.prints("web-1", "countersign init agent --ensure --start -o json", `"changed": false`)
	f.fails("web-1", "countersign init first --trust-domain example.org --no-backups --dir other --start",
		"no systemd service")
	f.run("web-1", "test ! -e other")

	// The playbook reads the flags of a running proxy in this way.
	f.run("web-1", `grep -qzxF "$(cat /etc/countersign/proxy-www-data.env)" `+
		"/proc/$(systemctl show --value -p MainPID "+proxyUnit+")/environ")

	f.checkPruning(f.blocksOf(twoMachinesPage, "Give a program its identity")[0])
	f.checkUserUnits()
	f.checkRelabelling(relabel[0])
	f.checkBan(f.blocksOf(twoMachinesPage, "Join the machine")[0], relabel[1])
	f.checkStartingOver()

	f.run("web-1", "dpkg -r countersign; test -z \"$(find /etc/systemd/system -name 'countersign*')\"")
	f.fails("web-1", "systemctl is-active countersign-files@www-data "+proxyUnit, "inactive")

	// The same steps on a rebuilt first member create no CA, and leave no service that could do so later.
	f.build("ca-1")
	f.run("ca-1", "dpkg -i /packages/old/*.deb")
	start := strings.Replace(f.blocksOf(twoMachinesPage, "Start the member")[0], "--start", "--start --wait 2s", 1)
	f.await("admin", "("+start+" || true) 2>&1 | grep 'is already running at'")
	f.blockFails(start, "stopped and disabled")
	f.fails("ca-1", "systemctl is-enabled countersign", "disabled")
	f.fails("ca-1", "systemctl is-enabled countersign-check.timer", "disabled")
	f.checkInterruptedStart()
	f.run("ca-1", "test ! -e /var/lib/countersign/member.json")
	f.fails("ca-2", "countersign cluster status --wait 1s", "Stopped waiting")
}

// checkTimers checks what --start does about the timers of a running member.
func (f *fleet) checkTimers(name string) {
	const again = "countersign init first --production --ensure --start -o json"
	f.prints(name, again, `"changed": false`)
	f.fails(name, "systemctl -q disable --now countersign-check.timer; systemctl -q mask countersign-check.timer; "+
		again, "missing or masked")
	f.prints(name, strings.Replace(again, "--production", "", 1), `"changed": false`)
	f.prints(name, "systemctl -q unmask countersign-check.timer; "+again, `"changed": true`)
	f.run(name, "for job in countersign-{check,rehearse}.timer; do systemctl is-enabled $job; "+
		"systemctl is-active $job; done")
}

// checkPruning deletes the allow from the page's file, and puts it back.
func (f *fleet) checkPruning(apply string) {
	f.run("admin", "sed -i '/^intentions:/,$d' access.yaml; "+apply)
	f.await("web-1", "! "+callAPI)

	// What 0.8.0's page applied has no owner, so the upgrade notes must find it.
	f.run("ca-1", "countersign intention create --from spiffe://example.org/old --to spiffe://example.org/api --allow")
	f.run("admin", "cp /packages/ansible/access.yaml .; "+apply)
	f.prints("ca-1", "cd /packages/ansible; "+
		"countersign diff -f access.yaml --owner fleet --prune --unlisted || [ $? = 7 ]", "example.org/old")
	f.await("web-1", callAPI)
}

// checkStartingOver treats web-1 as a clone that should become web-2, and follows the advice of init.
func (f *fleet) checkStartingOver() {
	const join = "countersign token create --agent --name web-2 | " +
		"ssh web-1 countersign init agent --name web-2 --token-file - --start "
	const key, state = "/var/lib/countersign-agent/agent.key", "/run/countersign-agent/state"
	f.fails("ca-1", join+"--ensure", "delete "+key+" and "+state)

	f.run("web-1", "systemctl stop countersign-agent; rm -r "+key+" "+state)
	f.run("ca-1", join+"--replace-token; "+join+"--ensure; countersign agent show web-2")
}

// checkInterruptedStart takes the pipe, and then the terminal, from init on a rebuilt first member.
func (f *fleet) checkInterruptedStart() {
	const start = "countersign init first --ensure --start --wait 1h"
	const stopped = "! systemctl is-enabled countersign && systemctl show -p ActiveState countersign | " +
		"grep -E '=(inactive|failed)'"
	f.prints("ca-1", "{ "+start+" 2>&1 || true; } | sed /Enabled/q", "Enabled and started")
	f.run("ca-1", stopped)

	f.run("ca-1", "systemd-run -q -u terminal -p KillMode=process -p KillSignal=SIGKILL "+
		"script -qc 'exec "+start+"' /dev/null")
	f.await("ca-1", "systemctl show -p ActiveState countersign | grep activating")
	f.run("ca-1", "systemctl stop terminal")
	f.await("ca-1", stopped)
}

func (f *fleet) checkUserUnits() {
	// The reload fails, as it does while the program waits for this unit. The user nobody has no identity.
	f.run("web-1", `for user in www-data nobody; do
		echo "{version: 1, folders: [{path: /run/countersign-files-$user, files: [{name: key.pem, holds: [key]}],
		  reload: [{command: [/bin/false]}]}]}" | tr -d '\t' >/etc/countersign/files-$user.yaml
		chmod 644 /etc/countersign/files-$user.yaml
	done
	echo 'FLAGS=--drain 1s --outbound unix:/run/countersign-proxy-nobody/api=api-1:9443,spiffe://example.org/api' \
		>/etc/countersign/proxy-nobody.env`)
	f.prints("web-1", "systemctl enable -q --now countersign-files@www-data; "+
		"stat -Lc %U /run/countersign-files-www-data/key.pem", "www-data")
	for _, unit := range []string{"countersign-files@nobody", "countersign-proxy@nobody"} {
		f.run("web-1", "systemctl start --no-block "+unit)
		f.await("web-1", "systemctl show -p StatusText "+unit+" | grep 'not ready: .*identity'")
		f.fails("web-1", "systemctl is-active "+unit, "activating")
		f.run("web-1", "systemctl stop "+unit)
	}

	units := "countersign-files@www-data " + proxyUnit
	before := f.processes(units, "web-1")
	f.run("web-1", "dpkg -i /packages/new/*.deb; systemctl start countersign-agent; countersign-agent health --wait 1m")
	if f.processes(units, "web-1") != before {
		f.t.Error("upgrading the package restarted a user's unit")
	}

	f.prints("api-1", "systemctl restart "+proxyUnit+"; systemctl show -p ExecStart "+proxyUnit, "--drain 2s")
	f.run("web-1", callAPI)
}

func (f *fleet) checkRelabelling(replaceToken string) {
	const fetch = "runuser -u nobody -- countersign-agent fetch x509"
	f.run("ca-1",
		"countersign entry create -s agent:label:team:shop -s unix:user:nobody --id spiffe://example.org/shop")
	f.underTraffic(func() {
		f.fails("web-1", fetch, "denied")
		f.run("ca-1", replaceToken)
		f.await("web-1", fetch)
	})
	f.run("ca-1", onlyOneWeb1)
}

func (f *fleet) checkBan(join, replaceToken string) {
	// After a reboot, only the persistent key shows that the agent has joined.
	f.run("ca-1", "countersign agent ban web-1")
	f.run("web-1", "systemctl stop countersign-agent; rm -r /run/countersign /run/countersign-agent; "+
		"cp /etc/countersign/agent.token spent")
	f.blockFails(strings.Replace(join, "--start", "--start --wait 1s", 1), "is not ready")
	f.await("web-1", "systemctl show -p StatusText countersign-agent | grep banned")
	f.fails("web-1", "countersign init agent --ensure --start --wait 2s", "--name web-1 --label role=web")
	f.run("web-1", "cmp spent /etc/countersign/agent.token")

	f.run("ca-1", replaceToken)
	f.run("web-1", "countersign init agent --ensure --start")
	f.await("web-1", callAPI)
}
