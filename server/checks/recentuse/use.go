package recentuse

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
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
	Tokens     Kind = "tokens"     // a token of any pod of the Kubernetes cluster By is accepted
	// FormerID is no use. Its Success has the SPIFFE ID that a workload was given before it got the ID By.
	FormerID Kind = "former id"
	// Report has only failures: a program with the SPIFFE ID By, on the agent Of, reports what Detail says.
	Report Kind = "report"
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

// FormerIDOf returns the use whose success has the SPIFFE ID that a workload had before this one.
func FormerIDOf(id string) Use { return Use{Kind: FormerID, By: id} }

// IdentitiesOf returns the uses that a workload's request for an SVID counts as, the most specific one first. They
// leave out what a rollout, an upgrade or a restart changes, so none names a pod or a process. agent may be empty.
func IdentitiesOf(workload []identity.Selector, agent, action string) (all []Use) {
	add := func(of string, prefixes ...string) {
		var lasting []string
		for _, s := range workload {
			isLogin := s.Name() == "systemd:unit" && !strings.HasSuffix(string(s), ".service") // each has a new scope
			isWanted := slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(string(s), p) })
			if isWanted && !isLogin {
				lasting = append(lasting, string(s))
			}
		}

		// A user alone is too little to stand in for a workload of which more is known.
		u := Use{Kind: Identity, By: strings.Join(lasting, ", "), Of: of, Detail: action}
		isEnough := len(lasting) > 1 || (len(lasting) == 1 && len(all) == 0)
		if isEnough && !slices.Contains(all, u) {
			all = append(all, u)
		}
	}

	const user, unit = "unix:uid:", "systemd:unit:"
	program := "unix:path:"
	if origin.Value(workload, identity.SelectorDockerImage) != "" { // many images have a program at the same path
		program = identity.SelectorDockerImage + ":"
	}

	switch provider, _ := identity.ProviderOf(workload); {
	case origin.Value(workload, "k8s:cluster") != "":
		add("", "k8s:cluster:", "k8s:ns:", "k8s:sa:")
	case provider != "":
		add(agent, identity.SelectorProvider+":", identity.SelectorClaim+":sub:") // other claims differ between runs
	default:
		add(agent, user, unit, program)
		add(agent, user, unit)
		add(agent, user, program)
	}
	return all
}

func actions() []audit.Action {
	return []audit.Action{
		audit.Connect, audit.IssueX509, audit.IssueJWT, audit.IssueWIT, audit.ReadSecret, audit.RereadSecret,
	}
}

// Note takes an event that has been recorded.
func (m *Memory) Note(e *audit.Event) {
	if e.Outcome != audit.OK || e.Who.Kind == "admin" { // "secret get" has the same action as a workload's read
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
		m.noteIdentity(e, at)
		m.noteToken(e, at)
	case audit.ReadSecret, audit.RereadSecret:
		m.noteSecret(e, at)
		m.noteToken(e, at)
	}
}

func (m *Memory) noteIdentity(e *audit.Event, at time.Time) {
	if len(e.Subjects) == 0 {
		return
	}

	workload := make([]identity.Selector, len(e.Workload))
	for i, text := range e.Workload {
		workload[i] = identity.Selector(text)
	}
	agent := ""
	if e.Who.Kind == "agent" {
		agent = e.Who.ID
	}

	s := Success{Allowed: at, ID: e.Subjects[0], Grant: e.Entry, GrantRevision: e.EntryRevision}
	by := owner{source: cmp.Or(origin.Value(workload, "k8s:ns"), agent, s.ID), id: s.ID}
	for i, u := range IdentitiesOf(workload, agent, string(e.Action)) {
		// The IDs of a workload that has several are issued together, and none of them replaces another.
		earlier := m.add(u, s, by)
		if i == 0 && earlier.ID != "" && earlier.ID != s.ID && at.Sub(earlier.Allowed) > time.Second {
			m.add(FormerIDOf(s.ID), Success{Allowed: at, ID: earlier.ID}, by)
		}
	}
}

func (m *Memory) noteToken(e *audit.Event, at time.Time) {
	for _, text := range e.Workload {
		if cluster, ok := strings.CutPrefix(text, "k8s:cluster:"); ok {
			m.add(Use{Kind: Tokens, By: cluster}, Success{Allowed: at}, owner{cluster, cluster})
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

	by := owner{source: t.To, id: u.By}
	m.add(u, s, by)
	m.add(Use{Kind: Port, By: u.By, Of: u.Of, Port: u.Port}, s, by)
	m.add(u.Pair(), s, by)
}

func (m *Memory) noteSecret(e *audit.Event, at time.Time) {
	if len(e.Subjects) != 2 || e.Subjects[0] == identity.Folded {
		return
	}

	u := Use{Kind: Secret, By: e.Subjects[1], Of: e.Subjects[0]}
	s := Success{Allowed: at}
	if e.Action == audit.RereadSecret { // it is reported later
		if last, err := time.Parse(time.RFC3339, e.Details.Get("last")); err == nil {
			s.Allowed = last
		}
	}
	m.add(u, s, owner{u.By, u.By})
}
