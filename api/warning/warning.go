// Package warning names the warnings about a change. Files accept a warning by its name, so a name never changes and is
// never removed. docs/reference/warnings.md explains each.
package warning

// Name identifies one kind of warning.
type Name string

// Any record.
const (
	Managed         Name = "managed"
	Expired         Name = "expired"
	ExpiryExtended  Name = "expiry-extended"
	AccessRemains   Name = "access-remains"
	Redundant       Name = "redundant"
	SimilarStays    Name = "similar-stays"
	ListReplaced    Name = "list-replaced"
	NoFederation    Name = "no-federation"
	BlockedID       Name = "blocked-id"
	Misspelled      Name = "misspelled"
	OwnRoleLost     Name = "own-role-lost"
	RoleRaised      Name = "role-raised"
	KubernetesKey   Name = "kubernetes-key"
	DatabaseDefiner Name = "database-definer"

	VaultLoginsExpire Name = "vault-logins-expire"
)

// Entries.
const (
	DefaultIdentity   Name = "default-identity"
	DefaultIDLost     Name = "default-id-lost"
	IDChanged         Name = "id-changed"
	SelectorsWidened  Name = "selectors-widened"
	EveryProcess      Name = "every-process"
	AnyCluster        Name = "any-cluster"
	HoldersUnmatched  Name = "holders-unmatched"
	GivesAuthority    Name = "gives-authority"
	ChosenNames       Name = "chosen-names"
	LastSecurityEntry Name = "last-security-entry"
	ReservedID        Name = "reserved-id"
	NeverMatches      Name = "never-matches"
	MatchesNobody     Name = "matches-nobody"
	BadPlaceholder    Name = "bad-placeholder"
	TooManyIdentities Name = "too-many-identities"
	LifetimeShortened Name = "lifetime-shortened"
)

// Intentions and secret policies.
const (
	AllowWidened    Name = "allow-widened"
	DenyLifted      Name = "deny-lifted"
	AllowOverridden Name = "allow-overridden"
	PartlyDenied    Name = "partly-denied"
	DenyOverrides   Name = "deny-overrides"
	DeniesEverybody Name = "denies-everybody"
	DeniesNothing   Name = "denies-nothing"
	DeniesAllPorts  Name = "denies-all-ports"
	LiteralMatch    Name = "literal-match"
	GuardAdded      Name = "guard-added"
	GuardRemoved    Name = "guard-removed"
	ForeignID       Name = "foreign-id"
)

// Agents and revocations.
const (
	BanSpreads   Name = "ban-spreads"
	BanLifted    Name = "ban-lifted"
	CannotRejoin Name = "cannot-rejoin"

	RevocationLifted Name = "revocation-lifted"
)

// Kube clusters, identity providers, role bindings and ACME accounts.
const (
	APIServerAudience Name = "api-server-audience"

	Unreachable    Name = "unreachable"
	SameIssuer     Name = "same-issuer"
	KeysDropped    Name = "keys-dropped"
	AnyTenant      Name = "any-tenant"
	LoginSettings  Name = "login-settings"
	CredentialsEnd Name = "credentials-end"
	NameInUse      Name = "name-in-use"
	LooseEntries   Name = "loose-entries"
	NoLogin        Name = "no-login"
	NamesRefused   Name = "names-refused"
	NamesACMEPort  Name = "names-acme-port"
)

// Scopes.
const (
	ScopeOverlaps     Name = "scope-overlaps"
	ScopeNoWorkloads  Name = "scope-no-workloads"
	ScopeAllWorkloads Name = "scope-all-workloads"
	ScopeDefaults     Name = "scope-defaults"
	ScopeRolesEnd     Name = "scope-roles-end"
	ScopeStrands      Name = "scope-strands"
)

// The files as a whole.
const (
	MassDelete        Name = "mass-delete"
	NothingToDelete   Name = "nothing-to-delete"
	ControllerRecords Name = "controller-records"
	BundleKept        Name = "bundle-kept"

	PruneCrossesScopes Name = "prune-crosses-scopes"
	NotTried           Name = "not-tried"
	NestedSecret       Name = "nested-secret"
)

// Names returns all names.
func Names() []Name {
	return []Name{
		Managed, Expired, ExpiryExtended, AccessRemains, Redundant, SimilarStays, ListReplaced, NoFederation,
		BlockedID, Misspelled, OwnRoleLost, RoleRaised, KubernetesKey, DatabaseDefiner, VaultLoginsExpire,
		DefaultIdentity, DefaultIDLost, IDChanged, SelectorsWidened, EveryProcess, AnyCluster, HoldersUnmatched,
		GivesAuthority, ChosenNames, LastSecurityEntry, ReservedID, NeverMatches, MatchesNobody, BadPlaceholder,
		TooManyIdentities, LifetimeShortened, AllowWidened, DenyLifted, AllowOverridden, PartlyDenied, DenyOverrides,
		DeniesEverybody, DeniesNothing, DeniesAllPorts, LiteralMatch, GuardAdded, GuardRemoved, ForeignID, BanSpreads,
		BanLifted, CannotRejoin, RevocationLifted, APIServerAudience,
		Unreachable, SameIssuer, KeysDropped, AnyTenant, LoginSettings, CredentialsEnd, NameInUse, LooseEntries,
		NoLogin, NamesRefused, NamesACMEPort, ScopeOverlaps, ScopeNoWorkloads, ScopeAllWorkloads, ScopeDefaults,
		ScopeRolesEnd, ScopeStrands, MassDelete, NothingToDelete, ControllerRecords, BundleKept, PruneCrossesScopes,
		NotTried, NestedSecret,
	}
}
