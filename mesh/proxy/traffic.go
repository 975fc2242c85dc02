package proxy

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/mesh/hostnames"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/reasontext"
)

// While nobody takes the counts, new flows lose their minute, method and path beyond maxExactFlows, and their source
// and rule beyond maxFlows. What then remains of a flow has few possible values, but for the port of a captured
// connection, which it loses beyond maxPortFlows.
const (
	maxExactFlows = 3072
	maxFlows      = 4096
	maxPortFlows  = 5120
	maxPeers      = 256 // of plaintext connections in one hour, for each direction, and for names and addresses apart
	maxHostAddrs  = 64  // in one hour
)

// traffic holds the counts that were not taken yet.
type traffic struct {
	wake retry.Signal

	mu     sync.Mutex
	counts map[flowMinute]*identity.Traffic
	peers  [classes]endpoints
	// hostAddrs are the addresses of listed names that this hour's records have given.
	hostAddrs []netip.AddrPort
	// responses wait for the next count of their flow. A request is counted before it is answered, and agents and
	// members refuse a count of zero.
	responses map[identity.Flow]*identity.Responses
}

type flowMinute struct {
	identity.Flow
	minute int64
}

// TrafficWake returns a channel that receives when TakeTraffic has something new.
func (p *Proxy) TrafficWake() <-chan struct{} { return p.traffic.wake }

// TakeTraffic returns what was decided about inbound and outside connections since the last call, the oldest first.
// Beyond about 4,000 different flows the counts are folded, but none is lost.
func (p *Proxy) TakeTraffic() []identity.Traffic { return p.traffic.take() }

func (t *traffic) take() []identity.Traffic {
	t.mu.Lock()
	counts := t.counts
	t.counts = nil
	for _, count := range counts {
		if r := t.responses[count.Flow]; r != nil {
			count.Responses = *r
			delete(t.responses, count.Flow)
		}
	}
	t.mu.Unlock()
	out := make([]identity.Traffic, 0, len(counts))
	for _, t := range counts {
		out = append(out, *t)
	}
	slices.SortFunc(out, func(a, b identity.Traffic) int { return a.First.Compare(b.First) })
	return out
}

func (t *traffic) add(f identity.Flow, client net.Addr, now time.Time) { t.addMany(f, client, now, 1) }

// addFailure drops a failure rather than have the flows for the audit log folded.
func (t *traffic) addFailure(f identity.Flow, now time.Time) {
	t.mu.Lock()
	hasRoom := len(t.counts) < maxExactFlows/2
	t.mu.Unlock()

	if hasRoom {
		t.add(f, nil, now)
	}
}

func (t *traffic) addMany(f identity.Flow, client net.Addr, now time.Time, n uint64) {
	now = now.Round(0)
	t.mu.Lock()
	defer t.mu.Unlock()
	key := flowMinute{f, now.Unix() / 60}
	count := t.counts[key]
	if count == nil && len(t.counts) >= maxExactFlows {
		if key.minute = 0; key.Method != "" {
			key.Method, key.Path = identity.Folded, identity.Folded
		}
		count = t.counts[key]
	}
	if count == nil && len(t.counts) >= maxFlows {
		if key.Rule, key.ShadowRule, key.ShadowDenied = "", "", false; key.From != "" {
			key.From = identity.Folded
		} else if key.Peer != "" {
			key.Peer = identity.Folded
		}
		count = t.counts[key]
	}
	if count == nil && len(t.counts) >= maxPortFlows {
		if key.Port = 0; key.From == "" {
			key.Peer = identity.Folded
		}
		count = t.counts[key]
	}
	if count == nil {
		count = &identity.Traffic{Flow: key.Flow, First: now}
		if tcp, ok := client.(*net.TCPAddr); ok && f.Denied {
			count.Address = tcp.String()
		}
		if t.counts == nil {
			t.counts = map[flowMinute]*identity.Traffic{}
		}
		t.counts[key] = count
		t.wake.Notify()
	}
	count.Count += n
	count.Last = times.Later(count.Last, now)
}

// addResponse counts the answer to a request of the flow, unless too many flows have answers waiting.
func (t *traffic) addResponse(f *identity.Flow, took time.Duration, failed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := t.responses[*f]
	if r == nil {
		if len(t.responses) >= maxExactFlows {
			return
		}
		if t.responses == nil {
			t.responses = map[identity.Flow]*identity.Responses{}
		}
		r = &identity.Responses{}
		t.responses[*f] = r
	}
	r.Observe(took, failed)
}

// addPlain counts the flow of a connection without mutual TLS, and returns it as it was counted. A flow that waits
// for its caller's name has no peer yet.
func (t *traffic) addPlain(f identity.Flow, c *conn) identity.Flow {
	var client net.Addr
	if c.service.Outbound {
		f.Kind, f.From = identity.TrafficOutside, ""
		if to := c.outside().to; !f.Denied && !f.ShadowDenied && c.matchesExactHost() && t.addHostAddr(to) {
			f.Reason = hostnames.ReasonHasAddress + to.Addr().String()
		}
	} else {
		client = c.client.RemoteAddr()
		if !c.plain.named && c.p.holdForName(f, client) {
			return f
		}
	}
	f = t.withPeer(f, c.plainPeer(), c.plain.named)
	t.add(f, client, c.p.cfg.Now())
	return f
}

