package audit

import (
	"encoding/json/jsontext"
	"encoding/json/v2"
	"slices"
	"time"
)

// Action names an operation that was performed or requested. The part before the dot names the member's component.
type Action string

// Actions that callers request. Operators' calls are "admin." and the method, such as admin.create_entry.
const (
	IssueX509       Action = "issue.x509"
	IssueJWT        Action = "issue.jwt"
	IssueWIT        Action = "issue.wit"
	IssueDownstream Action = "issue.downstream" // the authority of a downstream cluster
	IssuePerson     Action = "issue.person"     // a person logs in
	MintX509        Action = "mint.x509"        // by an admin's decision, without evidence
	MintJWT         Action = "mint.jwt"
	PublishKeys     Action = "downstream.publish_keys"
	AttestNode      Action = "agent.attest"
	RenewAgent      Action = "agent.renew"
	KeepKey         Action = "agent.key"    // the agent's lasting key is registered
	ForgetAgent     Action = "agent.forget" // the agent was absent for longer than allowed
	SyncAgent       Action = "agent.sync"
	FollowPod       Action = "pod.follow"
	JoinMember      Action = "member.join"
	GiveKeyring     Action = "member.keyring" // the seal's data keys, to a member
	ReportUses      Action = "member.report"
	ReadSecret      Action = "secret.read"   // a version or a database login is delivered
	RereadSecret    Action = "secret.reread" // an agent's count of further deliveries, recorded afterwards
	WriteSecret     Action = "secret.write"
	ListSecrets     Action = "secret.list"
	UseTransit      Action = "secret.transit"
	VaultLogin      Action = "secret.login"    // of a Vault client; also a credential that their port refuses
	VaultLogout     Action = "secret.logout"   // a Vault client revokes its token
	JoinACME        Action = "acme.join"       // a client joins an account with its binding key
	DeactivateACME  Action = "acme.deactivate" // a client gives up its account key
	ChangeACMEKey   Action = "acme.key_change" // a client replaces its account key
	RevokeACME      Action = "acme.revoke"     // a client revokes a certificate
	RequestACME     Action = "acme.request"    // only refusals: a certificate is recorded as IssueX509
	Call            Action = "call"            // a call of a method that has no access rule
)

// Actions of the member itself.
const (
	AuthorityCreate Action = "authority.create"
	AuthorityChange Action = "authority.change"
	BundleChange    Action = "bundle.change"
	RotationChange  Action = "rotation.change"
	MemberChange    Action = "member.change"
	SealChange      Action = "seal.change"
	LoginEnd        Action = "database.end" // the leader dropped a login

	MigrationChange Action = "migration.change" // SPIRE's keys and ours, before the record is stored
	MigrationSVID   Action = "migration.svid"   // the SVID with which this member calls SPIRE

	FederationTake   Action = "federation.take"   // a fetched bundle, before it is stored
	FederationChange Action = "federation.change" // a relationship, or its bundle, as every member sees it
)

// Actions of the log itself.
const (
	LogOpened     Action = "audit.opened"     // the first record of each run
	LogClosed     Action = "audit.closed"     // the last record of a clean shutdown
	LogCheckpoint Action = "audit.checkpoint" // signs all records before it
	LogWithdrawn  Action = "audit.withdrawn"  // the caller gave up, so the recorded actions were not performed
	LogFull       Action = "audit.full"       // the disk is full: decisions are refused
	LogFailed     Action = "audit.failed"     // a sink does not accept records
	LogRecovered  Action = "audit.recovered"  // the sink accepts records again
	LogRemoved    Action = "audit.removed"    // retention deletes files
)

// Outcome is the result of an action.
type Outcome string

// The outcomes. A decision is recorded as OK before it takes effect; where it then fails, a second record of the same
// request says so.
const (
	Attempted Outcome = "attempted" // an operator's change, before it is made
	OK        Outcome = "ok"
	Refused   Outcome = "refused" // the caller was not entitled to it
	Failed    Outcome = "failed"  // it could not be done
)

