package failures

import (
	"net/netip"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/mesh/reasontext"
)

// Note takes an event on its way to the audit log, before the log limits its rate. code is the name of its gRPC code.
// An outage is no refusal, and a caller that meets a rate limit is served when it comes back, so neither counts.
func (t *Tracker) Note(code string, e *audit.Event) {
	if e.Outcome != audit.Refused || code == codes.ResourceExhausted.String() {
		return
	}
	if e.Who.Kind == "admin" { // "secret get" has the same action as a workload's read
		return
	}

	switch e.Action {
	case audit.IssueX509, audit.IssueJWT, audit.IssueWIT, audit.VaultLogin:
		t.noteWorkload(code, e)
	case audit.ReadSecret:
		if len(e.Subjects) > 1 { // the secret's name, and then the workload's IDs
			t.noteSecret(code, e)
		} else {
			t.noteWorkload(code, e)
		}
	case audit.Connect:
		t.noteUnverifiedCall(e)
	case audit.FollowPod:
		if len(e.Subjects) == 0 { // otherwise only one message of the stream was refused
			t.noteWorkload(code, e)
		}
	case audit.SyncAgent:
		if r := t.refusalOf(e); r.agent != "" && slices.Equal(e.Subjects, []string{r.agent}) { // likewise
			r.source = r.agent
			t.agents.add(r, t.cfg.Uptime())
		}
	}
}

func (t *Tracker) refusalOf(e *audit.Event) refusal {
	from, _ := netip.ParseAddrPort(e.Who.Address) // the member's own work has no address
	r := refusal{reason: quoteReason(e.Reason), addr: from.Addr().Unmap(), at: t.cfg.Now()}
	if e.Who.Kind == "agent" {
		r.agent = e.Who.ID
	}
	return r
}

// noteUnverifiedCall takes a call that a proxy has denied. Failing has those whose caller proved a SPIFFE ID.
func (t *Tracker) noteUnverifiedCall(e *audit.Event) {
	call, ok := audit.TrafficOf(e)
	from, err := netip.ParseAddrPort(call.Address)
	if !ok || err != nil || call.From != "" || call.Kind != identity.TrafficConnection {
		return
	}

	// The destination is the source of the topic, because its proxy could report any number of addresses.
	r := refusal{addr: from.Addr().Unmap(), reason: quote(reasontext.Reword(call.Reason))}
	r.topic = topic{call.To, byAddress(r.addr).source}
	t.callers.add(r, t.cfg.Uptime())
}

func (t *Tracker) noteSecret(code string, e *audit.Event) {
	r := t.refusalOf(e)
	r.ids = slices.Clone(e.Subjects[1:])
	r.topic = topic{strings.Join(r.ids, " "), e.Subjects[0]}
	r.selectors, _ = identity.ParseSelectors(e.Workload) // a workload that came with an SVID has none
	r.missing = code == codes.NotFound.String()
	r.blocked = !t.cfg.HasSecret(r.ids, r.detail)
	t.secrets.add(r, t.cfg.Uptime())
}

// noteWorkload takes the refusal of a workload that got no identity.
func (t *Tracker) noteWorkload(code string, e *audit.Event) {
	r, reason := t.refusalOf(e), e.Reason
	if e.Action == audit.VaultLogin { // that port answers every failed login as unauthenticated
		reason = strings.TrimPrefix(reason, identity.ErrUnauthenticated.Error()+": ")
	}

	// Only a workload whose evidence was verified has selectors.
	r.selectors, r.noEntry = identity.NoEntrySelectors(reason)
	if len(r.selectors) == 0 {
		r.selectors, _ = identity.ParseSelectors(e.Workload)
	}

	switch {
	case len(r.selectors) > 0:
		r.topic = workloadTopic(r.agent, r.selectors)
		t.workloads.add(r, t.cfg.Uptime())
	case code == codes.FailedPrecondition.String(): // a restarted agent is waiting for the kubelet to deliver a token
	case r.agent != "":
		r.source = r.agent
		t.workloads.add(r, t.cfg.Uptime())
	case r.addr.IsValid():
		r.topic = byAddress(r.addr)
		t.strangers.add(r, t.cfg.Uptime())
	}
}

// workloadTopic leaves out what differs between the replicas of a workload, and between the runs of a job.
func workloadTopic(agent string, sel []identity.Selector) topic {
	if cluster := origin.Value(sel, "k8s:cluster"); cluster != "" {
		return topic{cluster + "/" + origin.Value(sel, "k8s:ns"), origin.Value(sel, "k8s:sa")}
	}
	if provider, _ := identity.ProviderOf(sel); provider != "" {
		return topic{provider, lasting(sel, identity.SelectorClaim+":sub:")}
	}
	return topic{agent, lasting(sel, "unix:uid:", "unix:path:", identity.SelectorDockerImage+":")}
}

// lasting returns the selectors that have one of the prefixes, for a message.
func lasting(sel []identity.Selector, prefixes ...string) string {
	var found []string
	for _, s := range sel {
		text := string(s)
		isService := s.Name() == "systemd:unit" && strings.HasSuffix(text, ".service") // each login has a new scope
		if isService || slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(text, p) }) {
			found = append(found, quote(text))
		}
	}
	return strings.Join(found, ", ")
}
