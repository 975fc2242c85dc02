package store

import (
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// This file declares what the state consists of: its tables and its commands.
// docs/dev/EXTENDING.md shows how to add one.

// kind numbers the tables in snapshots: never change one.
type kind byte

const (
	kindEnd kind = iota // of a snapshot
	kindEntry
	kindKubeCluster
	kindJoinToken
	kindAgent
	kindAuthority
	kindMember

	// From level 2 on.
	kindCluster
	kindSealTerm
	kindForeign
	kindRotation
	kindFederation

	// From level 3 on.
	kindIntention
	kindSecretPolicy
	kindDatabase
	kindLease

	// From level 4 on.
	kindRevokedTokens
	kindProvider
	kindRoleBinding
	kindACMEAccount
	kindTransaction
	kindMigration

	// From level 5 on.
	kindScope
	kindRevocation
	kindPastRoot
	kindAuditLog

	// From level 6 on.
	kindEpochs
	kindTombstone
	kindRenewedToken
	kindStranded

	// From level 8 on.
	kindLeftRoot

	// From level 10 on.
	kindBackupKey
)

// kindSecret is no table: see package secretdb. Its records come first in a snapshot, so that Restore can write them
// in small transactions before it begins the one that replaces the state.
const kindSecret kind = 255

// tables lists all tables in the order of their kinds, which is their order in a snapshot.
var tables = []anyTable{
	&entryTable, &kubeTable, &tokenTable, &agentTable, &authorityTable, &memberTable,
	&clusterTable, &sealTermTable, &foreignTable, &rotationTable, &federationTable, &intentionTable,
	&policyTable, &databaseTable, &leaseTable, &revokedTokensTable, &providerTable,
	&roleBindingTable, &acmeTable,
	&transactionTable, &migrationTable, &scopeTable, &revocationTable, &pastRootTable, &auditLogTable,
	&epochsTable,
	&tombstoneTable,
	&renewedTokenTable,
	&strandedTable,
	&leftRootTable,
	&backupKeyTable,
}

var entryTable = table[entryRecord]{
	tableInfo: tableInfo{kind: kindEntry, bucket: "entries", level: 1, strandedAs: "entry "},
	key:       func(r *entryRecord) string { return r.ID },
	sample:    `{"created":1,"id":"a","selectors":["k8s:ns:x"],"spiffe_id":"spiffe://example.org/a"}`,
	check:     (*entryRecord).check,
	needs:     func(r *entryRecord) uint32 { return levelOfEntry(&r.Entry) },
	revision:  func(r *entryRecord) uint64 { return max(r.Created, r.Revision) },
	count:     func(s *Summary, _ *entryRecord) { s.Entries++ },
	reindex:   (*loader).reindexEntry,
	load:      (*view).loadEntry,
}

var kubeTable = table[identity.KubeCluster]{
	tableInfo: tableInfo{kind: kindKubeCluster, bucket: "kube_clusters", level: 1},
	key:       func(r *identity.KubeCluster) string { return r.Name },
	sample: `{"name":"c","kubeconfig":"joined","api_server":"https://a","api_server_name":"b","credential":{` +
		`"account":"n/s","sealed_token":null,"issued_at":"2026-01-01T00:00:00Z",` +
		`"expires_at":"2026-01-02T00:00:00Z","jwks":"e30="}}`,
	needs:    levelOfKube,
	revision: func(r *identity.KubeCluster) uint64 { return r.Revision },
	count:    func(s *Summary, _ *identity.KubeCluster) { s.KubeClusters++ },
	notify:   func(c *identity.Change, name string) { c.KubeCluster = name },
	name:     "kube_cluster",
	sealed: []sealedField[identity.KubeCluster]{
		{"token", func(r *identity.KubeCluster) *[]byte { return &r.Credential.SealedToken }},
	},
	sealedLevel: level5,
}

// Join tokens are not kept in memory.
var tokenTable = table[identity.JoinToken]{
	tableInfo: tableInfo{kind: kindJoinToken, bucket: "join_tokens", level: 1},
	key:       func(r *identity.JoinToken) string { return string(r.Hash) },
	sample:    `{"id":"t","hash":"AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA="}`,
	check:     checkToken,
	needs:     levelOfToken,
	count:     func(s *Summary, _ *identity.JoinToken) { s.JoinTokens++ },
	reindex:   (*loader).reindexToken,
	rewrite: func(r *identity.JoinToken, now time.Time) (changed bool) { // it may have been used since the backup
		if changed = r.UsedAt.IsZero() && r.RevokedAt.IsZero(); changed {
			r.UsedAt = now
		}
		return changed
	},
}

var agentTable = table[identity.Agent]{
	tableInfo: tableInfo{kind: kindAgent, bucket: "agents", level: 1},
	key:       func(r *identity.Agent) string { return r.ID },
	sample:    `{"id":"a","kind":"kube"}`,
	needs:     levelOfAgent,
	revision:  func(r *identity.Agent) uint64 { return r.Revision },
	load:      (*view).putAgent,
	count: func(s *Summary, r *identity.Agent) {
		s.Agents++
		if r.Banned {
			s.Banned++
		}
	},
}

// Authorities and foreign keys reach the view together, with the bundle: see loadTrust.
var authorityTable = table[identity.Authority]{
	tableInfo: tableInfo{kind: kindAuthority, bucket: "authorities", level: 1},
	key:       authorityKey,
	sample:    `{"id":"a","kind":"jwt","state":"active"}`,
	needs:     levelOfAuthority,
	revision:  func(r *identity.Authority) uint64 { return r.Revision },
	count:     func(s *Summary, _ *identity.Authority) { s.Authorities++ },
	name:      "authority",
	sealed:    []sealedField[identity.Authority]{{"key", func(r *identity.Authority) *[]byte { return &r.SealedKey }}},
}

var memberTable = table[identity.Member]{
	tableInfo: tableInfo{kind: kindMember, bucket: "members", level: 1},
	key:       func(r *identity.Member) string { return r.ID },
	sample:    `{"id":"m","address":"h:1"}`,
	needs:     levelOfMember,
	count:     func(s *Summary, _ *identity.Member) { s.Members++ },
	notify:    func(c *identity.Change, _ string) { c.Members = true },
	rewrite: func(r *identity.Member, _ time.Time) (changed bool) { // its lasting key was lost with its folder
		changed, r.Key = len(r.Key) > 0, nil
		return changed
	},
}

var clusterTable = table[clusterRecord]{
	tableInfo: tableInfo{kind: kindCluster, bucket: "cluster", level: level2},
	key:       func(*clusterRecord) string { return clusterKey },
	sample:    `{"level":2}`,
	check:     (*clusterRecord).check,
	needs:     levelOfCluster,
	load:      func(v *view, r *clusterRecord) { v.agentsFrom, v.mark, v.name = r.AgentsFrom, r.Mark, r.Name },
}

var sealTermTable = table[identity.SealTerm]{
	tableInfo: tableInfo{kind: kindSealTerm, bucket: "seal_terms", level: level2},
	key:       func(r *identity.SealTerm) string { return sealTermKey(r.Number) },
	sample:    `{"number":1,"key_id":"AAAAAAAAAAAAAAAAAAAAAA==","state":"active"}`,
	check:     func(r *identity.SealTerm) error { return checkSealTerm(r.Number, r.KeyID) },
	revision:  func(r *identity.SealTerm) uint64 { return r.Revision },
	count:     func(s *Summary, _ *identity.SealTerm) { s.SealTerms++ },
	notify:    func(c *identity.Change, _ string) { c.Seal = true },
}

var foreignTable = table[identity.Foreign]{
	tableInfo: tableInfo{kind: kindForeign, bucket: "foreign", level: level2},
	key:       func(r *identity.Foreign) string { return r.Source },
	sample:    `{"source":"upstream"}`,
	needs:     levelOfForeign,
	revision:  func(r *identity.Foreign) uint64 { return r.Revision },
	count:     func(s *Summary, _ *identity.Foreign) { s.Foreign++ },
}

var rotationTable = table[identity.Rotation]{
	tableInfo: tableInfo{kind: kindRotation, bucket: "rotations", level: level2},
	key:       func(r *identity.Rotation) string { return string(r.Kind) },
	sample:    `{"kind":"x509","phase":"prepare"}`,
	check:     (*identity.Rotation).Check,
	needs:     levelOfRotation,
	revision:  func(r *identity.Rotation) uint64 { return r.Revision },
	notify:    func(c *identity.Change, _ string) { c.Rotation = true },
}

var leftRootTable = table[identity.LeftRoot]{
	tableInfo: tableInfo{kind: kindLeftRoot, bucket: "left_roots", level: level8},
	name:      "left_root",
	key:       func(r *identity.LeftRoot) string { return r.Pin },
	sample:    `{"pin":"sha256:00","allowed":true}`,
	stamp:     func(r *identity.LeftRoot) *uint64 { return &r.Revision },
	notify:    func(c *identity.Change, _ string) { c.Rotation = true },
}

var federationTable = table[identity.Federation]{
	tableInfo: tableInfo{kind: kindFederation, bucket: "federations", level: level2},
	key:       func(r *identity.Federation) string { return r.TrustDomain },
	sample:    `{"trust_domain":"partner.org","bundle":{"sequence":1}}`,
	check:     checkFederationRecord,
	needs:     levelOfFederation,
	revision:  federationRevision,
	count:     func(s *Summary, _ *identity.Federation) { s.Federations++ },
	notify:    func(c *identity.Change, trustDomain string) { c.Federation = trustDomain },
	derive:    federatedBundle,
}

var intentionTable = table[identity.Intention]{
	tableInfo: tableInfo{kind: kindIntention, bucket: "intentions", level: level3, strandedAs: "intention "},
	key:       func(r *identity.Intention) string { return r.ID },
	sample:    `{"id":"a","from":"spiffe://example.org/*","to":"spiffe://example.org/db","action":"allow"}`,
	check:     checkIntention,
	revision:  func(r *identity.Intention) uint64 { return r.Revision },
	count:     func(s *Summary, _ *identity.Intention) { s.Intentions++ },
	reindex:   (*loader).reindexIntention,
	load:      func(v *view, r *identity.Intention) { v.intentions.put(r) },
}

var policyTable = table[secret.Policy]{
	tableInfo: tableInfo{
		kind: kindSecretPolicy, bucket: "secret_policies", level: level3, strandedAs: "secret policy ",
	},
	key:      (*secret.Policy).Key,
	sample:   `{"prefix":"shop/","id":"spiffe://example.org/*","can":["read"]}`,
	check:    (*secret.Policy).Check,
	needs:    levelOfPolicy,
	revision: func(r *secret.Policy) uint64 { return r.Revision },
	count:    func(s *Summary, _ *secret.Policy) { s.SecretPolicies++ },
	load:     func(v *view, r *secret.Policy) { v.putPolicy(r) },
	reindex: func(l *loader, _ *secret.Policy) error {
		return l.setCounter(metaPolicies, l.counter(metaPolicies)+1)
	},
}

// The commands. A name is never used again with another meaning.
const (
	createEntry       = "create_entry"
	updateEntry       = "update_entry"
	deleteEntry       = "delete_entry"
	putKubeCluster    = "put_kube_cluster"
	deleteKubeCluster = "delete_kube_cluster"
	createJoinToken   = "create_join_token"
	useJoinToken      = "use_join_token"
	putAgent          = "put_agent"
	banAgent          = "ban_agent"
	evictAgent        = "evict_agent"
	createAuthority   = "create_authority"
	putMember         = "put_member"
	removeMember      = "remove_member"
	sweep             = "sweep"

	// From level 2 on; set_level is what leads there.
	setLevel          = "set_level"
	admitAgent        = "admit_agent"
	putSealTerm       = "put_seal_term"
	ackSealTerm       = "ack_seal_term"
	activateSealTerm  = "activate_seal_term"
	dropSealTerm      = "drop_seal_term"
	resealAuthority   = "reseal_authority"
	prepareAuthority  = "prepare_authority"
	activateAuthority = "activate_authority"
	dropAuthority     = "drop_authority"
	putForeign        = "put_foreign"
	taintAuthority    = "taint_authority"
	revokeAuthority   = "revoke_authority"
	putRotation       = "put_rotation"

	putFederation      = "put_federation"
	deleteFederation   = "delete_federation"
	putFederatedBundle = "put_federated_bundle"

	// From level 3 on.
	admitMember      = "admit_member"
	dropSealTerms    = "drop_seal_terms"
	putAgentKey      = "put_agent_key"
	seeAgents        = "see_agents"
	forgetAgents     = "forget_agents"
	raiseSequence    = "raise_sequence"
	moveAuthorityKey = "move_authority_key"
	createIntention  = "create_intention"
	updateIntention  = "update_intention"
	deleteIntention  = "delete_intention"

	putSecret          = "put_secret"
	destroySecret      = "destroy_secret"
	rewrapSecrets      = "rewrap_secrets"
	setSecretPolicy    = "set_secret_policy"
	deleteSecretPolicy = "delete_secret_policy"

	// From level 4 on.
	revokeJoinToken = "revoke_join_token"
	putMigration    = "put_migration"

	revokeToken    = "revoke_token"
	putProvider    = "put_provider"
	deleteProvider = "delete_provider"

	putRoleBinding    = "put_role_binding"
	deleteRoleBinding = "delete_role_binding"

	createACMEAccount    = "create_acme_account"
	updateACMEAccount    = "update_acme_account"
	rekeyACMEAccount     = "rekey_acme_account"
	deleteACMEAccount    = "delete_acme_account"
	joinACMEAccount      = "join_acme_account"
	deactivateACMEClient = "deactivate_acme_client"

	// From level 5 on.
	putScope    = "put_scope"
	deleteScope = "delete_scope"

	recordAuditHead      = "record_audit_head"
	acknowledgeAuditLoss = "acknowledge_audit_loss"

	removeACMEClient    = "remove_acme_client"
	changeACMEClientKey = "change_acme_client_key"
	seeACMEClient       = "see_acme_client"
	setACMEContact      = "set_acme_contact" // from level 6 on

	putRevocation     = "put_revocation"
	restoreRevocation = "restore_revocation"
	deleteRevocation  = "delete_revocation"

	renewKubeCredential = "renew_kube_credential"

	// From level 6 on.
	beginEpoch = "begin_epoch"
	reportLoss = "report_loss"

	adoptRevocations           = "adopt_revocations"
	banAndRevoke               = "ban_and_revoke"
	deleteKubeClusterAndRevoke = "delete_kube_cluster_and_revoke"

	destroySecretCopies = "destroy_secret_copies"

	renewToken = "renew_token"
)

// handlers gives each command the level that it needs and the function that applies it.
// A table that declares stamp or sealed gets its commands without a row here.
var handlers = map[string]handler{
	createEntry:       handle(1, (*applier).createEntry),
	updateEntry:       handle(1, (*applier).updateEntry),
	deleteEntry:       handle(1, (*applier).deleteEntryByID),
	putKubeCluster:    handle(1, (*applier).putKubeCluster),
	deleteKubeCluster: handle(1, (*applier).deleteKubeCluster),
	createJoinToken:   handle(1, (*applier).createJoinToken),
	useJoinToken:      handle(1, (*applier).useJoinToken),
	putAgent:          handle(1, (*applier).putAgent),
	banAgent:          handle(1, (*applier).banAgent),
	evictAgent:        handle(1, (*applier).evictAgent),
	createAuthority:   handle(1, (*applier).createAuthority),
	putMember:         handle(1, (*applier).putMember),
	removeMember:      handle(1, (*applier).removeMember),
	sweep:             handle(1, (*applier).sweep),
	setLevel:          handle(1, (*applier).setLevel),

	renewKubeCredential: handle(level5, (*applier).renewKubeCredential),

	admitAgent:         handle(level2, (*applier).admitAgent),
	putSealTerm:        handle(level2, (*applier).putSealTerm),
	ackSealTerm:        handle(level2, (*applier).ackSealTerm),
	activateSealTerm:   handle(level2, (*applier).activateSealTerm),
	dropSealTerm:       handle(level2, (*applier).dropSealTerm),
	resealAuthority:    handle(level2, (*applier).resealAuthority),
	prepareAuthority:   handle(level2, (*applier).prepareAuthority),
	activateAuthority:  handle(level2, (*applier).activateAuthority),
	dropAuthority:      handle(level2, (*applier).dropAuthority),
	putForeign:         handle(level2, (*applier).putForeign),
	taintAuthority:     handle(level2, (*applier).taintAuthority),
	revokeAuthority:    handle(level2, (*applier).revokeAuthority),
	putRotation:        handle(level2, (*applier).putRotation),
	putFederation:      handle(level2, (*applier).putFederation),
	deleteFederation:   handle(level2, (*applier).deleteFederation),
	putFederatedBundle: handle(level2, (*applier).putFederatedBundle),

	admitMember:      handle(level3, (*applier).admitMember),
	dropSealTerms:    handle(level3, (*applier).dropSealTerms),
	putAgentKey:      handle(level3, (*applier).putAgentKey),
	seeAgents:        handle(level3, (*applier).seeAgents),
	forgetAgents:     handle(level3, (*applier).forgetAgents),
	raiseSequence:    handle(level3, (*applier).raiseSequence),
	moveAuthorityKey: handle(level3, (*applier).moveAuthorityKey),
	createIntention:  handle(level3, (*applier).createIntention),
	updateIntention:  handle(level3, (*applier).updateIntention),
	deleteIntention:  handle(level3, (*applier).deleteIntention),

	putSecret:          handle(level3, (*applier).putSecret),
	destroySecret:      handle(level3, (*applier).destroySecret),
	rewrapSecrets:      handle(level3, (*applier).rewrapSecrets),
	setSecretPolicy:    handle(level3, (*applier).setSecretPolicy),
	deleteSecretPolicy: handle(level3, (*applier).deleteSecretPolicy),

	destroySecretCopies: handle(level6, (*applier).destroySecretCopies),

	revokeJoinToken: handle(level4, (*applier).revokeJoinToken),
	putMigration:    handle(level4, (*applier).putMigration),

	revokeToken:    handle(level4, (*applier).revokeToken),
	putProvider:    handle(level4, (*applier).putProvider),
	deleteProvider: handle(level4, (*applier).deleteProvider),

	putRoleBinding:    handle(level4, (*applier).putRoleBinding),
	deleteRoleBinding: handle(level4, (*applier).deleteRoleBinding),

	createACMEAccount:    handle(level4, (*applier).createACMEAccount),
	updateACMEAccount:    handle(level4, (*applier).updateACMEAccount),
	rekeyACMEAccount:     handle(level4, (*applier).rekeyACMEAccount),
	deleteACMEAccount:    handle(level4, (*applier).deleteACMEAccount),
	joinACMEAccount:      handle(level4, (*applier).joinACMEAccount),
	deactivateACMEClient: handle(level4, (*applier).deactivateACMEClient),

	putScope:    handle(level5, (*applier).putScope),
	deleteScope: handle(level5, (*applier).deleteScope),

	recordAuditHead:      handle(level5, (*applier).recordAuditHead),
	acknowledgeAuditLoss: handle(level5, (*applier).acknowledgeAuditLoss),

	removeACMEClient:    handle(level5, (*applier).removeACMEClient),
	changeACMEClientKey: handle(level5, (*applier).changeACMEClientKey),
	seeACMEClient:       handle(level5, (*applier).seeACMEClient),
	setACMEContact:      handle(level6, (*applier).setACMEContact),

	putRevocation:     handle(level5, (*applier).putRevocation),
	restoreRevocation: handle(level5, (*applier).restoreRevocation),
	deleteRevocation:  handle(level5, (*applier).deleteRevocation),

	beginEpoch: handle(level6, (*applier).beginEpoch),
	reportLoss: handle(level6, (*applier).reportLoss),

	adoptRevocations:           handle(level6, (*applier).adoptRevocations),
	banAndRevoke:               handle(level6, (*applier).banAndRevoke),
	deleteKubeClusterAndRevoke: handle(level6, (*applier).deleteKubeClusterAndRevoke),

	renewToken: handle(level6, (*applier).renewToken),
}
