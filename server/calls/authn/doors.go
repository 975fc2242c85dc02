package authn

// Door is a place at which credentials are shown. The zero Door admits nobody.
type Door uint8

// The doors.
const (
	AdminChange Door = iota + 1
	AdminRead
	DownstreamSign
	DownstreamSync
	Vault
	Lease
	Broker
	Evidence
	Agent
	Member
	MemberAlone
	OwnProof
	Proof
	HeldSecret
	WithdrawnSVID
	ACME
	Partner
	Open
	doorCount
)

// condition is something that must still hold for a credential. It holds for one that it does not concern, as the
// condition pod does for the SVID of a process.
type condition uint8

// The conditions, in the order in which they are judged. A credential says nothing before authority has passed. power
// comes early, so that a stranger at a door for admins costs no search for records. revoked follows node, so that a
// banned agent hears of its ban. pod comes last, because a doubt about a pod must not hide another refusal.
const (
	lifetime condition = iota
	contact
	authority
	taint
	membership
	binding
	power
	provider
	account
	node
	cluster
	entry
	revoked
	pod
	conditionCount
)

// conditions has each condition's name and meaning for docs/dev/DOORS.md, and its judge.
var conditions = [conditionCount]struct {
	name, holds string
	judge       func(*inquiry) error
}{
	lifetime:   {"lifetime", "it has not expired", (*inquiry).lifetime},
	contact:    {"contact", "this member has heard from a leader within `max_staleness`", (*inquiry).contact},
	authority:  {"authority", "a member signed it, under an authority that is not revoked", (*inquiry).authority},
	taint:      {"taint", "that authority is not tainted", (*inquiry).taint},
	membership: {"membership", "a member is on the list, with its recorded key", (*inquiry).membership},
	binding:    {"binding", "a person's role binding and its provider stand", (*inquiry).binding},
	power:      {"power", "it has a role, or may be a downstream CA", (*inquiry).power},
	provider:   {"provider", "the identity provider whose token it came from stands", (*inquiry).provider},
	account:    {"account", "its ACME account stands, and still has the client", (*inquiry).account},
	node:       {"node", "its agent is on record, and neither that nor its node is banned", (*inquiry).node},
	cluster:    {"cluster", "its pod's kube cluster is registered", (*inquiry).cluster},
	entry:      {"entry", "its entry exists, with the same selectors and ID", (*inquiry).entry},
	revoked:    {"revocation", "no revocation covers it", (*inquiry).revoked},
	pod:        {"pod", "its pod runs, if members watch that cluster", (*inquiry).pod},
}

// door is a row of the table. It requires every condition that it does not waive, so a new condition applies at all
// doors until somebody gives a reason against that.
type door struct {
	name   string
	waived [conditionCount]string // the reason; empty: required
	// askLeader has the leader confirm this member's state before every decision.
	askLeader bool
}

// The reasons that several doors have.
const (
	needsNoPower = "policies and entries decide what the caller gets"
	checksReady  = "the member serves nothing here unless it is ready, which includes that"
	mustRenew    = "the caller needs this door to replace its certificate"
	noSVID       = "the caller shows a token, which is verified by itself"
	grantedOnce  = "Vault's port checked the SVID when it gave the login, and a rotation must not end database sessions"
	noCredential = "the message holds the proof, or the answer is public"
)

