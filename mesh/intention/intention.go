// Package intention decides whether one service may call another. Any deny that matches wins, else any allow, else
// the call is denied. The order of rules and their specificity play no part.
//
// The package is pure: it does no I/O, reads no clock and does not know where rules come from. Every enforcement
// point and every explanation uses it, so they cannot disagree.
package intention

import (
	"strings"

	"countersign.io/countersign/identity"
)

// Query is a connection, or one request on it.
type Query struct {
	From, To string   // verified SPIFFE IDs
	Port     uint16   // the program's own; zero matches only the rules without ports
	Request  *Request // nil: the connection itself
}

// Request is an HTTP request as the program would receive it. The zero value stands for bytes that are not HTTP.
type Request struct {
	method, host string
	header       map[string][]string
	rawPath      string
	path         string // decoded; empty if it is ambiguous
	lead         string // of an ambiguous path: see leadOf
	folded       string // of path or lead: see FoldPath

	// Set by Normalize.
	refusal   string
	hostless  bool      // the program will use a name of its own, which may be a denied one
	overrides []Request // what else a program could take the request for; the rules must allow these too
}

// NewRequest returns one literal reading of a request. Use Normalize for a request that a client has sent.
// It takes the path as it was sent, with its escapes, and ignores a query. Header names may have any case.
func NewRequest(method, rawPath, host string, header map[string][]string) Request {
	rawPath, _, _ = strings.Cut(rawPath, "?")
	path, plain := identity.DecodeRequestPath(rawPath)
	if !plain {
		lead := leadOf(rawPath)
		return Request{method: method, host: host, header: header, rawPath: rawPath, lead: lead, folded: FoldPath(lead)}
	}
	// A deny of /admin must match /admin%3Fx. No rule's path has these characters, so the cut loses no match.
	short := path
	if end := strings.IndexAny(path, ";?#"); end >= 0 {
		short = path[:end]
	}
	return Request{method: method, host: host, header: header, rawPath: rawPath, path: path, folded: FoldPath(short)}
}

// Method returns the method of the request line.
func (r *Request) Method() string { return r.method }

// RawPath returns the path with its escapes, and without scheme, host and query.
func (r *Request) RawPath() string { return r.rawPath }

// Refusal returns why the request must be refused wherever HTTP is parsed, whatever the rules say, or "".
func (r *Request) Refusal() string { return r.refusal }

// Verdict is the result of a decision. The zero value denies.
type Verdict uint8

// The verdicts.
const (
	Denied Verdict = iota
	Allowed
	// PerRequest is given only to connections. The connection must carry HTTP, and each request needs a decision.
	PerRequest
)

// String returns "denied", "allowed" or "per-request".
func (v Verdict) String() string { return [...]string{"denied", "allowed", "per-request"}[v] }

// The reasons of decisions.
const (
	ReasonAllowed   = "a rule allows it"
	ReasonDenied    = "a rule denies it"
	ReasonNoRule    = "no rule allows it"
	ReasonHTTPRules = "HTTP rules decide each request"
	ReasonNotHTTP   = "an HTTP rule applies, and this is not HTTP"
	ReasonAmbiguous = "a path rule applies, and the path is ambiguous"
	ReasonMalformed = "the request is malformed, too large or too slow"
	ReasonTunnel    = "the method would open a tunnel"
)

// Decision is a verdict with its cause.
type Decision struct {
	Verdict Verdict
	// Rule is the deciding rule: the oldest of those that qualify. It is nil if traffic is denied because no rule
	// allows it. For PerRequest it is an allow rule.
	Rule   *identity.Intention
	Reason string
}

// RuleID returns the deciding rule's ID, or "".
func (d Decision) RuleID() string {
	if d.Rule == nil {
		return ""
	}
	return d.Rule.ID
}
