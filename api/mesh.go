package api

import (
	"math"
	"slices"
	"strings"
	"time"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
)

// IntentionToWire converts a rule.
func IntentionToWire(r *identity.Intention) *meshv1.Intention {
	w := &meshv1.Intention{
		Id: r.ID, From: string(r.From), To: string(r.To), Action: string(r.Action), Shadow: r.Shadow, Note: r.Note,
		ExpiresAt: TimeToWire(r.ExpiresAt), CreatedAt: TimeToWire(r.CreatedAt), ManagedBy: r.ManagedBy,
		Revision: r.Revision,
	}
	for _, p := range r.Ports {
		w.Ports = append(w.Ports, uint32(p))
	}
	for _, m := range r.HTTP {
		match := &meshv1.HTTPMatch{Method: m.Method, Path: m.Path}
		for _, h := range m.Headers {
			match.Headers = append(match.Headers, &meshv1.Header{Name: h.Name, Value: h.Value})
		}
		w.Http = append(w.Http, match)
	}
	return w
}

// IntentionFromWire is the inverse of IntentionToWire. It validates nothing: see identity.NormalizeIntention.
func IntentionFromWire(w *meshv1.Intention) identity.Intention {
	r := identity.Intention{
		ID: w.GetId(), From: identity.Pattern(w.GetFrom()), To: identity.Pattern(w.GetTo()),
		Action: identity.Action(w.GetAction()), Shadow: w.GetShadow(), Note: w.GetNote(),
		ExpiresAt: TimeFromWire(w.GetExpiresAt()), CreatedAt: TimeFromWire(w.GetCreatedAt()),
		ManagedBy: w.GetManagedBy(), Revision: w.GetRevision(),
	}
	for _, p := range w.GetPorts() {
		r.Ports = append(r.Ports, portFromWire(p))
	}
	for _, m := range w.GetHttp() {
		match := identity.HTTPMatch{Method: m.GetMethod(), Path: m.GetPath()}
		for _, h := range m.GetHeaders() {
			match.Headers = append(match.Headers, identity.HeaderMatch{Name: h.GetName(), Value: h.GetValue()})
		}
		r.HTTP = append(r.HTTP, match)
	}
	return r
}

// portFromWire turns a number that is too large into the invalid port 0, never into another valid port.
func portFromWire(p uint32) uint16 {
	if p > math.MaxUint16 {
		return 0
	}
	return uint16(p)
}

// TrafficToWire converts a count.
func TrafficToWire(t *identity.Traffic) *meshv1.Traffic {
	w := &meshv1.Traffic{
		Kind: string(t.Kind), From: t.From, To: t.To, Port: uint32(t.Port), Method: t.Method, Path: t.Path,
		Parsed: t.Parsed, Denied: t.Denied, Rule: t.Rule, Reason: t.Reason, ShadowRule: t.ShadowRule,
		ShadowDenied: t.ShadowDenied, Count: t.Count, First: TimeToWire(t.First), Last: TimeToWire(t.Last),
		Address: t.Address, Peer: t.Peer, Secret: t.Secret, Version: t.Version, Once: t.Once,
	}
	if r := &t.Responses; r.Total() > 0 {
		w.Failed, w.Latency = r.Failed, slices.Clone(r.Latency[:])
	}
	return w
}

// TrafficFromWire is the inverse of TrafficToWire. It validates nothing.
func TrafficFromWire(w *meshv1.Traffic) identity.Traffic {
	t := identity.Traffic{
		Flow: identity.Flow{
			Kind: identity.TrafficKind(w.GetKind()), From: w.GetFrom(), To: w.GetTo(), Port: portFromWire(w.GetPort()),
			Method: w.GetMethod(), Path: w.GetPath(), Parsed: w.GetParsed(), Denied: w.GetDenied(), Rule: w.GetRule(),
			Reason: w.GetReason(), ShadowRule: w.GetShadowRule(), ShadowDenied: w.GetShadowDenied(),
			Peer: w.GetPeer(), Secret: w.GetSecret(), Version: w.GetVersion(), Once: w.GetOnce(),
		},
		Count: w.GetCount(), First: TimeFromWire(w.GetFirst()), Last: TimeFromWire(w.GetLast()),
		Address: w.GetAddress(),
	}
	if r := &t.Responses; len(w.GetLatency()) == len(r.Latency) {
		r.Failed = w.Failed
		copy(r.Latency[:], w.Latency)
	}
	return t
}

const logStartGap = "its audit log reaches back only to "

// LogStartGap is the gap in the traffic of a member whose log is younger than the question.
func LogStartGap(start time.Time) string { return logStartGap + start.UTC().Format(time.RFC3339) }

// ParseLogStartGap is the inverse of LogStartGap, also behind the member's name.
func ParseLogStartGap(gap string) (start time.Time, ok bool) {
	_, text, _ := strings.Cut(gap, logStartGap)
	start, err := time.Parse(time.RFC3339, text)
	return start, err == nil
}
