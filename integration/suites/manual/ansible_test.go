//go:build integration

package manual

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// playbook returns the command that runs examples/ansible with the package "old" or "new".
func playbook(version, flags string) string {
	return fmt.Sprintf("env -C /root/ansible LC_ALL=C.UTF-8 ANSIBLE_PYTHON_INTERPRETER=/usr/bin/python3 "+
		"PYTHONPATH=%[1]q %[1]q/bin/ansible-playbook -i inventory.yaml site.yaml "+
		"-e ansible_user=ops -e package=$(ls /packages/%s/*.deb) %s", cluster.Tool("ansible"), version, flags)
}

// TestAnsible takes a fleet through its life with examples/ansible.
func TestAnsible(t *testing.T) {
	harness.Slow(t, "ansible")
	f := newFleet(t, 2)
	f.run("admin", "cp -r /packages/ansible /root")
	const noData = "test ! -e /var/lib/countersign/member.json"

	t.Log("No cluster is created while a member's host is unreachable.")
	f.machines["ca-3"].PowerOff()
	f.fails("admin", playbook("old", ""), "Connection refused")
	f.fails("admin", playbook("old", "--limit ca-1"), "Connection refused")
	f.run("ca-1", noData)
	f.build("ca-3")

	t.Log("Nor is one created without a valid backup key.")
	f.fails("admin", playbook("old", ""), "needs backup.key")
	f.run("admin", "echo secret >/root/ansible/backup.key")
	f.fails("admin", playbook("old", ""), "must contain exactly 32")
	f.run("ca-1", noData)
	f.run("admin", "cd /root/ansible; rm backup.key; "+f.blocksOf(backupPage, "Create the key")[0])

	t.Log("Interrupted runs recover after their tokens have expired.")
	f.interruptPlaybook("ca-2", "countersign", "members")
	f.run("admin", playbook("old", "--limit members"))
	f.fails("admin", playbook("old", "--limit web-1 -e token_ttl=soon"), "expected a duration")
	f.interruptPlaybook("web-1", "countersign-agent", "web-1")
	f.run("admin", playbook("old", ""))
	f.run("api-1", "echo ready >ready; systemd-run -q -d python3 -m http.server -b 127.0.0.1 8080")
	f.await("web-1", callAPI)
	roots := f.run("ca-1", showPins)
	for _, name := range fleetMembers {
		f.checkProduction(name, roots)
	}

	t.Log("The second run changes nothing.")
	tokens := f.run("ca-1", "countersign token list -o name")
	changed := regexp.MustCompile(`changed=[1-9]`).MatchString(f.run("admin", playbook("old", "")))
	if changed || f.run("ca-1", "countersign token list -o name") != tokens {
		t.Error("the second run changed something, or created a token")
	}

	t.Log("An upgrade fails no call.")
	f.underTraffic(func() { f.run("admin", playbook("new", "")) })
	for name, unit := range map[string]string{
		"ca-1": "countersign", "ca-2": "countersign", "ca-3": "countersign",
		"web-1": "countersign-agent", "api-1": "countersign-agent",
	} {
		f.prints(name, "dpkg-query -W countersign", "0.2.0")
		f.run(name, fmt.Sprintf("test /proc/$(systemctl show --value -p MainPID %s)/exe -ef /usr/bin/%[1]s", unit))
	}

	t.Log("A run finishes what an earlier one has left half done, or says what remains.")
	f.fails("admin", playbook("new", "--check"), "does not support --check")
	f.run("web-1", "p=/usr/bin/countersign-agent; cp -p $p $p.new; mv $p.new $p")
	f.fails("admin", playbook("new", "--limit web-1"), "countersign-agent still runs the old release")
	f.run("web-1", "p=/etc/countersign/proxy-www-data.env; cp $p wanted; sed -i 's/$/ --same-user=false/' $p; "+
		"systemctl restart "+proxyUnit+"; cp wanted $p; dpkg --unpack /packages/new/*.deb")
	f.await("web-1", "curl -fsS 127.0.0.1:9000/ready")
	f.run("admin", playbook("new", "--limit web-1"))
	f.prints("web-1", "dpkg -s countersign", "ok installed")
	f.fails("web-1", "curl -fsS 127.0.0.1:9000/ready", "curl: (5")

	t.Log("A first member that has lost its data, or was rebuilt, returns only if it is named.")
	for _, lose := range []func(){
		func() { f.run("ca-1", "systemctl stop countersign; rm -r /var/lib/countersign") },
		func() { f.build("ca-1") },
	} {
		lose()
		f.fails("admin", playbook("new", ""), "-e rejoin=ca-1")
		f.run("ca-1", noData)
		f.prints("ca-2", "countersign cluster members", "ca-1")
		f.run("admin", playbook("new", "--limit ca-1 -e rejoin=ca-1"))
		f.checkProduction("ca-1", roots)
	}

	t.Log("If no member has mounted its disk, the playbook creates no CA.")
	for _, name := range fleetMembers {
		f.run(name, "systemctl stop countersign; mv /var/lib/countersign /var/lib/unmounted")
	}
	f.fails("admin", playbook("new", ""), "No member has data, but one has run before")
	for _, name := range fleetMembers {
		f.run(name, noData)
		f.run(name, "mv -T /var/lib/unmounted /var/lib/countersign; systemctl start --no-block countersign")
	}
	f.await("ca-1", "countersign cluster status --wait 10s")

	t.Log("A banned machine stays out, even after a rebuild.")
	f.run("ca-1", "countersign agent ban web-1")
	tokens = f.run("ca-1", "countersign token list -o name")
	f.prints("admin", playbook("new", "--limit machines"), "Skipping web-1")
	f.fails("web-1", callAPI, "curl: (")
	f.build("web-1")
	f.prints("admin", playbook("new", "--limit web-1"), "Skipping web-1")
	if f.run("ca-1", "countersign token list -o name") != tokens {
		t.Error("the playbook created a token after the ban")
	}
}

