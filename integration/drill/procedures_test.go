//go:build integration

package drill

import "strings"

// A procedure is a task that the manual describes.
type procedure struct {
	name    string
	run     func(*drill)
	part    string // without which it makes no sense
	present string // parties that cannot be away, as when its page demands a healthy cluster
	needs   string // a quotation, if the manual of an earlier commit lacks the procedure
}

func procedures() []procedure {
	return []procedure{
		{name: "restart", run: (*drill).restart, present: "member"},
		{name: "upgrade", run: (*drill).upgrade, present: "member", needs: "OPERATIONS: Roll back an upgrade"},
		{name: "replace-member", run: (*drill).replaceMember, present: "member"},
		{name: "move-member", run: (*drill).moveMember, present: "member"},

		{name: "rotate", run: (*drill).rotateRoot},
		{name: "rotate-jwt", run: (*drill).rotateJWTKey},
		{name: "taint", run: (*drill).taint},
		{name: "replace-root", run: (*drill).replaceRoot, present: "member", needs: "STOLEN: Last resort"},
		{name: "change-kek", run: (*drill).changeKEK, present: "member"},
		{name: "rotate-data-key", run: (*drill).rotateDataKey, present: "member"},

		{name: "rehearse", run: (*drill).rehearse},
		{name: "restore", run: (*drill).restore, present: "member"},
		{name: "recover", run: (*drill).recoverMajority, present: "member"},
		{name: "snapshot", run: (*drill).returnToSnapshot, present: "member"},

		{name: "stolen-serial", run: (*drill).stolenSerial},
		{name: "stolen-id", run: (*drill).stolenID},
		{name: "block", run: (*drill).block},
		{name: "stolen-agent", run: (*drill).stolenAgent},
		{name: "stolen-machine", run: (*drill).stolenMachine},
		{name: "stolen-pod-token", run: (*drill).stolenPodToken, part: "kube", present: "kube"},
		{name: "stolen-kube", run: (*drill).stolenKubeCluster, part: "kube", present: "kube",
			needs: "STOLEN: countersign kube delete"},
		{name: "stolen-acme", run: (*drill).stolenACMEKey, part: "acme", present: "agent"},

		{name: "change-secret", run: (*drill).changeSecret},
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
	key, end := d.steal(), d.manual.command("FEDERATION: countersign federation delete")
	d.member().run(end + " partner.org")
	d.machines["partner-1"].run(end + " example.org")
	d.checkRefusedBy(d.verifier("partner"), key, atOnce)
	d.federate()
}

// narrowScope takes a folder of secrets from a team, whose admin then tries it at every member.
func (d *drill) narrowScope() {
	const admin = "spiffe://example.org/ci/shop"
	ca, web := d.member(), d.machines["web-1"]
	ca.follow("ADMIN: scope create shop", "k8s:ns:shop", "agent:label:role:api-1",
		"--secrets shop/", "--secrets shop/,rounds/")
	ca.follow("ADMIN: --admin-scope shop", "k8s:cluster:main -s k8s:ns:ci -s k8s:sa:shop",
		"agent:id:"+d.agentID(web)+" -s unix:user:shop")
	read := func(m *machine, secret string) string {
		return "runuser -u shop -- countersign --member " + m.ip + ":8443 secret get " + secret
	}
	d.await("the team reads its secret", web.succeeds(read(ca, "rounds/1")))
	ca.follow("ADMIN: scope update shop")
	for _, m := range d.members() {
		d.checkDenied(web, read(m, "rounds/1"))
		web.run(read(m, password))
	}
	ca.follow("ADMIN: scope delete", "edge", "shop")
	d.checkDenied(web, read(ca, password))
	ca.run("countersign entry delete " + strings.Join(d.entries(ca, admin), " "))
}
