//go:build integration

package drill

// A procedure is a task that the manual describes.
type procedure struct {
	name    string
	run     func(*drill)
	part    string // without which it makes no sense
	present string // parties that its page does not allow to be away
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

		{name: "change-secret", run: (*drill).changeSecret},
		{name: "refederate", run: (*drill).refederate, part: "partner", present: "partner"},
	}
}

func (d *drill) changeSecret() {
	d.putSecret(password)
	d.awaitPassword()
}

// refederate ends the federation on both sides, and sets it up again.
func (d *drill) refederate() {
	key, end := d.steal(), d.manual.command("FEDERATION: countersign federation delete")
	d.member().run(end + " partner.org")
	d.machines["partner-1"].run(end + " example.org")
	for _, v := range d.verifiers {
		if v.name == "partner" {
			d.checkRefusedBy(v, key, atOnce)
		}
	}
	d.federate()
}
