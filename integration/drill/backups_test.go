//go:build integration

package drill

import (
	"crypto/rand"
	"fmt"
	"strings"
)

func (d *drill) saveBackup(m *machine) string {
	m.query("rm -f saved.backup")
	m.follow("operate/backup: backup save", "FILE", "saved.backup")
	return m.read("/tmp/saved.backup")
}

func (d *drill) rehearse() {
	m := d.member()
	d.saveBackup(m)
	m.follow("operate/backup: backup inspect", "FILE", "saved.backup")
	d.await("the schedule has made a backup", m.succeeds("ls /srv/backups/*.backup"))
	m.follow("operate/backup: backup rehearse -c /etc")
}

// makeChanges makes the changes that going back will undo, and returns the key that they revoke.
func (d *drill) makeChanges() *loot {
	key := d.steal()
	d.revoke(revokeID)
	d.changeSecret()
	if d.plan.has("kube") && d.round.away.name != "kube" {
		d.syncNewSecret()
	}
	d.must(d.awaitTraffic()) // the applications make changes too, such as logins
	return key
}

// syncNewSecret stores a secret of which a Kubernetes Secret will soon be the last copy. At the end of the round, the
// operator stores it again from there.
func (d *drill) syncNewSecret() {
	kube, target, value := d.machines["kube-1"], fmt.Sprint("new-", len(d.played)), rand.Text()
	name := newSecrets + target
	d.member().run("printf " + value + " | countersign secret put " + name)
	kube.write("/tmp/new.yaml", d.secretSync("name: db", "name: "+target, "db-login", target, password, name))
	kube.run("kubectl apply -f new.yaml")
	hasCopy := kube.succeeds("kubectl -n shop get secret " + target + " -o jsonpath={.data.password} | " +
		"base64 -d | grep " + value)
	d.await("the new secret has a copy", hasCopy)
	d.afterReturn = append(d.afterReturn, func() {
		d.awaitPassword("secretsync") // so the controller has seen the earlier state
		if err := hasCopy(); err != nil {
			d.fault("the last copy of %s is lost: %v", name, err)
		}
		d.member().run("printf " + value + " | countersign secret put " + name)
		d.secrets[name] = value
	})
}

// restore loses all members, and keeps only what docs/operate/backup.md says to keep.
func (d *drill) restore() {
	lost := d.shuffled()
	backup := d.saveBackup(lost[0])
	key := d.makeChanges()
	revoked := lost[0].read(dataDir + "/revocations.json")
	for _, m := range lost {
		m.destroy()
	}

	m := d.bootWithPackage(lost[0].name)
	m.run(d.initCommand("init first", "ca-1", m.name))
	d.configureMember(m)
	m.run("install -d -o countersign -g countersign -m 700 " + dataDir)
	m.writePrivate(dataDir+"/revocations.json", revoked, "countersign")
	m.writePrivate("/tmp/saved.backup", backup, "countersign")
	m.run(d.manual.command("operate/restore: restore DIR -c /etc", "DIR", "saved.backup"))
	d.startMember(m)
	if d.plan.has("database") {
		d.checkReports("database resume")
		m.follow("databases/database-operations: database resume")
		if strings.Contains(m.query("countersign database list"), "stock") {
			m.follow("databases/database-operations: database resume", "shop", "stock")
		}
	}
	for _, other := range lost[1:] {
		d.addMember(other.name, m)
	}
	d.checkRefused(key, atOnce)
	d.changeSecret()
}

func (d *drill) recoverMajority() {
	d.checkValues() // so the survivor has every write
	all := d.shuffled()
	survivor, lost := all[0], all[1:]
	for _, m := range lost {
		m.destroy()
	}
	survivor.follow("operate/cluster: systemctl stop")
	survivor.run(d.manual.command("operate/cluster: cluster recover") + " " +
		d.manual.command("operate/cluster: --confirm", "NAME", survivor.name))
	d.startMember(survivor)
	for _, m := range lost {
		d.addMember(m.name, survivor)
	}
}

// returnToSnapshot copies the disks of all members at one moment, and later puts them back.
func (d *drill) returnToSnapshot() {
	onAll := func(scripts ...string) {
		for _, script := range scripts {
			for _, m := range d.members() {
				m.run(script)
			}
		}
	}
	onAll("systemctl kill -s STOP countersign", "cp -a "+dataDir+" /srv/snapshot", "systemctl kill -s CONT countersign")
	d.awaitHealthy()
	key := d.makeChanges()
	onAll("systemctl kill -s KILL countersign; systemctl stop countersign",
		"rm -r "+dataDir+"; mv /srv/snapshot "+dataDir, "systemctl start --no-block countersign")
	d.awaitHealthy()
	d.revoke(revokeID)
	d.checkRefused(key, atOnce)
	d.changeSecret()
}
