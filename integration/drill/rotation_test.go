//go:build integration

package drill

import (
	"regexp"
	"slices"
	"strings"
)

func (d *drill) pin() string {
	shown := d.member().follow("operate/rotation: countersign bundle show")
	return regexp.MustCompile(`sha256:[0-9a-f]{64}`).FindString(shown)
}

// deadlines returns the flags that docs/operate/rotation.md gives for a rotation that would wait for hours.
func (d *drill) deadlines() (flags string) {
	if len(d.absent) > 0 || d.mayLackRecords() {
		flags = d.manual.command("operate/rotation: --ack-deadline 1h", "countersign bundle rotate", "", "1h", "20s",
			"48h", svidTTL.String())
	}
	if d.round.away.name == "member" {
		flags += " " + d.manual.command("operate/rotation: --ignore NAME", "NAME", d.absent[0].name)
	}
	return flags
}

func (d *drill) rotateRoot() {
	before := d.pin()
	authority := d.members()[0].activeAuthority()
	d.member().run(d.manual.command("operate/rotation: bundle rotate --watch") + d.deadlines())
	if d.members()[0].activeAuthority() == authority {
		d.fault("the rotation is done, but authority %s still signs", authority)
	}
	after := d.pin()
	if (after == before) != d.plan.has("company") {
		d.fault("the pin went from %q to %q, want a new one unless it is that of a company's root", before, after)
	}
	d.pins = append(d.pins, after)
	d.saveBackup(d.member())
}

func (d *drill) rotateJWTKey() {
	web := d.machines["web-1"]
	// A token's header names its key.
	const header = `runuser -u www-data -- countersign-agent fetch jwt --audience drill -o json |
		grep -oP '"\Key[^.]+\.'`
	before := web.query(header)
	d.member().run(d.manual.command("operate/rotation: bundle rotate --kind jwt") + d.deadlines())
	if web.query(header) == before {
		d.fault("the rotation is done, but a workload gets a token of the old key")
	}
	d.saveBackup(d.member())
}

// changeAlgorithm takes both authorities to P-384, to ML-DSA and back. It leaves out ML-DSA if a part has programs that
// cannot verify it, or that would need steps of their own.
func (d *drill) changeAlgorithm() {
	algorithms := []string{"ec-p384", "ml-dsa-65", "ec-p256"}
	if slices.ContainsFunc(d.plan.parts, func(part string) bool { return part != "envoy" }) {
		algorithms = []string{"ec-p384", "ec-p256"}
	}
	for _, algorithm := range algorithms {
		command := d.manual.command("operate/algorithms: --algorithm ml-dsa-65 --accept --watch")
		if algorithm != "ml-dsa-65" {
			command = d.manual.command("operate/algorithms: --algorithm ec-p384 --watch", "ec-p384", algorithm)
		}
		d.member().run(command)
		d.member().run(command + " --kind jwt")
		if listed := d.member().query("countersign authority list"); !strings.Contains(listed, algorithm) {
			d.fault("the rotations are done, but no authority has %s: %s", algorithm, listed)
		}
	}
	d.pins = []string{d.pin()} // earlier ones last through fewer rotations with ML-DSA
	d.saveBackup(d.member())
}

func (d *drill) taintCommand() string {
	return d.manual.command("fix/stolen-authority: taint --now --watch") + " " +
		d.manual.command("operate/rotation: --use-deadline 5m", "5m", "30s")
}

func (d *drill) taint() { d.dropRoot(d.taintCommand()) }

func (d *drill) replaceRoot() {
	d.member().follow("fix/stolen-key: --use-deadline 20s --dry-run")
	d.dropRoot(d.manual.command("fix/stolen-key: --use-deadline 20s --watch"))
}

func (d *drill) taintJWTKey() {
	token := d.forgeToken()
	d.member().run(d.taintCommand() + " --kind jwt")
	d.checkRefused(token, patience)
	d.saveBackup(d.member())
}

// endEarlierAuthorities follows the advice of a rotation that leaves earlier authorities trusted. That advice is for
// somebody whose SVID was stolen, so followAdvice would pass over it.
func (d *drill) endEarlierAuthorities() {
	const cure = "countersign authority taint --now --kind x509 -- "
	for i, a := range d.advice {
		if len(a.commands) == 1 && strings.HasPrefix(a.commands[0], cure) {
			d.advice[i].commands = nil
			flags := d.manual.command("operate/rotation: --use-deadline 5m", "5m", "30s")
			a.at.run(strings.Replace(a.commands[0], "--now", "--now --watch "+flags, 1))
		}
	}
}

// dropRoot runs a command that ends all trust in the root, and helps those whom it says to help.
func (d *drill) dropRoot(command string) {
	keys := []*loot{d.forgeKey()}
	if d.plan.has("company") && d.round.away.name != "member" {
		d.renewMain() // the first key is now of an earlier authority
		keys = append(keys, d.forgeKey())
	}
	d.member().run(command)
	d.endEarlierAuthorities() // an emergency rotation has done so itself
	d.pins = []string{d.pin()}
	if d.plan.has("partner") && !d.plan.has("company") {
		d.checkReports("partner.org")
	}
	d.followAdvice(false)
	d.afterReturn = append(d.afterReturn, func() {
		for _, m := range d.wereAbsent {
			if slices.Contains(d.agents, m) || m.name == "site-2" {
				m.set(agentYAML, "ca_pin", d.pin())
				m.run("systemctl restart --no-block countersign-agent")
			}
		}
	})
	for _, key := range keys {
		d.checkRefused(key, patience)
	}
}
