package identity

import "time"

// TrafficKind says what a Traffic counts.
type TrafficKind string

// The kinds of traffic.
const (
	TrafficConnection TrafficKind = "connection" // new connections
	TrafficRequest    TrafficKind = "request"    // HTTP requests
	TrafficOpen       TrafficKind = "open"       // connections that are still open, reported once an hour
	TrafficCut        TrafficKind = "cut"        // open connections that the proxy closed because of a change
)

// Folded replaces a source, method or path in a Flow when there were too many different ones to keep apart.
const Folded = "*"

// Flow is one class of traffic that an inbound proxy has decided on. It is comparable.
type Flow struct {
	Kind TrafficKind `json:"kind"`
	From string      `json:"from,omitempty"` // a verified SPIFFE ID, or Folded; empty: the client proved no name
	To   string      `json:"to"`
	Port uint16      `json:"port"`
	// Method and Path are set for requests. Path has no query. A segment of it is "*" where it looked like a
	// number, key or token, and the last one is "**" where further segments were dropped.
	Method string `json:"method,omitempty"`
	Path   string `json:"path,omitempty"`
	// Parsed is set for a connection whose requests are counted too.
	Parsed bool   `json:"parsed,omitempty"`
	Denied bool   `json:"denied,omitempty"`
	Rule   string `json:"rule,omitempty"`   // the ID of the deciding intention
	Reason string `json:"reason,omitempty"` // of a denial: a constant text, never the client's
	// ShadowRule is the shadow intention that would decide if it were enforced, and ShadowDenied its decision.
	ShadowRule   string `json:"shadow_rule,omitempty"`
	ShadowDenied bool   `json:"shadow_denied,omitempty"`
}

// Traffic counts the occurrences of a Flow.
type Traffic struct {
	Flow
	Count   uint64    `json:"count"`
	First   time.Time `json:"first"`
	Last    time.Time `json:"last"`
	Address string    `json:"address,omitempty"` // of a denial: the first client's ip:port
}
