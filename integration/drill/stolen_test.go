//go:build integration

package drill

import (
	"crypto/tls"
	"regexp"
	"slices"
	"strings"
	"time"
)

const (
	// atOnce is what a busy machine gets for what the manual promises within a second or two.
	atOnce   = 10 * time.Second
	revokeID = "fix/stolen-key: --id " + webID + " --reason"
)

// revoke runs a command of docs/fix/stolen-key.md.
func (d *drill) revoke(quotation string, values ...string) {
	d.member().run(d.manual.command(quotation, values...))
}

// cleanUp compares a revocation's report with the truth, and replaces the secret that the workload has.
func (d *drill) cleanUp(report string) {
	if slices.Contains(d.absent, d.machines["api-1"]) && !strings.Contains(report, " yet by") {
		d.fault("api-1 is away, but the report does not say so:\n%s", report)
	}
	// A member that is away or lost has taken its audit log with it.
	listed := regexp.MustCompile(`(?m)^([Rr]eplace .*` + password + `|[Nn]ot listed)`)
	if !listed.MatchString(report) {
		d.fault("the workload has %s, but the report neither lists it nor admits a gap:\n%s", password, report)
	}
	d.member().follow("fix/stolen-key: revocation list")
	d.changeSecret()
}

func (d *drill) stolenSerial() {
	key := d.stealKey()
	serial := d.machines["web-1"].follow("fix/stolen-key: openssl x509", "svid.pem", "copy/svid.pem")
	serial = strings.TrimPrefix(serial, "serial=")
	if d.mayLackRecords() {
		serial += " " + d.manual.command("fix/stolen-key: --force")
	}
	d.revoke("fix/stolen-key: --serial SERIAL", "SERIAL", serial)
	d.checkRefused(key, atOnce)
}

// mayLackRecords reports whether a member is away or was lost, and with it the record of what it has signed.
func (d *drill) mayLackRecords() bool {
	return d.round.away.name == "member" || slices.ContainsFunc(d.played, func(name string) bool {
		return lists("replace-member recover "+goingBack, name)
	})
}

func (d *drill) stolenID() {
	key := d.steal()
	d.revoke(revokeID)
	d.checkRefused(key, atOnce)
	d.cleanUp(d.member().follow("fix/stolen-key: revocation show"))
}

func (d *drill) block() {
	key := d.steal()
	d.revoke("fix/stolen-key: --block 24h")
	d.checkRefused(key, atOnce)
	d.checkGetsNothing()
	d.revoke("fix/stolen-key: --block 0")
	d.must(d.awaitTraffic())
	d.checkRefused(key, 0)
}

// checkGetsNothing plays a thief who is still inside the workload.
func (d *drill) checkGetsNothing() {
	for _, request := range []string{"fetch x509", "secret get " + password} {
		d.checkDenied(d.machines["web-1"], "runuser -u www-data -- countersign-agent --timeout 3s "+request)
	}
}

func (d *drill) stolenAgent() {
	key := d.steal()
	d.revoke("fix/stolen-key: --agent NAME", "NAME", d.agentID(d.machines["web-1"]))
	d.checkRefused(key, atOnce)
}

// stolenMachine bans web-1, and admits it again by a new token.
func (d *drill) stolenMachine() {
	key, web := d.steal(), d.machines["web-1"]
	d.revoke("fix/stolen-key: agent ban", "NAME", d.agentID(web))
	d.checkRefused(key, atOnce)
	d.checkGetsNothing()
	file := web.query(`grep -oP 'join_token_file: "?\K[^" }]+' ` + agentYAML)
	web.writePrivate(file, agentToken(d.member(), web), "countersign-agent")
	d.must(d.awaitTraffic())
	d.checkRefused(key, 0)
}

// stolenACMEKey shuts the host's client out, and lets the host join again. Only our proxy admits its ID.
func (d *drill) stolenACMEKey() {
	ca, edge, proxy := d.member(), d.machines["www.shop"], d.verifiersNamed("api")[0]
	edge.run("systemctl stop countersign-acme@certbot.{timer,service}")
	pair := []byte(edge.query("cat /etc/letsencrypt/live/*/{fullchain,privkey}.pem"))
	key, err := tls.X509KeyPair(pair, pair)
	d.must(err)
	stolen := &loot{key: &key}
	d.must(proxy.show(stolen))

	client := regexp.MustCompile(`shop_\S+`).FindString(ca.follow("identities/acme: client list"))
	ca.follow("identities/acme: client delete", "NAME", client)
	d.revoke(revokeID, webID, edgeID)
	d.checkRefusedBy(proxy, stolen, atOnce)
	d.checkDenied(edge, "REQUESTS_CA_BUNDLE=/etc/countersign/roots.pem certbot renew -q --force-renewal "+
		"--no-random-sleep-on-renew")
	edge.run("rm -r /etc/letsencrypt")
	d.runACMESetUp(ca.follow("identities/acme: rekey shop --keep-clients"))
}
