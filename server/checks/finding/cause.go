package finding

// This file links the findings of countersign check that stem from the same problem.
//
// A member sends all its findings, and marks the related ones with a cause whose kind is Origin or Effect, and whose
// key names the problem. The command groups them only after it has applied --ignore. If the member dropped the effects
// itself, ignoring the check of the origin would hide the findings of other checks too.
//
// The kinds and keys travel between releases, so they must not change.

// The kinds of links.
const (
	Origin = "cause"  // the finding describes the problem and its remedy
	Effect = "effect" // the finding will disappear when the problem is fixed
)

// Cause is the cause of one finding. The zero value links the finding to no other.
type Cause struct{ Kind, Key string }

// OriginOf is the link of the finding that describes the problem with this key.
func OriginOf(key string) Cause { return Cause{Origin, key} }

// EffectOf is the link of a finding that follows from the problem with this key.
func EffectOf(key string) Cause { return Cause{Effect, key} }

// NoLeader is the key for the lack of a leader, or of a connection to it.
const NoLeader = "no leader"

// KeyFile is the key for a seal key that is a local file, as it is in a new cluster.
const KeyFile = "key file"

// LooseFile returns the key for a private file that other users can open.
func LooseFile(path string) string { return "loose file " + path }

// AgentRefused returns the key for an agent that is rejected at an address. An evicted agent tries its SVID, which
// names it, and then its persistent key, which does not.
func AgentRefused(address string) string { return "agent refused at " + address }

// MemberDown returns the key for a member that does not count towards the quorum.
func MemberDown(member string) string { return "down " + member }

// NotIssuing returns the key for whatever keeps a member from issuing, other than NoLeader.
func NotIssuing(member string) string { return "not issuing " + member }
