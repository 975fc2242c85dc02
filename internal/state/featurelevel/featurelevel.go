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
// Levels 1 to 9 are released and frozen. Never change the value of a constant, and never add behaviour to one of those
// levels, because a released member that supports the level would lack that behaviour. New replicated behaviour needs
// level 10. docs/dev/EXTENDING.md has the steps.
//
// store.Level is the highest level that this version supports. The store declares the level of each command, record and
// field in its own schema, and docs/dev/FORMATS.md lists them.
package featurelevel

// Oldest is the lowest level at which a member serves. A member that finds its cluster below this level raises it, even
// in spite of a hold. So the services take everything up to this level for granted.
const Oldest = 9

// Level 1 came with release 0.1.0.
const (
	// NewCluster is the level at which every log begins. No release stays there, so this level cannot be held.
	NewCluster = 1
)

// Level 2 also came with release 0.1.0.
const (
	// AdmitAgent lets one command use up a join token and record its agent.
	AdmitAgent = 2
	// AgentFirstAt adds the time of an agent's first attestation to its record.
	AgentFirstAt = 2
	// Roles adds downstream entries and admin roles.
	Roles = 2
	// Rotation adds the rotation of authorities and of data keys.
	Rotation = 2
)

// Level 3 came with release 0.2.0.
const (
	// DropKeys makes the state refuse to drop a data key that still seals a value.
	DropKeys = 3
	// EntryFields adds an entry's keep_default, common_name, ip_addresses and allow_chosen_names.
	EntryFields = 3
	// ExactKeyURI lets the key URI in an authority's record differ from the setting ca.key, so that it can name the
	// key's version.
	ExactKeyURI = 3
	// LastingKeys adds the persistent keys of members and agents to their records.
	LastingKeys = 3
	// PowerSince makes the state record when an entry's privileges begin, after any kind of change.
	PowerSince = 3
	// RaiseSequence adds the command that raises the bundle's sequence number after a rollback or a recovery.
	RaiseSequence = 3
)

// Level 4 came with release 0.3.0.
const (
	// AgentNames adds the name, the address and the cloud provider of an agent's machine to its record.
	AgentNames = 4
	// Apply adds transactions, conditional writes, and records that are managed by a set of files.
	Apply = 4
	// Containers adds the selectors of containers and of supplementary groups.
	Containers = 4
	// Effects makes every member report the effects of a change to an entry, intention, secret policy or agent, and
	// obey --strict for it.
	Effects = 4
	// JWTOptions adds an entry's jwt_claims and jwt_unique.
	JWTOptions = 4
	// OnCall adds entries with the admin role on-call.
	OnCall = 4
	// Providers adds identity providers.
	Providers = 4
)

// Level 5 came with release 0.4.0.
const (
	// ACMEClientTags makes every member accept an ACME certificate that names its client instead of its account.
	ACMEClientTags = 5
	// AuditHeads adds the head of each member's audit log to the state.
	AuditHeads = 5
	// Digests adds generations to records, and digests of those records to the SVIDs that give privileges.
	Digests = 5
	// EffectsOfAllKinds extends Effects to all kinds of records, except for a database's settings.
	EffectsOfAllKinds = 5
	// KubernetesKeys makes every member keep and obey the mark on a transit key that encrypts for a Kubernetes API
	// server.
	KubernetesKeys = 5
	// MicrosecondSequence means that no member restores a backup with a bundle sequence number in seconds any more.
	MicrosecondSequence = 5
	// Revocations adds the revocation of SVIDs.
	Revocations = 5
	// Stops makes every leader keep four cross-certificates, each with the self-issued certificate (its "stop") that
	// goes before it.
	Stops = 5
	// TerminatingPods makes every member serve a terminating pod without the pod's token.
	TerminatingPods = 5
)

// Level 6 came with release 0.5.0.
const (
	// ACMEContacts adds the contact of an ACME client to its record.
	ACMEContacts = 6
	// EffectsOfDatabases extends Effects to a database's settings.
	EffectsOfDatabases = 6
	// Epochs adds the list of epochs, by which a position in a lost history is recognised.
	Epochs = 6
	// LeaseExtensions adds the extension of database leases, and a database's max_ttl.
	LeaseExtensions = 6
	// RevokedPeople lets a revocation cover a person by provider and subject, under any name.
	RevokedPeople = 6
	// Stamps gives the cluster a name, and each SVID a stamp that holds this name and the tags of its origin.
	Stamps = 6
)

// Level 7 came with release 0.6.0.
const (
	// ActAsGroup makes every member keep and obey the setting by which a database's logins act as their group.
	ActAsGroup = 7
	// UpstreamCrossCertificates adds the cross-certificates of an upstream cluster to the stored copy of its bundle.
	UpstreamCrossCertificates = 7
	// UpstreamRevokedKeys adds the keys that an upstream cluster has revoked as compromised to the same record.
	UpstreamRevokedKeys = 7
)

// Level 8 came with release 0.7.0.
const (
	// LargeFederatedBundles lets the bundle of a federated trust domain have as many keys as that of a migration.
	LargeFederatedBundles = 8
	// LeftRoots adds the record of the upstream's roots that the cluster has left after a compromise.
	LeftRoots = 8
)

// Level 9 came with release 0.8.0.
const (
	// HurriedTaints records which taints only hurried a rotation, in an authority and in the copy of an upstream
	// cluster's bundle.
	HurriedTaints = 9
)

// Level 10 comes with release 0.11.0.
const (
	// BackupKey adds the cluster's backup key to the state, and its fingerprint to the join tokens of members.
	BackupKey = 10
)