var doors = [doorCount]door{
	AdminChange: {name: "admin API"},
	AdminRead: {name: "admin API: what a `reader` may do, and ending what is tainted", waived: [conditionCount]string{
		taint: "the admin who taints an authority must be able to follow the rotation, and to finish it",
	}},
	DownstreamSign: {name: "a downstream cluster's authority and JWT keys", waived: [conditionCount]string{
		contact: checksReady,
	}},
	DownstreamSync: {name: "the bundle for a downstream cluster", waived: [conditionCount]string{
		contact: checksReady, taint: "the cluster learns of the new authority here",
	}},
	Vault: {name: "Vault's port", waived: [conditionCount]string{contact: checksReady, power: needsNoPower}},
	Lease: {name: "a database login that exists", waived: [conditionCount]string{
		lifetime: "the lease has an expiry of its own", contact: "the leader judges leases",
		authority: grantedOnce, taint: grantedOnce, power: needsNoPower,
	}},
	Broker: {name: "an agent's Broker API", waived: [conditionCount]string{
		contact: "the agent serves what it holds while members are away",
		taint:   "the broker passes on the new SVIDs, and may get its own last",
		power:   "the agent's configuration lists the brokers",
	}},
	Evidence: {name: "secrets and open streams of a workload that showed a token", waived: [conditionCount]string{
		lifetime: noSVID, contact: checksReady, authority: noSVID, taint: noSVID, power: needsNoPower,
	}},
	Agent: {name: "calls of agents", waived: [conditionCount]string{
		contact: checksReady, taint: mustRenew, power: needsNoPower,
	}},
	Member: {name: "calls between members", askLeader: true, waived: [conditionCount]string{
		contact: "the leader confirms the list of members at each call", taint: membersHaveKeys, power: membersAreEqual,
	}},
	MemberAlone: {name: "ACME calls and open streams between members", waived: [conditionCount]string{
		contact: "they must work without a leader", taint: membersHaveKeys, power: membersAreEqual,
	}},
	OwnProof: {name: "push: an agent's proof that it serves a destination", waived: [conditionCount]string{
		lifetime: lateCounts, contact: checksReady, taint: keepsRules, power: onlyRules, provider: keepsRules,
		account: keepsRules, node: keepsRules, cluster: keepsRules, entry: keepsRules, revoked: keepsRules,
		pod: keepsRules,
	}},
	Proof: {name: "push: such a proof with an SVID that was issued to another holder", waived: [conditionCount]string{
		lifetime: lateCounts, contact: checksReady, taint: keepsRules, power: onlyRules, provider: keepsRules,
		account: keepsRules, node: keepsRules, cluster: keepsRules, entry: keepsRules, pod: keepsRules,
	}},
	HeldSecret: {name: "an agent's proof of the IDs with which a pod holds a secret", waived: [conditionCount]string{
		contact: checksReady, taint: onlyRefusals, power: needsNoPower, provider: onlyRefusals, account: onlyRefusals,
		node: onlyRefusals, cluster: onlyRefusals, entry: onlyRefusals, revoked: onlyRefusals, pod: onlyRefusals,
	}},
	WithdrawnSVID: {name: "whether such an ID counts after its SVID was withdrawn", waived: [conditionCount]string{
		contact: checksReady, taint: onlyRefusals, power: needsNoPower, provider: onlyRefusals, account: onlyRefusals,
		node: onlyRefusals, cluster: onlyRefusals, revoked: onlyRefusals, pod: onlyRefusals,
	}},
	ACME: {name: "an ACME client's request for a certificate", waived: [conditionCount]string{
		lifetime: accountKey, contact: checksReady, authority: accountKey, taint: accountKey, revoked: accountKey,
		power: "the account decides what the client gets",
	}},
	Partner: {name: "a partner's read of the mesh's exports", waived: [conditionCount]string{
		contact:   "the port answers nobody while this member is stale",
		authority: partnersBundle, taint: partnersBundle, revoked: partnersBundle,
		power: "every partner may read what is exported to it",
	}},
	Open: {name: "attesting, joining, logging in, and health checks", waived: [conditionCount]string{
		noCredential, noCredential, noCredential, noCredential, noCredential, noCredential, noCredential,
		noCredential, noCredential, noCredential, noCredential, noCredential, noCredential, noCredential,
	}},
}

const (
	membersHaveKeys = "a member also needs its recorded key, which no authority can forge"
	membersAreEqual = "all members have the same rights"
)

const (
	lateCounts     = "the subscription ends with the SVID, and its last counts of traffic may arrive later"
	keepsRules     = "a proxy needs current rules for as long as it uses the SVID"
	onlyRules      = "it gets only the rules for that ID"
	onlyRefusals   = "the answer can only take the secret away"
	accountKey     = "the client signs with its account key, and shows no SVID"
	partnersBundle = "the partner's current bundle verifies the certificate at each request"
)

func (d Door) requires(c condition) bool { return doors[d].waived[c] == "" }

func (d Door) isDownstream() bool { return d == DownstreamSign || d == DownstreamSync }