// TestAnsibleProduction adopts an installation of release 0.9.0's page, and converts it with shared settings.
func TestAnsibleProduction(t *testing.T) {
	harness.Slow(t, "ansible")
	f := newFleet(t, 5)
	f.copyCheckout()
	f.typeWithoutBackups(twoMachinesTitle)
	roots := f.run("ca-1", showPins)
	f.run("admin", saveKey+"; cp -r /packages/ansible /root")
	inPlaybook := func(script string) { f.run("admin", "cd /root/ansible; "+script) }

	t.Log("The members get the settings, the cluster gets the key, and an allow that has left the file is deleted.")
	f.saveBlock("admin", sealingPage, "/etc/countersign/server.yaml", "seal.yaml")
	f.saveBlock("admin", backupPage, "/etc/countersign/server.yaml", "backup.yaml")
	inPlaybook("echo 'backup: {key: \"file:/etc/countersign/backup.key\"}' >shared.yaml")
	f.fails("admin", playbook("old", ""), "names a backup key that a member lacks")
	inPlaybook("cat /tmp/{seal,backup}.yaml >shared.yaml; sed -i '/^intentions:/,$d' access.yaml; cp /tmp/backup.key .")
	f.run("admin", playbook("old", ""))
	for _, name := range fleetMembers {
		f.checkProduction(name, roots)
	}
	f.run("ca-1", `test -z "$(countersign intention list -o name)"`)

	t.Log("The same key, raw and encrypted, changes nothing.")
	inPlaybook(fmt.Sprintf("base64 -d /tmp/backup.key >backup.key; echo password >/tmp/password; LC_ALL=C.UTF-8 "+
		"PYTHONPATH=%[1]q %[1]q/bin/ansible-vault encrypt --vault-password-file /tmp/password backup.key",
		cluster.Tool("ansible")))
	f.prints("admin", playbook("old", "--limit ca-2 --vault-password-file /tmp/password"), "changed=0")

	t.Log("A machine that runs under another name stops the playbook, even if no name is recorded.")
	inPlaybook("rm backup.key") // a run that adds no member needs none
	inPlaybook(`echo '    web-2: {ansible_host: web-1, label: role=web, proxy_flags: ""}' >>inventory.yaml`)
	f.fails("admin", playbook("old", "--limit web-2"), "this machine was set up as")
	f.run("web-1", "rm /etc/countersign/agent.name")
	f.fails("admin", playbook("old", "--limit web-2"), "No agent is named web-2")

	t.Log("A rebuilt member returns only with the settings and without a wrong key, whatever its old name was.")
	f.build("ca-1")
	f.run("admin", pasteKey)
	f.run("ca-1", "dpkg -i /packages/old/*.deb")
	rebuild := f.blocksOf(rebuildPage, "Rebuild a member")[0]
	f.typeBlocks(strings.Replace(rebuild, "--name ca-1 --advertise", "--advertise", 1))
	f.build("ca-1")
	rejoin := playbook("old", "--limit ca-1 -e rejoin=ca-1")
	inPlaybook("mv shared.yaml away")
	f.fails("admin", rejoin, "shared_file: /etc/countersign/shared.yaml")
	inPlaybook("mv away shared.yaml; head -c 32 /dev/zero | base64 >backup.key")
	f.fails("admin", rejoin, "different backup key than the cluster has")
	f.run("ca-1", "test ! -e /run/backup.key")
	inPlaybook("rm backup.key")
	f.run("admin", rejoin)
	f.checkProduction("ca-1", roots)

	t.Log("After the loss of all members, the playbook joins the others to the restored one.")
	f.run("admin", "mkdir -p backups && scp 'root@ca-1:/var/lib/countersign-backup/*.backup' backups")
	for _, name := range fleetMembers {
		f.build(name)
	}
	f.run("admin", "ssh ca-1 sudo install -Dm 644 /dev/stdin /etc/countersign/shared.yaml </root/ansible/shared.yaml")
	restore := f.blocksOf(restorePage, "Restore the cluster")[0]
	f.typeBlocks(strings.Replace(restore, "--ensure", "--ensure --shared-file /etc/countersign/shared.yaml", 1))
	f.run("ca-1", "systemctl enable --now countersign")
	f.run("admin", playbook("old", "--limit members"))
	for _, name := range fleetMembers {
		f.checkProduction(name, roots)
	}
}

