//go:build integration

package drill

import "strings"

// A procedure is a task that the manual describes.
type procedure struct {
	name     string
	run      func(*drill)
	part     string // without which it makes no sense
	present  string // parties that cannot be away, as when its page demands a healthy cluster
	concerns string // parties that must learn of what it does
	opener   bool   // it is quick, and also works on the last release
}

func procedures() []procedure {
	const holders, enforcers = "agent site site-agent partner", "member agent site site-agent"
	return []procedure{
		{name: "restart", run: (*drill).restart, present: "member", opener: true},
		{name: "upgrade", run: (*drill).upgrade, present: "member"},
		{name: "replace-member", run: (*drill).replaceMember, present: "member"},
		{name: "move-member", run: (*drill).moveMember, present: "member"},

		{name: "rotate", run: (*drill).rotateRoot, concerns: holders},
		{name: "rotate-jwt", run: (*drill).rotateJWTKey, concerns: holders},
		{name: "algorithm", run: (*drill).changeAlgorithm, present: "member " + holders},
		{name: "taint", run: (*drill).taint, concerns: holders},
		{name: "taint-jwt", run: (*drill).taintJWTKey, concerns: holders},
		{name: "replace-root", run: (*drill).replaceRoot, present: "member", concerns: holders},
		{name: "change-kek", run: (*drill).changeKEK, present: "member", opener: true},
		{name: "rotate-data-key", run: (*drill).rotateDataKey, present: "member", opener: true},

		{name: "rehearse", run: (*drill).rehearse, present: "volume"},
		{name: "restore", run: (*drill).restore, present: "member", concerns: holders},
		{name: "recover", run: (*drill).recoverMajority, present: "member"},
		{name: "snapshot", run: (*drill).returnToSnapshot, present: "member", concerns: holders},

		{name: "stolen-serial", run: (*drill).stolenSerial, concerns: enforcers},
		{name: "stolen-id", run: (*drill).stolenID, concerns: enforcers},
		{name: "block", run: (*drill).block, concerns: enforcers},
		{name: "stolen-agent", run: (*drill).stolenAgent, concerns: enforcers},
		{name: "stolen-machine", run: (*drill).stolenMachine, concerns: enforcers},
		{name: "stolen-person", run: (*drill).stolenPerson, concerns: "member"},
		{name: "stolen-pod-token", run: (*drill).stolenPodToken, part: "kube", present: "kube"},
		{name: "stolen-kube", run: (*drill).stolenKubeCluster, part: "kube", present: "kube"},
		{name: "stolen-acme", run: (*drill).stolenACMEKey, part: "acme", present: "agent"},

		{name: "change-secret", run: (*drill).changeSecret, opener: true},
		{name: "refederate", run: (*drill).refederate, part: "partner", present: "partner"},
		{name: "narrow-scope", run: (*drill).narrowScope},
		{name: "leave-and-join", run: (*drill).leaveAndJoin, part: "kube", present: "kube"},
		{name: "rotate-kms-key", run: (*drill).rotateKMSKey, part: "kube", present: "kube"},
	}
}

func (d *drill) changeSecret() {
	d.putSecret(password)
	d.awaitPassword("secret")
}

// refederate ends the federation on both sides, and sets it up again.
func (d *drill) refederate() {
	key, end := d.steal(), d.manual.command("access/federation: countersign federation delete")
	d.member().run(end + " partner.org")
	d.machines["partner-1"].run(end + " example.org")
	for _, v := range d.verifiersNamed("partner") {
		d.checkRefusedBy(v, key, atOnce)
	}
	d.federate()
}

// narrowScope takes a folder of secrets and some IDs from a team. Its admin then tries the folder at every member, and
// its entry for such an ID must be gone or named.
func (d *drill) narrowScope() {
	const admin, lostID = "spiffe://example.org/ci/shop", "spiffe://example.org/ns/shop/billing"
	ca, web := d.member(), d.machines["web-1"]
	ca.follow("admin/scopes: scope create shop", "k8s:ns:shop", "agent:label:role:api-1",
		"--secrets shop/", "--secrets shop/,rounds/")
	ca.follow("admin/scopes: --admin-scope shop", "k8s:cluster:main -s k8s:ns:ci -s k8s:sa:shop",
		"agent:id:"+d.agentID(web)+" -s unix:user:shop")
	asTeam := func(m *machine) string { return "runuser -u shop -- countersign --member " + m.ip + ":8443 " }
	read := func(m *machine, secret string) string { return asTeam(m) + "secret get " + secret }
	d.await("the team reads its secret", web.succeeds(read(ca, "rounds/1")))
	web.run(asTeam(ca) + "entry create -s agent:label:role:api-1 -s unix:user:nobody --id " + lostID)
	said := ca.run(d.manual.command("admin/scopes: scope update shop") +
		" --id 'spiffe://example.org/ns/shop/sa/*' 2>&1")
	for _, entry := range d.entries(ca, lostID) {
		if !strings.Contains(said, entry) && !strings.Contains(said, lostID) {
			d.fault("the team's entry for %s stays in force, and the change does not say so:\n%s", lostID, said)
		}
	}
	d.followAdvice(false)
	for _, m := range d.members() {
		d.checkDenied(web, read(m, "rounds/1"))
		web.run(read(m, password))
	}

	ca.follow("admin/scopes: scope delete")
	d.checkDenied(web, read(ca, password))
	for _, entry := range append(d.entries(ca, admin), d.entries(ca, lostID)...) {
		ca.run("countersign entry delete " + entry)
	}
}
