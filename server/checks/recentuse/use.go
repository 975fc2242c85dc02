package recentuse

import (
	"cmp"
	"strings"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
)

// Kind says what a Use is. The values travel between members, so they must not change.
type Kind string

// The kinds of uses. A call is a Connection or a Request. It also counts as a Port and as a Pair, which say less.
const (
	Connection Kind = "connection" // By connects to a port of Of, and the proxy does not look at the requests
	Request    Kind = "request"    // the same for the HTTP requests whose method and path pattern are in Detail
	Port       Kind = "port"       // any call of By to a port of Of
	Pair       Kind = "pair"       // any call of By to Of
	Identity   Kind = "identity"   // the workload By gets an SVID by the audit action in Detail; Of is its agent
	Secret     Kind = "secret"     // the SPIFFE ID By reads the secret Of
	// Deletion is no use, but explains the end of one: an admin has deleted the entry or intention with the ID Of.
	Deletion Kind = "deletion"
)

// Use is something that a workload does again and again. It is comparable.
//
// The ends of a call are SPIFFE IDs. An end without a proxy has the name that identity.Flow.Peer gives it instead.
type Use struct {
	Kind   Kind
	By, Of string
	Port   uint16
	Detail string
}

// size estimates the bytes of a use's row.
func (u Use) size() int {
	const fixed = 320
	return fixed + len(u.By) + len(u.Of) + len(u.Detail)
}

// Pair returns the use that stands for all calls between the same two ends.
func (u Use) Pair() Use { return Use{Kind: Pair, By: u.By, Of: u.Of} }

// CallOf returns the Connection or the Request that a flow counts. It returns false if an end is unknown, or is only
// an address, which the next caller may have too.
func CallOf(f *identity.Flow) (Use, bool) {
	u := Use{Kind: Connection, By: cmp.Or(f.From, f.Peer), Of: f.To, Port: f.Port}
	if f.Kind == identity.TrafficOutside {
		u.By, u.Of = f.To, f.Peer
	}
	if f.Method != "" {
		u.Kind, u.Detail = Request, f.Method+" "+f.Path
	}

	unknown := u.By == "" || u.By == identity.Folded || u.Of == identity.Folded
	return u, !unknown && !f.PeerIsAddress()
}

// IdentityOf returns the use that an event of issuance is about. It leaves out what an upgrade or a restart of the
// workload changes. It returns false if the event names no workload.
func IdentityOf(e *audit.Event) (Use, bool) {
	var lasting []string
	isPod := false
	for _, text := range e.Workload {
		switch s := identity.Selector(text); s.Name() {
		case "k8s:pod-uid", "unix:sha256":
		case "systemd:unit":
			if strings.HasSuffix(text, ".service") { // each login has a new scope
				lasting = append(lasting, text)
			}
		case identity.SelectorClaim:
			if strings.HasPrefix(text, identity.SelectorClaim+":sub:") { // other claims differ between runs
				lasting = append(lasting, text)
			}
		default:
			isPod = isPod || s.Name() == "k8s:cluster"
			lasting = append(lasting, text)
		}
	}

	u := Use{Kind: Identity, By: strings.Join(lasting, ", "), Detail: string(e.Action)}
	if e.Who.Kind == "agent" && !isPod {
		u.Of = e.Who.ID
	}
	return u, u.By != ""
}

const deleteEntry, deleteIntention audit.Action = "admin.delete_entry", "admin.delete_intention"

func actions() []audit.Action {
	return []audit.Action{
		audit.Connect, audit.IssueX509, audit.IssueJWT, audit.IssueWIT, audit.ReadSecret, audit.RereadSecret,
		deleteEntry, deleteIntention,
	}
}

// Note takes an event that has been recorded.
func (m *Memory) Note(e *audit.Event) {
	isDeletion := e.Action == deleteEntry || e.Action == deleteIntention
	isAdminsUse := e.Who.Kind == "admin" && !isDeletion // "secret get" has the same action as a workload's read
	if e.Outcome != audit.OK || isAdminsUse {
		return
	}

	at := e.Time
	if at.IsZero() {
		at = m.cfg.Now()
	}
	switch e.Action {
	case audit.Connect:
		if t, ok := audit.TrafficOf(e); ok {
			m.noteCall(&t)
		}
	case audit.IssueX509, audit.IssueJWT, audit.IssueWIT:
		if u, ok := IdentityOf(e); ok && len(e.Subjects) > 0 {
			s := Success{Allowed: at, ID: e.Subjects[0], Grant: e.Entry, GrantRevision: e.EntryRevision}
			m.add(u, s, cmp.Or(e.Who.ID, s.ID))
		}
	case audit.ReadSecret, audit.RereadSecret:
		m.noteSecret(e, at)
	case deleteEntry, deleteIntention:
		if len(e.Subjects) > 0 {
			m.add(Use{Kind: Deletion, Of: e.Subjects[0]}, Success{Allowed: at}, e.Subjects[0])
		}
	}
}

func (m *Memory) noteCall(t *identity.Traffic) {
	u, ok := CallOf(&t.Flow)
	// A parsed connection only leads to the decisions about its requests, which may all be denials.
	if !ok || (t.Parsed && t.Kind != identity.TrafficRequest) {
		return
	}

	s := Success{Allowed: t.Last, Grant: t.Rule}
	accepted := t.Kind != identity.TrafficRequest && t.Reason != identity.FailedProgram
	// A proxy that only watches requests for a shadow intention counts no responses, and sees a request only once the
	// program has accepted its connection. A single request proves nothing, because its response may yet be reported.
	onlyWatched := t.Kind == identity.TrafficRequest && t.Count > 1 && t.Responses.Total() == 0
	switch answers := t.Responses.Total() - t.Responses.Failed; {
	case answers == 1 && t.Responses.Failed > 0:
		// A response is reported with the next request, so this is probably the last one before the failures.
		s.Answered = t.First
	case answers > 0 || accepted || onlyWatched:
		s.Answered = t.Last
	}

	m.add(u, s, t.To)
	m.add(Use{Kind: Port, By: u.By, Of: u.Of, Port: u.Port}, s, t.To)
	m.add(u.Pair(), s, t.To)
}

func (m *Memory) noteSecret(e *audit.Event, at time.Time) {
	if len(e.Subjects) != 2 || e.Subjects[0] == identity.Folded {
		return
	}

	u := Use{Kind: Secret, By: e.Subjects[1], Of: e.Subjects[0]}
	s := Success{Allowed: at, Grant: e.Details.Get("policy")}
	if e.Action == audit.RereadSecret { // it is reported later, and names no policy
		earlier, _ := m.Last(u)
		s.Grant = earlier.Grant
		if last, err := time.Parse(time.RFC3339, e.Details.Get("last")); err == nil {
			s.Allowed = last
		}
	}
	m.add(u, s, u.By)
}
