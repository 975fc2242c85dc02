package proxy

import (
	"cmp"
	"net"
	"net/http"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

// Reasons for Check.Refused that the proxy gives too.
const (
	ReasonNoRules      = reasonNoRules
	ReasonNotFederated = reasonNotFederated
	ReasonRevoked      = reasonRevoked
	ReasonRevokedSVID  = reasonRevokedSVID
	ReasonBadSVID      = reasonBadSVID
)

const reasonNotParsed = "an HTTP rule applies, and the port is checked only by connection"

// Check is a connection or a request that another proxy asks about.
type Check struct {
	From, To string // verified SPIFFE IDs; From may be empty only if Refused is set
	Port     uint16
	Client   net.Addr // may be nil
	// Request has Method, RequestURI, Host, ProtoMajor and Header. Nil stands for a connection that nobody parses.
	Request *http.Request
	Refused string // a reason that no rule can overrule
}

// Checker decides and counts for another proxy, as a Proxy does for itself. It is safe for concurrent use.
type Checker struct {
	traffic traffic

	mu              sync.Mutex
	allowed, denied patterns
	hour            int64 // of the patterns
}

// NewChecker returns a Checker that signals on wake, without blocking, when TakeTraffic has something new.
func NewChecker(wake chan struct{}) *Checker { return &Checker{traffic: traffic{wake: wake}} }

// TakeTraffic is like Proxy.TakeTraffic.
func (k *Checker) TakeTraffic() []identity.Traffic { return k.traffic.take() }

// Decide returns Allowed or Denied. It deletes the headers that the rules do not see from the request. They must not
// reach the program. The rules may be nil only if c.Refused is set.
func (k *Checker) Decide(rules *intention.Set, c *Check, now time.Time) intention.Decision {
	f := identity.Flow{Kind: identity.TrafficConnection, From: c.From, To: c.To, Port: c.Port}
	var r *intention.Request
	refused := c.Refused
	if c.Request != nil {
		r, f.Kind = new(intention.Normalize(c.Request, "")), identity.TrafficRequest
		refused = cmp.Or(refused, r.Refusal())
	}
	ask := func(by func(intention.Query, time.Time) intention.Decision) intention.Decision {
		q := intention.Query{From: c.From, To: c.To, Port: c.Port, Request: r}
		d := by(q, now)
		if d.Verdict == intention.PerRequest {
			q.Request = &intention.Request{}
			if d = by(q, now); d.Verdict != intention.Allowed {
				d.Reason = reasonNotParsed
			}
		}
		return d
	}
	d := refusal(refused)
	if refused == "" {
		d = ask(rules.Decide)
		if rules.HasShadow() {
			if shadow := ask(rules.Shadow); shadow.Rule != nil && shadow.Rule.Shadow {
				f.ShadowRule, f.ShadowDenied = shadow.Rule.ID, shadow.Verdict == intention.Denied
			}
		}
	}
	if f.Rule = d.RuleID(); d.Verdict != intention.Allowed {
		f.Denied, f.Reason = true, d.Reason
	}
	if r != nil {
		f.Method, f.Path = k.patternOf(r, f.Denied, now)
	}
	k.traffic.add(f, c.Client, now)
	return d
}

func (k *Checker) patternOf(r *intention.Request, denied bool, now time.Time) (method, path string) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if hour := now.Unix() / 3600; hour != k.hour {
		k.allowed, k.denied, k.hour = nil, nil, hour
	}
	if denied {
		return k.denied.of(r.Method(), r.RawPath())
	}
	return k.allowed.of(r.Method(), r.RawPath())
}