// TestPlaybookReadsKeysAsInitDoes gives the playbook's script the samples of the product's own decoder.
func TestPlaybookReadsKeysAsInitDoes(t *testing.T) {
	const samples = "../internal/keys/keyfile/testdata/"
	for dir, want := range map[string]string{"accepted": "", "rejected": "must contain exactly 32"} {
		files, _ := filepath.Glob(samples + dir + "/*")
		if len(files) == 0 {
			t.Fatalf("found no samples in %s", samples+dir)
		}

		for _, file := range files {
			out, err := exec.Command("/usr/bin/python3", "../examples/ansible/backup-key.py", "compare", file,
				samples+"accepted/raw").CombinedOutput()
			if (err == nil) != (want == "") || !strings.Contains(string(out), want) {
				t.Errorf("%s: got %q with error %v, want %q", file, out, err, want)
			}
		}
	}
}

// interruptPlaybook kills a run when the machine has its token but has not used it. It returns when the token has
// expired, and the service has been rejected for that.
func (f *fleet) interruptPlaybook(name, unit, limit string) {
	f.run(name, fmt.Sprintf(`printf '[Service]\nExecStartPre=sh -c "until [ -e /run/go ]; do sleep 0.2; done"\n' |
		install -Dm 644 /dev/stdin /run/systemd/system/%s.service.d/hold.conf; systemctl daemon-reload`, unit))
	f.run("admin", "systemd-run -q --collect -u playbook -p KillSignal=SIGKILL "+
		playbook("old", "-e token_ttl=1s --limit "+limit))
	f.await(name, "systemctl show -p SubState "+unit+" | grep start-pre")
	f.run("admin", "systemctl stop playbook")

	f.await("ca-1", "countersign token list | grep '"+name+" .*expired'")
	f.run(name, "touch /run/go")
	f.await(name, "journalctl -u "+unit+" | grep expired")
}
