// Package featurelevel is the table of the feature level that each behaviour needs.
//
// A cluster's feature level is part of the replicated state. It rises only when every member supports the new level,
// and it never falls. Code that would stop an older member, or that such a member would silently ignore, first compares
// the cluster's level with a constant of this table:
//
//	if state.Level() < featurelevel.Epochs {
//		return nil
//	}
//
// Levels 1 to 10 are released and frozen. Never change the value of a constant, and never add behaviour to one of those
// levels, because a released member that supports the level would lack that behaviour. New replicated behaviour needs
// level 11. docs/dev/EXTENDING.md has the steps.
//
// store.Level is the highest level that this version supports. The store declares the level of each command, record and
// field in its own schema, and docs/dev/FORMATS.md lists them.
package featurelevel

// Oldest is the lowest level at which a member serves. A member that finds its cluster below this level raises it, even
// in spite of a hold. So the services take everything up to this level for granted.
const Oldest = 10

// These lower levels still matter while a member takes over an older state.
const (
	// NewCluster is the level at which every log begins. No release stays there, so this level cannot be held.
	NewCluster = 1
	// Epochs adds the list of epochs, by which a position in a lost history is recognised.
	Epochs = 6
	// LargeFederatedBundles lets the bundle of a federated trust domain have as many keys as that of a migration.
	LargeFederatedBundles = 8
)

// Level 10 comes with release 0.11.0.
const (
	// BackupKey adds the cluster's backup key to the state, and its fingerprint to the join tokens of members.
	BackupKey = 10
)

// Level 11 comes with release 0.12.0.
const (
	// UnknownNames lets an agent go on without the user and group names that its machine's directory did not give.
	UnknownNames = 11
	// DatabaseIdentity adds the SPIFFE ID that a database's server must have, and the roots that a lease's holder has.
	DatabaseIdentity = 11
	// ShortJoin lets a member join with only its token and its address.
	ShortJoin = 11
	// Algorithms adds authorities with P-384 and ML-DSA keys, and the ML-DSA keys of other trust domains.
	Algorithms = 11
)

// FixesAbove describes the faults that stay in a cluster until it has left this level, for countersign check. A new
// feature needs no row, because whoever tries it is told which level it needs.
func FixesAbove(level uint32) (waiting []string) {
	for _, fix := range []struct {
		level uint32
		text  string
	}{
		{UnknownNames, "agents keep serving while their machine's user directory is down"},
		{DatabaseIdentity, "members check the SPIFFE ID of a database's server"},
		{DatabaseIdentity, "a database that follows our roots no longer holds up a rotation until its deadline"},
	} {
		if fix.level > level {
			waiting = append(waiting, fix.text)
		}
	}
	return waiting
}