// Who identifies the caller. An empty field is unknown.
type Who struct {
	// guest, workload, agent, member, operator (on the socket), admin (by an SVID), resource; self: the member
	Kind    string `json:"kind,omitempty"`
	ID      string `json:"id,omitempty"`     // SPIFFE ID
	Serial  string `json:"serial,omitempty"` // of the caller's certificate, in hex
	Address string `json:"addr,omitempty"`   // host:port of its connection
	UID     string `json:"uid,omitempty"`    // of an operator, in decimal
	Role    string `json:"role,omitempty"`   // of an admin, at that time
	// LoginUID is the user who logged in and then became the operator, as by sudo. It is for writers only. The format
	// of a line admits no new field, so it is recorded and read as the detail LoginUIDKey.
	LoginUID string `json:"-"`
}

// proven reports whether the caller is authenticated, so that its records can be limited by its identity.
func (w *Who) proven() bool { return w.Kind != "guest" && w.Kind != "workload" && w.Kind != "" }

// The keys of the details that many actions have.
const (
	LoginUIDKey = "login_uid" // see Who.LoginUID
	BeforeKey   = "before"    // the version of a record that a change has replaced or deleted
	AfterKey    = "after"     // the version that it has stored
	partKey     = "part"      // as in "2 of 3"
)

// ChangedHeadersKey is the detail that names the headers whose values a change of an intention has replaced. The
// versions do not show that, because they have no values.
const ChangedHeadersKey = "changed_headers"

// Detail is an additional attribute of an event.
type Detail struct{ Key, Value string }

// Details are sorted by key in a record.
type Details []Detail

// Get returns a detail's value; empty if there is none.
func (d Details) Get(key string) string {
	for _, x := range d {
		if x.Key == key {
			return x.Value
		}
	}
	return ""
}

// UnmarshalJSONFrom decodes the JSON object that holds a record's details.
func (d *Details) UnmarshalJSONFrom(dec *jsontext.Decoder) error {
	var m map[string]string
	if err := json.UnmarshalDecode(dec, &m); err != nil {
		return err
	}
	*d = slices.Grow(Details(nil), len(m))
	for k, v := range m {
		*d = append(*d, Detail{k, v})
	}
	d.sort()
	return nil
}

func (d Details) sort() { slices.SortFunc(d, byKey) }

// Event is one thing that happened. No field may hold a token, a key, a PIN or another secret, in any form. To show
// that two records concern the same secret, the caller must supply a keyed hash.
//
// Strings may contain any bytes: invalid UTF-8 is replaced, and unprintable characters are escaped. Subjects and
// details that do not fit into one record continue in further records. In a refusal they are truncated instead, as all
// other strings are.
type Event struct {
	Action        Action   `json:"action"`
	Outcome       Outcome  `json:"outcome"`
	RequestID     string   `json:"request,omitempty"` // also returned to the caller
	Who           Who      `json:"who,omitzero"`
	Subjects      []string `json:"on,omitempty"` // SPIFFE IDs, entries, agents, clusters: 8 in each record
	Workload      []string `json:"workload,omitempty"`
	Entry         string   `json:"entry,omitempty"` // the entry that granted the identity
	EntryRevision uint64   `json:"entry_revision,omitempty"`
	// of the state that the decision read, or that the change produced
	Revision uint64    `json:"revision,omitempty"`
	Serial   string    `json:"serial,omitempty"`   // of the certificate issued, in hex
	NotAfter time.Time `json:"not_after,omitzero"` // expiry of the issued credential
	Audience []string  `json:"audience,omitempty"` // of a JWT-SVID
	Count    uint64    `json:"count,omitempty"`    // how many events this one stands for; 0: itself
	Reason   string    `json:"reason,omitempty"`
	Details  Details   `json:"details,omitempty"`
	Time     time.Time `json:"time"` // zero: when it is recorded
}

// Checkpoint is this member's signature over the record before it, and so over all before that.
type Checkpoint struct {
	Signature []byte   `json:"sig"`   // ECDSA or RSA, SHA-256, over what SignedBytes returns
	Chain     [][]byte `json:"chain"` // DER: the member's X.509-SVID and what leads to the trust bundle
}

// Record is one line of the log.
type Record struct {
	Version int    `json:"v"`
	Seq     uint64 `json:"seq"`  // from 1, without a gap
	Prev    string `json:"prev"` // hex SHA-256 of the previous line without its newline; zeros in the first record
	Member  string `json:"member"`
	Event
	Checkpoint *Checkpoint `json:"checkpoint,omitempty"`
}
