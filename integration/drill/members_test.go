//go:build integration

package drill

import (
	"fmt"
	"slices"
	"strings"

	"countersign.io/countersign/integration/internal/harness"
)

func (d *drill) restartMember(m *machine) {
	m.follow("operate/cluster: systemctl restart countersign")
	d.checkIssues(m)
	d.awaitHealthy()
}

func (d *drill) restart() {
	for _, m := range d.shuffled() {
		d.checkStaysQuiet(m, func() { d.restartMember(m) })
	}
	d.checkStaysQuiet(nil, d.restartAgents)
}

func (d *drill) restartAgents() {
	for _, m := range d.agents {
		if slices.Contains(d.absent, m) {
			m.run("systemctl restart --no-block countersign-agent") // it cannot become ready
		} else {
			m.run("systemctl restart countersign-agent")
		}
	}
}

// upgrade goes from the last release to the one under test, back, and forward for good. The partner stays behind.
func (d *drill) upgrade() {
	last, levelBefore := d.manual, d.levels().Level
	d.manual = d.target
	d.saveBackup(d.member())
	// The site is left out, and goes only forward.
	nodes := []*machine{d.machines["web-1"], d.machines["api-1"]}
	d.installOn(d.target, slices.Concat(d.shuffled(), nodes))
	status, now := d.member().follow("operate/cluster: countersign cluster status"), d.levels()
	newLevel := slices.ContainsFunc(now.Members, func(m harness.ClusterMember) bool { return m.Level > levelBefore })
	if now.Level != levelBefore || strings.Contains(status, "Rollback possible until") != newLevel {
		d.fault("want level %d, shown as due to rise only if the members know a higher one:\n%s", levelBefore, status)
	}
	d.changeSecret()
	d.installOn(last, slices.Concat(nodes, d.shuffled()))
	d.checkValues()
	if d.plan.has("site") {
		nodes = append(nodes, d.machines["site-1"], d.machines["site-2"])
	}
	if d.plan.has("kube") {
		nodes = append(nodes, d.machines["kube-1"])
	}
	d.installOn(d.target, slices.Concat(d.shuffled(), nodes))
	d.member().follow("operate/upgrade: finish-upgrade")
	d.interrupt("systemctl restart 'proxy-*'", nodes...)
}

// levels returns the cluster's status, which has its level and the highest one that each member knows.
func (d *drill) levels() (status harness.ClusterStatus) {
	harness.ParseJSON(d.t, d.member().query("countersign cluster status -o json"), &status)
	return status
}

func (d *drill) installOn(r *release, machines []*machine) {
	for _, m := range machines {
		if !slices.Contains(d.allMembers(), m) {
			d.checkStaysQuiet(nil, func() { m.installPackage(r) })
			continue
		}
		d.checkStaysQuiet(m, func() {
			m.installPackage(r)
			if !slices.Contains(d.members(), m) && d.round.away.name != "" {
				return // the site may be cut off
			}
			m.follow("operate/upgrade: systemctl start countersign")
			m.query("cmp /usr/bin/countersign /proc/$(systemctl show --value -p MainPID countersign)/exe")
			d.checkIssues(m)
			d.awaitHealthy()
		})
	}
	d.must(d.awaitTraffic())
}

func (d *drill) replaceMember() {
	dead := d.member()
	dead.destroy()
	m := d.member()
	d.await("the others have a leader", m.succeeds("countersign entry list"))
	d.checkReports(dead.name)
	if d.manual != d.target { // the last release has no --replace
		m.follow("operate/cluster: cluster remove", "ca-3", dead.name)
		d.addMember(dead.name, m)
		return
	}
	m.run("countersign token create --server --write join --replace " + dead.name)
	d.joinMember(dead.name, m)
}

// moveMember copies a member's files to a machine with another address.
func (d *drill) moveMember() {
	from := d.member()
	from.run("systemctl disable --now countersign")
	from.run("tar -cPf member.tar /etc/countersign /srv/keys /srv/backups " + dataDir)
	to := d.bootWithPackage(from.name)
	d.furnish(to)
	to.writePrivate("/tmp/member.tar", from.read("/tmp/member.tar"), "root")
	from.destroy()
	to.run("tar -xPf member.tar")
	to.set(serverYAML, "advertise", to.ip+":8443")
	d.startMember(to)
}

func (d *drill) changeKEK() {
	key := fmt.Sprint("file:/srv/keys/kek-", len(d.played))
	for _, m := range d.shuffled() {
		old := m.query("sed -n 's/^seal.key: //p' " + serverYAML)
		m.set(serverYAML, "seal.key", key)
		m.set(serverYAML, "seal.old_keys", `["`+old+`"]`)
		d.restartMember(m)
		m.set(serverYAML, "seal.old_keys", "")
		m.run("rm " + strings.TrimPrefix(old, "file:"))
	}
	m := d.member()
	if status := m.follow("operate/sealing: countersign seal status"); strings.Count(status, key) < len(d.members()) {
		d.fault("not every member uses %s:\n%s", key, status)
	}
	d.restartMember(m) // shows that it no longer needs the old key
}

func (d *drill) rotateDataKey() {
	m := d.member()
	m.follow("operate/sealing: countersign seal rotate")
	m.follow("operate/sealing: countersign seal drop --dry-run")
	m.follow("operate/sealing: countersign seal drop")
	d.restartMember(d.member())
}
