// Package auditwords stands between the audit log and people, for the commands and the console alike. It turns records
// into sentences, and the words that people type into filters.
package auditwords

import (
	_ "embed"
	"slices"
	"strings"

	"countersign.io/countersign/audit"
)

// group is a row of the table in docs/reference/audit-log.md.
type group struct {
	actions        []action
	event, content string
}

// action has the phrase of its sentence, which begins with a key of pastTense. One that ends in a dot stands for all
// that begin with it, and one without a phrase is described by its name.
type action struct {
	name   audit.Action
	phrase string
}

var groups = []group{
	{
		[]action{{audit.IssueX509, "get an X.509-SVID"}, {audit.MintX509, "mint an X.509-SVID for"}},
		"an X.509-SVID is signed", "SPIFFE ID, serial number, expiry; the entry and the workload, unless minted",
	},
	{
		[]action{
			{audit.IssueJWT, "get a JWT-SVID"}, {audit.IssueWIT, "get a WIT-SVID"},
			{audit.MintJWT, "mint a JWT-SVID for"},
		},
		"a token is signed", "SPIFFE ID, key ID, expiry; the entry, audience and jti where it has them",
	},
	{
		[]action{{audit.IssuePerson, "log in"}},
		"a person [logs in](../admin/login.md)",
		"SPIFFE ID, provider, names, address, `sub`, role binding, group, role",
	},
	{
		[]action{{audit.IssueDownstream, "get a CA certificate for"}, {audit.PublishKeys, "publish the keys of"}},
		"a downstream cluster gets its authority, or publishes its keys", "entry, serial number, key IDs",
	},
	{
		[]action{{"upstream.revocation", "apply the upstream's revocation of"}},
		"the leader of a downstream cluster stores a revocation of its upstream",
		"ID or serial number; whether the revocation was deleted; whether an admin of this cluster is exempt from it",
	},
	{
		[]action{
			{audit.ReadSecret, "read secret"}, {audit.WriteSecret, "write secret"}, {audit.ListSecrets, "list secrets"},
		},
		"a secret is read or written, or names are listed", "name, SPIFFE ID, version, policy",
	},
	{
		[]action{{audit.RereadSecret, "reread secret"}},
		"an agent has [served a value again](#rereads-of-secrets)", "name, SPIFFE ID, version, count",
	},
	{
		[]action{{audit.UseTransit, "use key"}},
		"a transit key is used; requests for random bytes are not recorded",
		"`transit/NAME`, SPIFFE ID, operation, key version, policy",
	},
	{
		[]action{
			{audit.VaultLogin, "log in with a Vault client"}, {audit.VaultLogout, "revoke its Vault token"},
			{"database.lookup", "read a lease of"}, {"database.revoke", "revoke a lease of"},
		},
		"a Vault client logs in, renews or revokes its token, or looks up or revokes a lease; " +
			"these do not wait for the disk",
		"SPIFFE ID; the token's expiry, or the database and lease",
	},
	{
		[]action{{"database.extend", "extend a database login for"}},
		"a database login is extended", "database, SPIFFE ID, user name, the new expiry, policy",
	},
	{
		[]action{{audit.LoginEnd, "remove access for a database login of"}},
		"the leader has dropped a database login, or has locked it because it still owns objects",
		"database, SPIFFE ID, user name, the reason, what it waits for",
	},
	{
		[]action{
			{audit.JoinACME, "join ACME account"}, {audit.ChangeACMEKey, "change its key in ACME account"},
			{audit.DeactivateACME, "leave ACME account"}, {audit.RevokeACME, "revoke a certificate of ACME account"},
			{audit.RequestACME, "use ACME account"},
		},
		"an [ACME client](../identities/acme.md) joins an account, replaces or gives up its key, revokes a " +
			"certificate, or is rejected; its certificates are `issue.x509`",
		"account; depending on the action, the client's ID, the replaced client, the new key's thumbprint, " +
			"or the error",
	},
	{
		[]action{{audit.AttestNode, "join the cluster as"}, {audit.RenewAgent, "renew its SVID"}},
		"an agent joins, or renews its SVID",
		"agent, `agent_name`, serial number; for a join, the node and the evidence",
	},
	{
		[]action{{audit.KeepKey, "register its persistent key"}, {audit.ForgetAgent, "delete inactive agent"}},
		"an agent registers its persistent key, or its record is deleted", "agent; for a deletion, `agent_name`",
	},
	{
		[]action{{audit.Connect, ""}},
		"a proxy has allowed or denied traffic", "see [Connections](#connections)",
	},
	{
		[]action{{audit.JoinMember, "join as member"}, {audit.GiveKeyring, "get the data keys for"}},
		"a member joins, or is given data keys", "member; for a join, its address and version",
	},
	{
		[]action{{"admin.", ""}},
		"an admin's call. A change has two records: `attempted`, and its outcome. Dry runs are `admin.preview...`",
		"the object, what was asked for, the revision",
	},
	{
		[]action{{"admin.apply", "apply files"}},
		"files are [applied](../admin/apply.md). Each change also has its own records, with the same request ID",
		"owner, number of changes",
	},
	{
		[]action{
			{audit.AuthorityCreate, "create authority"}, {audit.AuthorityChange, "change authority"},
			{audit.RotationChange, "advance the rotation of"},
		},
		"an authority is made or changes its state, or a rotation moves on", "the authority; whom the rotation skipped",
	},
	{
		[]action{
			{audit.BundleChange, "see the authorities change to"}, {audit.MemberChange, "see the members change to"},
			{audit.SealChange, "see the data keys change to"},
		},
		"a member sees such a change", "authorities and their states; members; data keys by number",
	},
	{
		[]action{{"kube.renew", "renew the token for Kubernetes cluster"}},
		"the leader stores a new token or new keys of a joined Kubernetes cluster", "the token's expiry",
	},
	{
		[]action{
			{audit.FederationTake, "store the bundle of"},
			{audit.FederationChange, "see a change to federated trust domain"},
		},
		"a partner's bundle or settings change", "the roots' SHA-256 and JWT key IDs; the settings",
	},
	{
		[]action{{audit.MigrationChange, "change the migration from"}, {audit.MigrationSVID, "sign an SVID for"}},
		"a [migration from SPIRE](../migrate/from-spire.md) changes, or a member signs an SVID to call SPIRE",
		"the phase and the keys; serial number",
	},
	{
		[]action{{"backup.make", "save backup"}, {"state.rebuild", "rebuild its state, keeping the old state in"}},
		"a member makes a scheduled backup, or has replaced its diverged state", "the file or directory",
	},
	{
		[]action{{"backup.set_key", "set the backup key"}},
		"a first member gives the cluster the backup key that `init` stored", "the key's fingerprint",
	},
	{
		[]action{
			{audit.LogOpened, "open its audit log"}, {audit.LogClosed, "close its audit log"},
			{audit.LogCheckpoint, "sign its audit log"}, {audit.LogRemoved, "delete old audit files"},
		},
		"the log's own starts, stops, checkpoints and retention", "",
	},
	{
		[]action{
			{audit.LogFull, "write its audit log"}, {audit.LogFailed, "send audit records to a sink"},
			{audit.LogRecovered, "resume audit logging"}, {audit.LogWithdrawn, "record a request in time"},
		},
		"the log's own faults", "`audit.withdrawn` names records that were written after their request had timed out",
	},
}

// listedPhrase returns an action's phrase in groups, or nothing.
func listedPhrase(name audit.Action) string {
	for _, g := range groups {
		for _, a := range g.actions {
			if a.name == name {
				return a.phrase
			}
		}
	}
	return ""
}

// catalogue is the sorted names of all actions.
type catalogue []string

// actionsOfCalls is generated from the members' table of calls, which builds only on Linux.
//
//go:embed calls.txt
var actionsOfCalls string

func newCatalogue() (all catalogue) {
	for _, g := range groups {
		for _, a := range g.actions {
			if a.name[len(a.name)-1] != '.' {
				all = append(all, string(a.name))
			}
		}
	}
	all = append(all, strings.Fields(actionsOfCalls)...)
	slices.Sort(all)
	return slices.Compact(all)
}
