//go:build integration

package manual

import (
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

const (
	productionPage  = "docs/install/production.md"
	twoMachinesPage = "docs/install/two-machines.md"
	rebuildPage     = "docs/operate/rebuild.md"
	sealingPage     = "docs/operate/sealing.md"
	backupPage      = "docs/operate/backup.md"
	restorePage     = "docs/operate/restore.md"

	twoMachinesTitle = "Install on two machines"

	showPins = "countersign bundle show | grep -o 'sha256:[0-9a-f]*'"
	hashKeys = "sha256sum /etc/countersign/kek; countersign backup key show"
	keyFlag  = "--backup-key-file /run/backup.key"
	loseData = "systemctl stop countersign; rm -r /var/lib/countersign; systemctl start --no-block countersign"

	// The file "manager" stands for the password manager. What comes out of it has the line ending of Windows.
	saveKey       = "cp backup.key manager"
	pasteKey      = `printf '%s\r\n' "$(cat manager)" >saved.key`
	pasteWrongKey = "head -c 32 /dev/zero | base64 >saved.key"
)

var fleetMembers = []string{"ca-1", "ca-2", "ca-3"}

// TestProduction types the pages from nothing to production, and then loses one member and all three.
func TestProduction(t *testing.T) {
	harness.Slow(t, "rsync")
	harness.TypesManual(t)
	f := newFleet(t, 3, "rsync")
	f.copyCheckout()
	f.typeBlocks(f.blocksOf(twoMachinesPage, twoMachinesTitle)...)
	f.run("admin", saveKey)
	roots := f.run("ca-1", showPins)
	for _, name := range fleetMembers {
		f.run(name, "[ $(journalctl -u countersign | grep -c 'Stopped countersign') = 0 ]")
		f.run(name, "test ! -e /var/lib/countersign/kek")
		f.checkProduction(name, roots)
	}

	t.Log("Only the right copy of the key passes, and then no other copy is left.")
	finish := f.blocksOf(productionPage, "Finish a cluster of machines")
	f.run("admin", pasteWrongKey)
	f.blockFails(finish[0], "decrypt")
	f.run("admin", "test -e backup.key; "+pasteKey)
	f.typeBlocks(finish...)
	f.run("admin", "test ! -e backup.key; test ! -e saved.key")
	f.checkOnFailure("ca-1")

	t.Log("Typing the first page again, with a new key, replaces none.")
	keys := f.run("ca-1", hashKeys)
	f.typeBlocks(f.blocksOf(backupPage, "Create the key")...)
	f.blockFails(f.blocksOf(twoMachinesPage, "Start the member")[0], "different backup key")
	f.prints("ca-1", hashKeys, keys)

	f.checkRebuilding()
	f.run("admin", pasteKey)
	f.typeBlocks(finish...)
	for _, name := range fleetMembers {
		f.checkProduction(name, roots)
	}

	f.checkRestoring()
	f.typeBlocks(finish...)
	for _, name := range fleetMembers {
		f.checkProduction(name, roots)
	}
	f.await("ca-1", "countersign check") // the agents reconnect
	f.run("web-1", "runuser -u www-data -- countersign-agent fetch jwt --audience restored >/dev/null")
	f.await("web-1", callAPI)

	t.Log("A rebuilt machine keeps its labels, and its old agent is gone.")
	f.build("web-1")
	f.run("web-1", "dpkg -i /packages/new/*.deb")
	f.typeBlocks(f.blocksOf(rebuildPage, "Rebuild a machine")...)
	f.run("ca-1", onlyOneWeb1)
	f.await("web-1", "runuser -u www-data -- countersign-agent fetch jwt --audience rebuilt >/dev/null")

	t.Log("A purge removes the timers, and keeps the backups and their key.")
	f.run("ca-3", "dpkg -P countersign; ls /var/lib/countersign-backup/*.backup; "+
		"ls /etc/countersign/kek /var/lib/countersign/backup-key.sealed")
	f.run("ca-3",
		`test -z "$(find /etc/systemd/system -name 'countersign*'; systemctl list-timers | grep countersign)"`)
}

// checkRebuilding takes first the data and then the whole disk from ca-1.
func (f *fleet) checkRebuilding() {
	const install = "dpkg -i /packages/old/*.deb"
	join := f.blocksOf(rebuildPage, "Rebuild a member")[0]
	survivors, keys := f.processes("countersign", "ca-2", "ca-3"), f.run("ca-1", hashKeys)
	f.run("admin", "rm backup.key; test ! -e saved.key") // a rebuild needs no key
	f.run("admin", "cp /packages/new/*.deb bin/package/countersign_0_amd64.deb")

	f.t.Log("A member that answers is not removed.")
	f.blockFails(join, "still answers")
	f.prints("ca-2", "countersign cluster members", "ca-1")

	f.t.Log("The first member has lost only its data, and init names the cure.")
	const cure = "join_token_file: /etc/countersign/server.token"
	f.run("ca-1", loseData)
	f.blockFails(join, cure)
	f.run("ca-1", "echo '"+cure+"' >>/etc/countersign/server.yaml")
	f.typeBlocks(join)

	f.t.Log("A member that has joined needs no cure.")
	f.run("ca-1", loseData)
	f.typeBlocks(join)
	f.prints("ca-1", hashKeys, keys)

	f.t.Log("A member that is named after its host is found by its address.")
	f.build("ca-1")
	f.run("ca-1", install)
	f.typeBlocks(strings.Replace(join, "--name ca-1 --advertise", "--advertise", 1))
	f.prints("ca-2", "countersign cluster members", f.run("ca-1", "hostname"))

	f.t.Log("A rebuilt member does not get another backup key than the cluster has.")
	f.build("ca-1")
	f.run("ca-1", install)
	f.run("ca-1", "head -c 32 /dev/zero >/run/backup.key")
	f.blockFails(strings.Replace(join, "--ensure", "--ensure "+keyFlag, 1), "different backup key")
	f.run("ca-1", "rm /run/backup.key; test ! -e /etc/countersign/server.token")
	f.typeBlocks(join)
	f.prints("ca-2", "countersign cluster members -o name | sort | xargs", "ca-1 ca-2 ca-3")

	if f.processes("countersign", "ca-2", "ca-3") != survivors {
		f.t.Error("rebuilding ca-1 restarted another member")
	}
}

// checkRestoring loses all members, and brings them back from the copies of their backups.
func (f *fleet) checkRestoring() {
	restore := f.blocksOf(restorePage, "Restore the cluster")
	for _, name := range fleetMembers {
		f.build(name)
	}
	f.run("admin", pasteWrongKey)

	f.t.Log("After a failed restore, the next block creates no CA.")
	f.blockFails(restore[0], "decrypt")
	f.blockFails(restore[1], "")
	f.run("ca-1", "test ! -e /var/lib/countersign/member.json; test ! -e /etc/countersign/backup-key.sealed")

	f.t.Log("Nobody joins a CA that was created by mistake.")
	f.run("ca-1", "countersign init first --trust-domain example.org --name ca-1 --advertise ca-1 --no-backups --start")
	f.blockFails(restore[1], "has created a CA of its own")
	f.run("ca-2", "test ! -e /etc/countersign/server.token")
	f.build("ca-1")

	f.t.Log("The restore prints steps for a packaged member without Kubernetes.")
	f.run("admin", pasteKey)
	steps := f.run("admin", asTyped(restore[0]))
	if !strings.Contains(steps, "systemctl enable --now countersign\n") || strings.Contains(steps, "server run") ||
		strings.Contains(steps, "Kubernetes API") {
		f.t.Error("want a step that starts the service, and none for server run or Kubernetes")
	}
	if !strings.Contains(strings.Join(strings.Fields(steps), " "), "is in force again") {
		f.t.Error("want a step that names the backup key")
	}
	if !strings.Contains(strings.ToLower(steps), "passed over") {
		f.t.Error("want the restore to name the other members' backups, which it passed over")
	}
	f.typeBlocks(restore[1], restore[0], restore[1])
}

// TestConvertMembers types the steps for members that were set up without backups.
func TestConvertMembers(t *testing.T) {
	harness.Slow(t)
	harness.TypesManual(t)
	const server = "/etc/countersign/server.yaml"
	f := newFleet(t, 7)
	f.copyCheckout()
	f.typeWithoutBackups("Install the package", "Start the member", "Grow to three members")
	roots := f.run("ca-1", showPins)
	start := f.blocksOf(twoMachinesPage, "Start the member")[0]
	seal, backups := f.blocksOf(sealingPage, "Convert a member"), f.blocksOf(backupPage, "On a schedule")

	f.blockFails(start, "no backup key in this member's cluster")
	f.blockFails(start+" --production", "sealing.md#convert-a-member and docs/operate/backup.md#on-a-schedule")
	f.run("ca-1", "test ! -e /etc/countersign/kek; test ! -e /etc/countersign/backup-key.sealed")
	f.fails("ca-1", "countersign backup save lost.backup", "no backup key")

	t.Log("The line that creates the key keeps an existing one, and makes it private.")
	create := f.blocksOf(backupPage, "Create the key")[0]
	give := f.blocksOf(backupPage, "Give the key to the cluster")[0]
	f.run("admin", saveKey+"; chmod 644 backup.key; "+create+"; cmp backup.key manager")
	f.prints("admin", "stat -c %a backup.key", "600")
	f.typeBlocks(give, give)
	for _, name := range fleetMembers {
		f.run(name, asTyped(seal[0]))
		f.saveBlock(name, sealingPage, server, "seal.yaml")
		f.run(name, "cat seal.yaml >>"+server+"; "+seal[1])
		f.run(name, "sed -i /old_keys/d "+server+"; rm /var/lib/countersign/kek")

		f.saveBlock(name, backupPage, server, "backup.yaml")
		f.run(name, "cat backup.yaml >>"+server)
		f.run(name, asTyped(backups[0]))
		f.checkProduction(name, roots)
	}

	t.Log("The steps replace no key, and restart no member whose settings are faulty.")
	keys, running := f.run("ca-1", hashKeys), f.processes("countersign", fleetMembers...)
	f.run("ca-1", asTyped(seal[0]))
	f.fails("admin", "cd $(mktemp -d); "+create+"; "+give, "different backup key")
	f.run("ca-1", "echo 'nonsense: 1' >>"+server)
	f.fails("ca-1", seal[1], "nonsense")
	f.fails("ca-1", asTyped(backups[0]), "nonsense")
	f.run("ca-1", "sed -i /nonsense/d "+server)

	t.Log("The first page now finds its settings in effect.")
	f.run("admin", pasteKey)
	f.typeBlocks(start, f.blocksOf(productionPage, "Test your copy of the backup key")[0])
	if f.run("ca-1", hashKeys) != keys || f.processes("countersign", fleetMembers...) != running {
		t.Error("a key was replaced, or a member restarted")
	}
}

// checkProduction checks from the outside that a member has everything that init promises.
func (f *fleet) checkProduction(name, roots string) {
	f.t.Helper()
	f.prints(name, showPins, roots)
	f.prints(name, "countersign seal status | grep "+name, "file:/etc/countersign/kek")
	f.prints(name, "stat -c '%U %a %s' /etc/countersign/kek", "countersign 600 32")
	f.run(name, "test ! -e /run/backup.key; test ! -e /etc/countersign/backup.key")
	f.await(name, "test -e /var/lib/countersign/backup-key.sealed")
	f.await(name, "ls /var/lib/countersign-backup/countersign-*.backup")
	f.run(name, "for job in countersign-{check,rehearse}; do systemctl is-enabled $job.timer; "+
		"systemctl is-active $job.timer; done; systemctl start countersign-rehearse")
}

// checkOnFailure installs the page's drop-in, and makes the services of both timers fail.
func (f *fleet) checkOnFailure(name string) {
	const dropIn = "/etc/systemd/system/countersign-.service.d/alert.conf"
	f.saveBlock(name, productionPage, dropIn, dropIn)
	f.run(name, `printf '[Service]\nExecStart=touch /run/alert-%%i\n' >/etc/systemd/system/alert@.service`)
	f.run(name, "systemctl daemon-reload; systemctl start countersign-check countersign-rehearse; ! ls /run/alert-*")

	f.run(name, "chmod 600 /etc/countersign/server.yaml")
	for _, service := range []string{"countersign-check", "countersign-rehearse"} {
		f.fails(name, "systemctl start "+service, "failed")
		f.await(name, "test -e /run/alert-"+service)
	}
	f.run(name, "chmod 644 /etc/countersign/server.yaml")
}

// typeWithoutBackups types sections of the first page without a backup key, as release 0.9.0 had them.
func (f *fleet) typeWithoutBackups(headings ...string) {
	f.t.Helper()
	for _, block := range f.blocksOf(twoMachinesPage, headings...) {
		f.typeBlocks(strings.Replace(block, "--backup-key-file -", "--no-backups", 1))
	}
	// Up to release 0.10.0, such members have their seal key in the data directory.
	for _, name := range fleetMembers {
		f.run(name, "countersign cluster status --wait 2m; mv /etc/countersign/kek /var/lib/countersign/kek; "+
			"sed -i '/^seal:/,+1d' /etc/countersign/server.yaml; systemctl restart countersign")
	}
	f.run("ca-1", "countersign cluster status --wait 2m")
}
