package identity

import (
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// TrafficKind says what a Traffic counts.
type TrafficKind string

// The kinds of traffic.
const (
	TrafficConnection TrafficKind = "connection" // new connections
	TrafficRequest    TrafficKind = "request"    // HTTP requests
	TrafficOpen       TrafficKind = "open"       // connections that are still open, reported once an hour
	TrafficCut        TrafficKind = "cut"        // open connections that the proxy closed because of a change
	// TrafficOutside counts connections from To to a Peer outside the mesh. Their source reports them.
	TrafficOutside TrafficKind = "outside"
	// TrafficFailed counts calls that failed although nothing denied them. To is the proxy that saw the failure, From
	// is the other end, and Reason begins with one of the Failed constants. Members keep it only in memory, for
	// countersign check.
	TrafficFailed TrafficKind = "failed"
	// TrafficReread counts how often an agent gave To a secret that it held already. No proxy may report it.
	TrafficReread TrafficKind = "reread"
)

// The reasons of TrafficFailed. The destination's proxy reports FailedProgram, and the caller's proxy the others.
const (
	// FailedProgram is also the reason of an allowed connection that the program did not accept.
	FailedProgram     = "the program does not answer"
	FailedUnreachable = "the destination cannot be reached"
	FailedHandshake   = "the TLS handshake with the destination failed"
	FailedRejected    = "the destination rejected the caller's SVID"
	// FailedOtherID is followed by the SPIFFE ID that the destination has shown instead of the expected one.
	FailedOtherID = "the destination has the SPIFFE ID "
)

// Folded replaces a source, peer, method, path or rule in a Flow when there were too many to keep apart.
const Folded = "*"

// Flow is one class of traffic that a proxy has decided on. It is comparable.
type Flow struct {
	Kind TrafficKind `json:"kind"`
	From string      `json:"from,omitempty"` // a verified SPIFFE ID, or Folded; empty: the client proved no name
	To   string      `json:"to"`
	Port uint16      `json:"port"`
	// Peer is the other end of a plaintext connection in the mesh, and From is then empty. It proves nothing: it is the
	// directory's name for an address, that address, or Folded.
	Peer string `json:"peer,omitempty"`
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
	// ShadowDenied also marks a permissive pod's connection to the outside that strict mode would refuse.
	ShadowRule   string `json:"shadow_rule,omitempty"`
	ShadowDenied bool   `json:"shadow_denied,omitempty"`
	// Once is set for a TrafficReread by programs that do not watch the secret.
	Once bool `json:"once,omitempty"`
	// Secret, which may be Folded, and Version are set only for TrafficReread. A database login has no version.
	Secret  string `json:"secret,omitempty"`
	Version uint64 `json:"version,omitempty"`
}

// Traffic counts the occurrences of a Flow.
type Traffic struct {
	Flow
	Count   uint64    `json:"count"`
	First   time.Time `json:"first"`
	Last    time.Time `json:"last"`
	Address string    `json:"address,omitempty"` // of a denial: the first client's ip:port
	// Responses is set for allowed requests that a proxy parsed. A response is reported with the next count of its
	// flow, so their total may differ from Count.
	Responses Responses `json:"responses,omitzero"`
}

// Limits of a Traffic.
const (
	// MaxTrafficCount is where counts saturate. Every JSON parser reads it exactly.
	MaxTrafficCount = 1<<53 - 1
	// MaxTrafficAge is how long counts can wait for a member after the end of their destination's SVID.
	MaxTrafficAge = 7 * 24 * time.Hour
	// maxTrafficText bounds a path or a reason, in bytes. With its escapes it still fits one detail of a record.
	maxTrafficText = 254
)

var (
	trafficRule = regexp.MustCompile(`^([A-Za-z0-9_-]*|\*)$`)
	// peerName is SERVICE.NAMESPACE or NAMESPACE/WORKLOAD. It can pass neither for a SPIFFE ID nor for a flag.
	peerName = regexp.MustCompile(`^([a-z0-9][a-z0-9-]*/)?[A-Za-z0-9][A-Za-z0-9._-]*$`)
)

// NormalizeTraffic checks reported traffic, and moves its times into the MaxTrafficAge up to latest. It folds an
// unusable peer, method, path or overlong source instead of refusing it: a client chooses those, and must not be able
// to spoil the report that it appears in. The error wraps ErrInvalid.
func NormalizeTraffic(t Traffic, latest time.Time) (Traffic, error) {
	if len(t.From) > maxPatternBytes {
		t.From = Folded
	}
	if t.Peer != "" || t.Kind == TrafficOutside {
		t.Peer = normalPeer(t.Peer)
	}
	if fault := t.fault(); fault != "" {
		return Traffic{}, fmt.Errorf("%w: traffic to %.200q: %s", ErrInvalid, t.To, fault)
	}
	if t.Method != "" && !httpMethod.MatchString(t.Method) {
		t.Method = Folded
	}
	if t.Path != "" && (t.Path[0] != '/' || strings.Contains(t.Path, "?") || !shortText(t.Path)) {
		t.Path = Folded
	}
	return t.clamped(latest), nil
}

// NormalizeReread is NormalizeTraffic for the kind TrafficReread.
func NormalizeReread(t Traffic, latest time.Time) (Traffic, error) {
	only := Flow{Kind: TrafficReread, To: t.To, Secret: t.Secret, Version: t.Version, Once: t.Once}
	if t.Flow != only || t.Address != "" || t.Count == 0 || t.Secret == "" || len(t.Secret) > maxPatternBytes {
		return Traffic{}, fmt.Errorf("%w: the agent sent a malformed report of the secrets that %.200q has read. "+
			"This is probably a bug in the agent",
			ErrInvalid, t.To)
	}
	return t.clamped(latest), nil
}

func (t *Traffic) clamped(latest time.Time) Traffic {
	out, earliest := *t, latest.Add(-MaxTrafficAge)
	out.Count, out.Responses = min(t.Count, MaxTrafficCount), Responses{}
	if t.Kind == TrafficRequest && !t.Denied {
		out.Responses.Add(&t.Responses)
	}
	out.Last = clampTime(t.Last, earliest, latest)
	out.First = clampTime(t.First, earliest, out.Last)
	return out
}

// normalPeer drops the port and the zone of an address, so that one machine is one peer.
func normalPeer(peer string) string {
	addr, err := netip.ParseAddr(peer)
	if withPort, portErr := netip.ParseAddrPort(peer); portErr == nil {
		addr, err = withPort.Addr(), nil
	}
	if err == nil {
		return addr.WithZone("").Unmap().String()
	}
	if slash := strings.IndexByte(peer, '/'); slash <= 63 && len(peer[slash+1:]) <= 253 && peerName.MatchString(peer) {
		return peer
	}
	return Folded
}

// PeerIsAddress reports whether Peer is an address. A stranger can have any number of those, but not of names.
func (f *Flow) PeerIsAddress() bool {
	_, err := netip.ParseAddr(f.Peer)
	return err == nil
}

func (t *Traffic) fault() string {
	kinds := []TrafficKind{TrafficConnection, TrafficRequest, TrafficOpen, TrafficCut, TrafficOutside, TrafficFailed}
	isID := func(s string) bool {
		_, err := spiffeid.FromString(s)
		return err == nil && len(s) <= maxPatternBytes
	}
	_, addressErr := netip.ParseAddrPort(t.Address)
	switch {
	case !slices.Contains(kinds, t.Kind):
		return fmt.Sprintf("kind %.20q must be connection, request, open, cut, outside or failed", t.Kind)
	case t.Secret != "" || t.Version != 0 || t.Once:
		return "a traffic record must not name a secret"
	case !isID(t.To):
		return "the destination is not a SPIFFE ID"
	case t.From != "" && t.From != Folded && !isID(t.From):
		return "the source is not a SPIFFE ID"
	case t.From != "" && t.Peer != "":
		return "the record has both a source SPIFFE ID and a plaintext peer"
	case t.Port == 0 && t.From != Folded && t.Peer != Folded:
		return "the port must be from 1 to 65535"
	case t.Count == 0:
		return "the count is zero"
	case max(len(t.Rule), len(t.ShadowRule)) > 64 ||
		!trafficRule.MatchString(t.Rule) || !trafficRule.MatchString(t.ShadowRule):
		return "the record has an invalid intention ID"
	case !shortText(t.Reason):
		return fmt.Sprintf("the reason must be at most %d printable bytes", maxTrafficText)
	case t.Address != "" && (addressErr != nil || !shortText(t.Address)):
		return "the client's address is not ip:port"
	}
	return ""
}

func shortText(s string) bool { return len(s) <= maxTrafficText && Printable(s) == s }

func clampTime(t, earliest, latest time.Time) time.Time {
	if t.After(latest) {
		t = latest
	} else if t.Before(earliest) {
		t = earliest
	}
	return t.UTC()
}

// Add merges the count and times of o into t. Both must be normalized.
func (t *Traffic) Add(o *Traffic) {
	t.Count = min(t.Count+o.Count, MaxTrafficCount)
	t.Responses.Add(&o.Responses)
	if o.First.Before(t.First) {
		t.First, t.Address = o.First, o.Address
	}
	if o.Last.After(t.Last) {
		t.Last = o.Last
	}
}

// Size estimates the bytes that a count of the flow takes in memory.
func (f *Flow) Size() int {
	const fixed = 528
	return fixed + len(f.From) + len(f.To) + len(f.Method) + len(f.Path) + len(f.Rule) + len(f.Reason) +
		len(f.ShadowRule) + len(f.Peer) + len(f.Secret)
}
