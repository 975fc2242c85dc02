package rpc

import (
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
)

// Row holds everything that the interceptors need to know about one method.
type Row struct {
	By     Kind               // who may call
	Role   identity.AdminRole // the least role of a remote admin; Policy.RoleFor raises it for some messages
	Leader confirmation
	Limit  limitClass
	doors  map[Kind]authn.Door // where a kind's credential is judged, if that is not the usual door: see doorFor
	// AnyLevel exempts an AuditChange from Config.AdmitChange, because it leaves the replicated state alone.
	AnyLevel bool

	Action  audit.Action
	Mode    AuditMode
	Streams bool // the stream lasts while all is well, so its failure is not recorded
	Deletes bool // the response is the deleted record, whose revision is not that of the change

	// These copy from the messages field by field, so that a new field never reaches the audit log by accident.
	On    func(req any) []string      // the objects of the call
	With  func(req any) audit.Details // its other arguments; never a token, a key set or credentials
	After func(resp any) []string     // the objects that the call created
	Of    string                      // what the call concerns if it names no object
}

// RowOf returns the row of a full method name. An unknown method has the zero Row, which admits nobody.
func RowOf(method string) Row {
	for _, rows := range tables() {
		if row, ok := rows[method]; ok {
			return row
		}
	}
	return Row{}
}

func tables() []map[string]Row {
	return []map[string]Row{
		calls, secretCalls, transitCalls, loggingCalls, databaseCalls, insightCalls, providerCalls,
		loginCalls, acmeCalls, migrationCalls, manifestCalls, scopeCalls, anchorCalls, revocationCalls,
	}
}

// anyone is every caller outside the connections for remote admins.
const anyone = Guest | Workload | Member | Agent | Local

// AuditMode says when a call is recorded. Every mode but AuditNever also records refusals.
type AuditMode uint8

// The modes of recording.
const (
	AuditNever      AuditMode = iota + 1 // the call decides nothing and reveals only what is public
	AuditByHandler                       // the handler records each decision before it takes effect
	AuditRead                            // one record, which must be durable before the caller gets the answer
	AuditBestEffort                      // one record if possible: operators use the call to diagnose the audit log
	AuditChange                          // the attempt, then the outcome; never for strangers, who would fill the disk
)

// confirmation says whether the leader must confirm, before the handler runs, that this member has every acknowledged
// write. The zero value asks nobody. A remote admin's change is always confirmed as well: see checkMessage.
type confirmation uint8

const (
	confirmUnlessStale confirmation = iota + 1 // a linearizable read, unless the caller sets MetadataStale
	confirmAlways                              // the handler reads the state before it writes
	confirmIfPossible                          // the handler also answers without a leader, and says so
)

// limitClass says which of the Limits a call counts against. Calls on the admin socket count against none.
type limitClass uint8

const (
	// byCaller counts a remote admin by its ID, an agent by the SVIDs that it asks for, and all others by address.
	byCaller limitClass = iota
	// asStranger counts every caller by address and ignores its certificate, because the message holds the proof.
	asStranger
	// forClients counts nothing: a member calls once for each request of a client, so its rate is that of its port.
	forClients
)
