package audit

import (
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// Connect is traffic that a proxy has decided on. Unlike the other actions, it is recorded after it took effect.
const Connect Action = "connect"

// ConnectEvent describes traffic. The subjects are the source, if it is known, and the destination. Of a plaintext
// connection, one of them is the peer. The time of the record stays that of its writing, because queries rely on the
// order of the files.
func ConnectEvent(t identity.Traffic) Event {
	e := Event{Action: Connect, Outcome: OK, Subjects: []string{t.From, t.To}, Count: t.Count, Reason: t.Reason}
	switch {
	case t.Kind == identity.TrafficOutside:
		e.Subjects = []string{t.To, t.Peer}
	case t.Peer != "":
		e.Subjects[0] = t.Peer
	case t.From == "":
		e.Subjects = e.Subjects[1:]
	}
	if t.Denied {
		e.Outcome = Refused
	}
	var parsed string
	if t.Parsed {
		parsed = "true"
	}
	var shadow identity.Action
	if t.ShadowDenied {
		shadow = identity.Deny
	} else if t.ShadowRule != "" {
		shadow = identity.Allow
	}
	failed, latency := responseDetails(&t.Responses)
	e.Details = slices.DeleteFunc(Details{
		{"client", t.Address}, {"failed", failed}, {"first", t.First.UTC().Format(timeFormat)},
		{"kind", string(t.Kind)}, {"last", t.Last.UTC().Format(timeFormat)}, {"latency", latency},
		{"method", t.Method}, {"parsed", parsed}, {"path", t.Path}, {"peer", t.Peer},
		{"port", strconv.Itoa(int(t.Port))}, {"rule", t.Rule}, {"shadow", string(shadow)},
		{"shadow_rule", t.ShadowRule},
	}, func(d Detail) bool { return d.Value == "" })
	return e
}

// TrafficOf is the inverse of ConnectEvent, to the microsecond. It returns false for any other event.
func TrafficOf(e *Event) (identity.Traffic, bool) {
	n, d := len(e.Subjects), e.Details
	if e.Action != Connect || n < 1 || n > 2 || e.Outcome != OK && e.Outcome != Refused {
		return identity.Traffic{}, false
	}
	port, portErr := strconv.ParseUint(d.Get("port"), 10, 16)
	first, firstErr := time.Parse(timeFormat, d.Get("first"))
	last, lastErr := time.Parse(timeFormat, d.Get("last"))
	if errors.Join(portErr, firstErr, lastErr) != nil {
		return identity.Traffic{}, false
	}
	t := identity.Traffic{
		Flow: identity.Flow{
			Kind: identity.TrafficKind(d.Get("kind")), To: e.Subjects[n-1], Port: uint16(port),
			Method: d.Get("method"), Path: d.Get("path"), Parsed: d.Get("parsed") == "true", Peer: d.Get("peer"),
			Denied: e.Outcome == Refused, Rule: d.Get("rule"), Reason: e.Reason,
			ShadowRule: d.Get("shadow_rule"), ShadowDenied: d.Get("shadow") == string(identity.Deny),
		},
		Count: max(1, e.Count), First: first, Last: last, Address: d.Get("client"), Responses: responsesOf(d),
	}
	if t.Kind == identity.TrafficOutside {
		t.To = e.Subjects[0]
	} else if n == 2 && t.Peer == "" {
		t.From = e.Subjects[0]
	}
	return t, true
}

// bucketName names a bucket of identity.Responses by its upper bound in seconds, as Prometheus does.
func bucketName(i int) string {
	if i == len(identity.LatencyBounds) {
		return "+Inf"
	}
	return strconv.FormatFloat(identity.LatencyBounds[i].Seconds(), 'f', -1, 64)
}

// responseDetails lists the buckets that are not empty, as in "0.005:12 0.01:3".
func responseDetails(r *identity.Responses) (failed, latency string) {
	var buckets []string
	for i, n := range r.Latency {
		if n > 0 {
			buckets = append(buckets, bucketName(i)+":"+strconv.FormatUint(n, 10))
		}
	}
	if r.Failed > 0 {
		failed = strconv.FormatUint(r.Failed, 10)
	}
	return failed, strings.Join(buckets, " ")
}

// responsesOf is the inverse of responseDetails. What it cannot read counts as zero.
func responsesOf(d Details) (r identity.Responses) {
	r.Failed, _ = strconv.ParseUint(d.Get("failed"), 10, 53)
	i := 0 // the buckets are in order
	for bucket := range strings.FieldsSeq(d.Get("latency")) {
		name, count, _ := strings.Cut(bucket, ":")
		for i < len(r.Latency) && bucketName(i) != name {
			i++
		}
		if i < len(r.Latency) {
			r.Latency[i], _ = strconv.ParseUint(count, 10, 53)
		}
	}
	return r
}

// RereadEvent describes traffic of the kind identity.TrafficReread. Its subjects are those of ReadSecret.
func RereadEvent(t identity.Traffic) Event {
	e := Event{Action: RereadSecret, Outcome: OK, Subjects: []string{t.Secret, t.To}, Count: t.Count, Details: Details{
		{"first", t.First.UTC().Format(timeFormat)}, {"last", t.Last.UTC().Format(timeFormat)},
	}}
	if t.Version != 0 {
		e.Details = append(e.Details, Detail{"version", strconv.FormatUint(t.Version, 10)})
	}
	if t.Once {
		e.Details = append(e.Details, Detail{OnceKey, "true"})
	}
	return e
}

// OnceKey is the detail of a read or a reread by a workload that does not report which version it has.
const OnceKey = "once"

// ReportKey is the detail that identifies a reported record across members. If an answer was lost, two records may have
// the same value and the same caller. They then count once.
const ReportKey = "report"
