// Package lostkey holds the advice that every error about a lost seal key ends with.
package lostkey

// Advice says how to replace a member whose key is lost. It keeps the old directory, in case the key is found later.
const Advice = "If no copy of the key exists and the other members have a quorum, replace this member. To do that, " +
	`run "countersign cluster remove NAME" on another member, move this member's data directory away, and join it ` +
	"again (docs/operate/rebuild.md). Never do so on all members, because you would lose the CA unless you have a " +
	"backup"
