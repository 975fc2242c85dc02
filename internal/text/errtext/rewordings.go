package errtext

import "slices"

// rewordings lists the unclear texts that cannot be changed at their source, with what is shown instead. They are
// applied in order.
func rewordings() []rewording { return slices.Concat(generalRewordings, secretRewordings) }

// rewording replaces one text.
//
// frozen is a format string of the source, or a part of one, with %v for each of its verbs. It must be specific enough
// not to occur in an unrelated message. shown refers to the values as $1, $2 and so on.
type rewording struct{ frozen, shown string }

var generalRewordings = []rewording{
	// Released programs match these words. See package internal/testing/oldtext.
	{
		"the call concerns all teams, so a role in a scope does not count",
		"this operation needs a cluster-wide role, but your role is limited to a scope",
	},
	{"under an authority that it vouches for", "under a CA that the cluster still trusts"},
	{"no entry matches the workload; it has [", "no entry matches the workload. Its selectors are ["},
	{"the join has lapsed", "the members' access to the Kubernetes cluster is no longer valid"},
	{"it is locked, and stays because ", "the login is locked, but cannot be dropped yet because "},
	{
		"it is managed by %v, which puts it back as it was: change that instead",
		"this record is managed by $1. The next apply or sync will undo your change, so edit the source instead",
	},

	// Feature levels.
	{
		"must wait until every member runs this version and the upgrade is finished (level %v; the cluster is at " +
			"level %v): countersign cluster status shows versions, and whether the level is held",
		"needs feature level $1, but the cluster is at level $2. Upgrade every member and finish the upgrade. To see " +
			"what is missing, run: `countersign cluster status`",
	},
	{
		"must wait until every member runs this version (level %v; the cluster is at level %v): countersign cluster " +
			"status shows versions",
		"needs feature level $1, but the cluster is at level $2. Upgrade every member first. To see their versions, " +
			"run: `countersign cluster status`",
	},
	{
		"the cluster is at level %v, and a level never goes down",
		"the cluster is at feature level $1, which cannot be lowered",
	},
	{"an entry that gives power and has an owner", "a managed admin or downstream entry"},
	{"a note of a stranded record", "tracking an orphaned record"},
	{
		"an authority below an upstream, or with its key elsewhere,",
		"an authority with an upstream CA or an external key",
	},
	{"a kube cluster with other keys", "replacing the keys of a Kubernetes cluster"},
	{
		"a kube cluster that is managed, or has several issuers,",
		"a Kubernetes cluster that is managed or has several issuers",
	},

	// Concurrent changes.
	{
		"a transaction of more than %v parts",
		"the change is too large to apply at once (more than $1 Raft log entries). Split it into smaller changes",
	},
	{
		"is at revision %v, not %v: somebody changed it meanwhile; read it again",
		"was changed by someone else (its revision is $1, not $2). Review the change and try again",
	},
	{
		"is at revision %v, not %v: read it again",
		"was changed by someone else (its revision is $1, not $2). Review the change and try again",
	},
	{"meanwhile, so nothing was changed: try again", "at the same time, so your change was not made. Try again"},
	{"somebody applied other files meanwhile", "another apply ran at the same time"},
	{
		"the migration was changed meanwhile: try again",
		"someone else changed the migration at the same time. Try again",
	},
	{"another large change began meanwhile", "another large change was started at the same time"},

	// Entries and intentions.
	{": choose another ID, or update that one", ". Choose another ID, or update the existing record"},
	{
		"has the same selectors and the same SPIFFE ID %v: update that one",
		"has the same selectors and the same SPIFFE ID ($1). Update that entry instead",
	},
	{": list the entries to see which there are", ". To list the entries, run: `countersign entry list`"},
	{": list the intentions to see which there are", ". To list the intentions, run: `countersign intention list`"},
	{"intention %v says the same", "intention $1 already has the same effect"},
	{": to change its note or expiry, update that one", ". To change the note or the expiry, update that intention"},
	{
		"there would be %v intentions of %v MiB, and the limits are %v and %v MiB",
		"there is no room for this intention. The total would be $1 of at most $3 intentions, and $2 of at " +
			"most $4 MiB",
	},
	{" (an operator's deny may use a reserve)", " (an admin's deny intentions have higher limits)"},
	{
		": delete some, or replace many by one with a prefix",
		". Delete some intentions, or combine several with a pattern that ends in /*",
	},
	{
		"a name of %v bytes: at the most %v",
		"the SPIFFE ID or pattern is too long ($1 bytes, the limit is $2)",
	},
	{", which a rule needs: write spiffe://", ". Use the full SPIFFE ID, spiffe://"},
	{
		"; want an ID (spiffe://example.org/web), whole segments and a star (spiffe://example.org/ns/shop/*)",
		". Use a SPIFFE ID (spiffe://example.org/web), a prefix that ends in /* (spiffe://example.org/ns/shop/*)",
	},
	{
		"managed_by of %v bytes: want at the most %v printable ones",
		"managed_by ($1 bytes) must be at most $2 printable ASCII characters without spaces",
	},
	{": its selectors are not a sorted set", " has unsorted or duplicate selectors"},
	{
		": want a source, a destination and an action",
		" is incomplete. It must have a source, a destination and an action",
	},
	{
		"of %v bytes: want 1 to %v",
		"must be 1 to $2 bytes long, not $1",
	},

	// Names in certificates.
	{"it has %v characters: at the most 253", "the name is too long ($1 characters, the limit is 253)"},
	{
		"label %v has %v characters: at the most 63 between two dots",
		"label $1 is too long ($2 characters, the limit is 63)",
	},
	{
		"it has a dot at one end, or two in a row: want a name",
		"the name begins or ends with a dot, or has two dots in a row. Use a name",
	},
	{"ends with a hyphen: want a name", "ends with a hyphen. Use a name"},
	{"a star can only be the whole first label", "a wildcard (*) must be the whole first label"},
	{
		"want lower-case labels of letters, digits and hyphens",
		"the name must consist of lower-case letters, digits, hyphens and dots",
	},
	{"common name %v has %v bytes: want 1 to %v", "common name $1 must be 1 to $3 bytes long, not $2"},
	{"%v IP addresses: at the most %v", "too many IP addresses ($1, the limit is $2)"},
	{": want one host's address, such as", " must be the address of a single host, such as"},

	// Agents, join tokens and Kubernetes clusters.
	{
		"join token %v: hash of %v bytes, not %v",
		"the cluster's record of join token $1 is malformed (its hash has $2 bytes, expected $3). Either the " +
			"data is damaged, or this is a bug in Countersign",
	},
	{
		"the registration of kube cluster %v has changed",
		"the registration of Kubernetes cluster $1 changed while its access token was being renewed",
	},
	{": list the agents to see which there are", ". To list the agents, run: `countersign agent list`"},
	{
		"has another lasting key on record",
		"is already registered with a different persistent key (key_file). Check whether the key file was replaced, " +
			"or another machine uses the same agent ID",
	},
	{
		"is banned: its record is what keeps it out",
		"is banned, and was not evicted. Evicting the agent would lift the ban",
	},
	{
		"vouches for node %v of kube cluster %v, and agent %v is to speak for node %v of %v",
		"is for node $1 of Kubernetes cluster $2, but agent $3 claims node $4 of cluster $5",
	},
	{
		"join token %v admits one %v, not one %v",
		"join token $1 was created with --$2. Create a token with --$3 instead",
	},
	{
		"was used at %v: each admits once; make another one",
		`was already used at $1, and works only once. Create a new token with "countersign token create"`,
	},
	{"was revoked at %v: make another one", `was revoked at $1. Create a new token with "countersign token create"`},
	{"expired at %v: make another one", `expired at $1. Create a new token with "countersign token create"`},
	{
		"no such join token: it was not made here, or it expired long ago; make another one",
		"unknown join token. It has expired, or this cluster did not create it. Create a new token with " +
			`"countersign token create"`,
	},
	{": countersign token list shows which there are", ". To list the join tokens, run: `countersign token list`"},
	{
		"kube cluster %v: ask for it to be replaced, or choose another name",
		"Kubernetes cluster $1. Use --replace, or choose another name",
	},

	// Identity providers, roles and scopes.
	{
		"has the same issuer, and a token must belong to one provider: for a further tenant, repeat --require there",
		"has the same issuer, so a token could match both providers. To accept another tenant, add a --require to " +
			"the existing provider",
	},
	{
		"there are %v providers: delete one first",
		"the limit of $1 identity providers is reached. Delete a provider first",
	},
	{": countersign idp list shows which there are", ". To list the identity providers, run: `countersign idp list`"},
	{": countersign role list shows which there are", ". To list the role bindings, run: `countersign role list`"},
	{": countersign scope list shows which there are", ". To list the scopes, run: `countersign scope list`"},
	{
		": use countersign scope update, or choose another name",
		`. Change it with "countersign scope update", or choose another name`,
	},
	{
		"there is no scope %v: create it first, with countersign scope create",
		`scope $1 does not exist. Create it first with "countersign scope create"`,
	},
	{
		"there are %v role bindings: remove one first",
		"the limit of $1 role bindings is reached. Remove a binding first",
	},
	{"there are %v scopes: delete one first", "the limit of $1 scopes is reached. Delete a scope first"},

	// ACME.
	{
		"the account key was deactivated or replaced meanwhile",
		"the ACME account key was deactivated or replaced during this request",
	},
	{
		": want lower-case letters, digits, - and ., at most 63,",
		" must be at most 63 lower-case letters, digits, hyphens and dots,",
	},
	{
		": countersign acme account list shows which there are",
		". To list the accounts, run: `countersign acme account list`",
	},
	{": countersign acme client list shows which there are", `. Use "countersign acme client list" to see the clients`},
	{
		"ACME account %v: update it, or choose another name; countersign acme account rekey --keep-clients makes a " +
			"key for another client",
		"ACME account $1. Update it, or choose another name. To get a binding key for another client, run: " +
			"`countersign acme account rekey $1 --keep-clients`",
	},
	{
		"has %v clients already: allow as many, or remove them all with countersign acme account rekey",
		`has more clients than the new limit. Set --clients to at least $1, or remove all clients with "countersign ` +
			`acme account rekey"`,
	},
	{
		"; countersign acme client delete frees one place",
		`. You can also remove a client with "countersign acme client delete"`,
	},
	{
		"has no room for another client: first run countersign acme account update %v --clients %v",
		"has reached its client limit. To raise the limit, run: `countersign acme account update $1 --clients $2`",
	},
	{
		"has no room for another client: an operator can raise its --clients, or run countersign acme client delete",
		`has reached its client limit. An admin can raise --clients, or remove a client with "countersign acme ` +
			`client delete"`,
	},
	{
		"another client has or had this account key: make a new one",
		"another client has already used this ACME account key. Generate a new account key",
	},
	{
		"the binding key is used up, or was replaced",
		"the external account binding (EAB) key is used up or was replaced. Ask an admin for a new key",
	},
	{"a client has the new account key", "the new ACME account key is already in use"},
	{
		"the account has %v DNS names: give --dns from 1 to %v times, or only --ip",
		"the ACME account has an invalid number of DNS names ($1). Give --dns 1 to $2 times, or use only --ip",
	},
	{
		": want some of http-01, dns-01 and tls-alpn-01, or none alone",
		` must be one or more of http-01, dns-01 and tls-alpn-01, or only "none"`,
	},
	{
		"there are %v ACME accounts: delete one first",
		"the limit of $1 ACME accounts is reached. Delete an account first",
	},

	// Authorities and their rotation.
	{
		": only what signed before, and is not revoked, can sign again",
		", and only a retiring or tainted authority can be reactivated",
	},
	{
		": only a prepared one becomes active; prepare another one",
		", and only a prepared authority can be activated. Prepare a new authority first",
	},
	{
		": only a retiring one is tainted; activate another one first",
		", and only a retiring authority can be tainted. Activate another authority first",
	},
	{
		": only a retiring or tainted one is revoked; activate another one first",
		", and only a retiring or tainted authority can be revoked. Activate another authority first",
	},
	{"a spread of %v: want 0 to %v", "the time over which SVID renewals are spread must be from 0 to $2, not $1"},
	{
		"is to be prepared, and its state is",
		"cannot be added, because of a bug in Countersign. Its state must be prepared, not",
	},
	{
		"has no sealed key, or would have none: what is elsewhere is not sealed here",
		"cannot be re-encrypted, because there is no encrypted key. This is probably a bug in Countersign",
	},
	{"is %v until %v: what it signed counts until then", "is $1, and cannot be deleted before it expires at $2"},
	{
		"is sealed here, or would be nowhere",
		"cannot be moved. Both the old and the new location must be a KMS or HSM key URI",
	},
	{
		"is under way since %v: wait for it, or roll it back",
		"has been in progress since $1. Wait for it to finish, or roll it back. To see its progress, run: " +
			"`countersign bundle status`",
	},
	{
		"has moved on meanwhile: look at it again",
		"changed during this request. To see its current step, run: `countersign bundle status`",
	},
	{
		"%v names to ignore, at the most %v, sorted; %v bytes of why, at the most 4096",
		"the rotation has too many names in --ignore ($1, the limit is $2), or its reason is too long " +
			"($3 bytes, the limit is 4096)",
	},

	// Federation, downstream clusters and SPIRE.
	{
		"%v keys were given to SPIRE: at most %v",
		"the migration has added too many keys to SPIRE's bundle ($1, the limit is $2). More can be added when " +
			"earlier keys have expired",
	},
	{
		"SPIRE has %v admin and downstream IDs: at most %v",
		"SPIRE has too many admin and downstream IDs to migrate ($1, the limit is $2). Remove the unused ones",
	},
	{
		"SPIRE has %v valid roots and %v JWT keys, of %v bytes: at most %v each, and %v bytes",
		"SPIRE's bundle is too large to migrate ($1 valid roots, $2 JWT keys, $3 bytes). The limits are $4 keys " +
			"of each kind and $5 bytes",
	},
	{"%v is the own trust domain", "$1 is this cluster's own trust domain"},
	{
		"was changed while its bundle was fetched",
		"was changed during the download of its bundle, so the downloaded bundle was not saved",
	},
	{
		"there are %v federations already: delete one that is no more",
		"the limit of $1 federated trust domains is reached. Delete a federation that you no longer need",
	},
	{
		"went back from sequence %v to %v: if %v was set up anew, pin its new bundle (countersign federation update " +
			"%v --bundle-file, or --invite)",
		"is older than the stored bundle (sequence $2 is below $1). If $3 was reinstalled, get the new bundle " +
			"from its admins and run: `countersign federation update $4 --bundle-file FILE`",
	},
	{
		"%v clusters publish their keys here already: remove one that is no more",
		"the limit of $1 clusters that publish their keys here is reached. Remove a downstream cluster that no " +
			"longer exists",
	},
	{"is another key than the authority of that ID here", "has the same key ID as a different JWT key of this " +
		"cluster. Check the cluster that sent the key, because key IDs do not collide by chance"},
	{
		"is another key than the one that %v publishes under that ID",
		"has the same key ID as a different key that $1 publishes. Check both clusters, because key IDs do not " +
			"collide by chance",
	},
	{
		"a cluster cannot be below an upstream during a migration from SPIRE, whose keys could chain to the same " +
			"root: remove",
		"an upstream CA cannot be used during a migration from SPIRE. Remove",
	},
	{
		"it has ended, and still has SPIRE's keys",
		"cannot save the migration as finished or aborted while it still lists SPIRE's keys as trusted. This is a " +
			"bug in Countersign",
	},

	// Revocations and audit logs.
	{
		"an epoch above sequence %v and mark %v: at the most %v",
		"an internal counter is too large ($1 or $2, the limit is $3). Either the data is damaged, or " +
			"this is a bug in Countersign",
	},
	{
		": countersign revocation list shows which there are",
		". To list the revocations, run: `countersign revocation list`",
	},
	{
		"is a member, which cannot be revoked: remove it with countersign cluster remove NAME",
		"is a member of the CA cluster, and cannot be revoked. To remove the member, run: `countersign cluster " +
			"remove NAME`",
	},
	{
		"the revocation of a serial number covers one certificate, and blocks nothing: revoke its ID instead",
		"cannot block new SVIDs by revoking a serial number, which affects only that certificate. Revoke the SPIFFE " +
			"ID instead",
	},
	{"the revocation of %v lacks its times", "the revocation of $1 has no cut-off time or no expiry"},
	{
		"have made %v revocations that have not expired, which is the limit: an admin can delete some, revoke whole " +
			"IDs or agents, or replace the authority",
		"have reached the limit of $1 unexpired revocations. An admin can delete some revocations or rotate the CA. " +
			"To need fewer revocations, revoke SPIFFE IDs or agents instead of single certificates",
	},
	{
		"lacks its cluster, or a key of its own",
		"cannot be imported, because its cluster or its ID is invalid. This is probably a bug in Countersign",
	},
	{
		"the revocation of %v is not the upstream's",
		"cannot import the revocation of $1, because it is not marked as an upstream cluster's revocation. This is a " +
			"bug in Countersign",
	},
	{
		"has recorded another head meanwhile",
		"cannot save the latest hash of its audit log, because another request saved a hash at the same time. It is " +
			"retried automatically",
	},
	{
		"member %v is not registered with this key",
		"cannot save the audit log position of member $1, because it is not registered with that key. Check " +
			"whether the member was removed or replaced",
	},
	{
		"the head of member %v would go back",
		"the latest audit log hash of member $1 was not saved, because the cluster already has the same or a newer " +
			"one. No action is needed",
	},
	{
		"the cluster has the heads of %v audit logs: acknowledge the losses that countersign check reports",
		"the cluster cannot track more than $1 audit logs, including lost ones. To make room, acknowledge the lost " +
			"logs that \"countersign check\" reports",
	},
	{
		"log %v needs a member, and at most %v heads",
		"the record of audit log $1 is malformed (expected a member name and 1 to $2 hashes). Either the data " +
			"is damaged, or this is a bug in Countersign",
	},
	{
		"head %v of log %v needs a SHA-256 in lower-case hex, and a higher number than the head before it",
		"the saved hash of record $1 in audit log $2 is malformed or out of order. Either the data is damaged, " +
			"or this is a bug in Countersign",
	},
	{
		"no loss of audit log %v is on record: countersign check names those that are",
		"audit log $1 is not recorded as lost. To see the lost logs, run: `countersign check`",
	},
	{
		"give a reason of 1 to %v bytes",
		"to acknowledge the loss of audit records, give a reason that is 1 to $1 bytes long",
	},
	{
		": want a serial number, or a SPIFFE ID with a path",
		" has an invalid target. Give a serial number, or a SPIFFE ID with a path",
	},
	{
		"reason %v: want one line of at most %v bytes",
		"the reason $1 is invalid. It must be one line of at most $2 bytes",
	},
}