// addHostAddr reports whether a record should give the address. One record an hour does, because an object store has
// so many addresses that they would otherwise multiply its records.
func (t *traffic) addHostAddr(to netip.AddrPort) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.hostAddrs) >= maxHostAddrs || slices.Contains(t.hostAddrs, to) {
		return false
	}
	t.hostAddrs = append(t.hostAddrs, to)
	return true
}

// withPeer names the other end of a plaintext flow, unless there have been too many of them.
func (t *traffic) withPeer(f identity.Flow, peer string, named bool) identity.Flow {
	t.mu.Lock()
	defer t.mu.Unlock()
	f.Peer, f.Port = t.peers[class(f.Kind == identity.TrafficOutside, named)].fold(peer, f.Port, maxPeers)
	return f
}

// record counts a decision in the stats and, for an inbound or outside connection, in the traffic. The head may be nil.
// It returns the flow.
func (c *conn) record(kind identity.TrafficKind, r *intention.Request, d, shadow intention.Decision) identity.Flow {
	f := identity.Flow{
		Kind: kind, From: c.service.Peer, To: c.own, Port: c.service.Port, Rule: d.RuleID(),
		Parsed: kind != identity.TrafficRequest && (c.parsed || c.observed),
	}
	seen := &c.row.allowed
	if d.Verdict == intention.Denied {
		f.Denied, f.Reason, seen = true, d.Reason, &c.row.denied
	} else if d.Reason == identity.FailedProgram {
		f.Reason = d.Reason
	}
	if shadow.Rule != nil && shadow.Rule.Shadow {
		f.ShadowRule, f.ShadowDenied = shadow.Rule.ID, shadow.Verdict == intention.Denied
	} else if c.outside() != nil && shadow.Reason != "" { // strict mode would refuse it
		f.ShadowRule, f.ShadowDenied = shadow.RuleID(), true
	}
	if (d.Reason == reasonOutside || shadow.Reason == reasonOutside) && c.matchesNoHost() {
		f.Reason = hostnames.ReasonOtherAddress
	}
	c.row.add(func(s *ServiceStats) {
		s.count(&f)
		if c.plain != nil && kind == identity.TrafficConnection && !f.Denied {
			s.PlainConnections++
		}
		if r != nil {
			f.Method, f.Path = seen.of(r.Method(), r.RawPath())
		}
	})
	if c.plain != nil && f.To != "" {
		f = c.p.traffic.addPlain(f, c)
	} else if !c.service.Outbound && f.To != "" {
		c.p.traffic.add(f, c.client.RemoteAddr(), c.p.cfg.Now())
	}
	return f
}

func (s *ServiceStats) count(f *identity.Flow) {
	switch {
	case f.Kind == identity.TrafficOpen:
		return
	case f.Reason == reasonLimit, f.Reason == reasonResets:
		s.Limited++
	case f.Kind == identity.TrafficCut:
		s.Cut++
	case f.Kind == identity.TrafficRequest:
		if f.Denied {
			s.DeniedRequests++
		}
	case f.Reason == reasonPlaintext, f.Reason == reasonStrict:
		s.Plaintext++
	case f.Reason == reasonNoAnswer:
		s.LookupFailures++
	case f.Denied && !s.Outbound && f.From == "" && f.Reason != reasonNoIdentity:
		s.HandshakeFailures++
	case f.Denied:
		s.DeniedConnections++
	default:
		s.Connections++
	}
	if f.ShadowDenied {
		s.ShadowDenied++
	} else if f.ShadowRule != "" {
		s.ShadowAllowed++
	}
}

func (c *conn) logDenial(what string, d intention.Decision, more ...any) {
	from, to := c.service.Peer, c.own
	if c.plain != nil {
		from = c.plainPeer()
	}
	if d.Reason == reasonOutside {
		more = append(more, "hint", c.outsideHint())
	} else if d.Reason == reasonStrict {
		more = append(more, "hint", strictHint)
	} else if d.Reason == hostnames.ReasonNoAddress {
		more = append(more, "hint", noAddressHint)
	}
	if c.service.Outbound {
		from, to = to, from
	}
	c.row.log.warn(c.p.cfg.Log, what+": "+reasontext.Reword(d.Reason),
		append([]any{"from", from, "to", to, "port", c.service.Port, "rule", d.RuleID()}, more...)...)
}

func (p *Proxy) reportHourly() {
	hour := time.NewTicker(time.Hour)
	defer hour.Stop()
	for {
		select {
		case <-hour.C:
			p.reportOpen()
		case <-p.life.Done():
			return
		}
	}
}

// reportOpen counts the open connections, so that the last day's records show one that is a month old. It also forgets
// the path patterns, the peers and the responses that no count has taken along, which makes room for new ones.
func (p *Proxy) reportOpen() {
	p.rows.each(func(r *row) { r.allowed, r.denied = nil, nil })
	p.traffic.mu.Lock()
	clear(p.traffic.peers[:])
	p.traffic.responses, p.traffic.hostAddrs = nil, nil
	p.traffic.mu.Unlock()
	s, now := p.state.Load(), p.cfg.Now()
	for _, c := range p.openConns() {
		if d := c.decide(s, nil, now); d.Verdict != intention.Denied {
			c.record(identity.TrafficOpen, nil, d, c.shadow(s, nil, now))
		}
	}
}
