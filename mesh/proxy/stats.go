package proxy

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
)

const (
	maxRows         = 256
	maxNamelessRows = 64 // of captured listeners, in each direction
	logEvery        = 10 * time.Second
)

// LatencyBounds are the upper bounds of the buckets of ServiceStats.Latency.
var LatencyBounds = [...]time.Duration{
	500 * time.Microsecond, time.Millisecond, 2500 * time.Microsecond, 5 * time.Millisecond, 10 * time.Millisecond,
	25 * time.Millisecond, 50 * time.Millisecond, 100 * time.Millisecond, 250 * time.Millisecond,
	500 * time.Millisecond, time.Second, 2500 * time.Millisecond, 5 * time.Second, 10 * time.Second,
}

// Service names one row of Stats.
type Service struct {
	Outbound bool
	// Peer is the caller's SPIFFE ID, or the destination's if Outbound. It is empty for callers that proved no name,
	// and identity.Folded for those beyond the first 256 rows. A captured destination that is outside the mesh or has
	// several IDs goes by the directory's name for it, which may be empty.
	Peer string
	Port uint16 // of the target; 0 where captured listeners have seen too many
}

// ServiceStats holds the counts since the start. All but Open only grow.
type ServiceStats struct {
	Service
	Open              int64
	Connections       uint64 // that were admitted
	DeniedConnections uint64
	DeniedRequests    uint64
	Cut               uint64 // open connections that a change closed
	Limited           uint64 // connections that a limit refused or closed
	HandshakeFailures uint64 // Plaintext is not included
	Plaintext         uint64 // clients that were refused because they did not speak TLS
	PlainConnections  uint64 // those of Connections that the mesh passed on without TLS
	TargetFailures    uint64 // the target could not be reached or gave no answer
	LookupFailures    uint64 // connections that were refused because the directory gave no answer
	ShadowAllowed     uint64 // connections and requests that a shadow rule would allow
	ShadowDenied      uint64
	BytesReceived     uint64    // from the peer, without the overhead of TLS
	BytesSent         uint64    // to the peer
	Requests          [5]uint64 // by the class of the status, 1xx to 5xx, where HTTP is parsed
	// Latency counts forwarded requests by the time until the head of the answer. The buckets are not cumulative. The
	// last one has no upper bound.
	Latency    [len(LatencyBounds) + 1]uint64
	LatencySum time.Duration
}

// Stats returns the counts of each service, sorted by peer and port.
func (p *Proxy) Stats() []ServiceStats {
	var out []ServiceStats
	p.rows.each(func(r *row) {
		s := r.stats
		s.BytesReceived, s.BytesSent = r.received.Load(), r.sent.Load()
		out = append(out, s)
	})
	slices.SortFunc(out, func(a, b ServiceStats) int {
		return cmp.Or(cmp.Compare(a.Peer, b.Peer), cmp.Compare(a.Port, b.Port))
	})
	return out
}

// row is what the proxy keeps about one Service.
type row struct {
	received, sent atomic.Uint64
	log            throttle

	mu    sync.Mutex
	stats ServiceStats
	// Denied requests have patterns of their own, so that a scan does not use up those of the allowed ones.
	allowed, denied patterns
}

func (r *row) add(count func(*ServiceStats)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	count(&r.stats)
}

type rows struct {
	mu  sync.Mutex
	all map[Service]*row
	// Each class of captured connections has its own room, so that a scan of ports folds no row of a name.
	captured [classes]endpoints
}

const classes = 4

func class(outbound, named bool) (n int) {
	if outbound {
		n += 2
	}
	if named {
		n++
	}
	return n
}

// ofCaptured is of for a connection whose port and destination no listener bounds.
func (rs *rows) ofCaptured(s Service) *row {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	if room := &rs.captured[class(s.Outbound, s.Peer != "")]; s.Peer == "" {
		_, s.Port = room.fold("", s.Port, maxNamelessRows)
	} else {
		s.Peer, s.Port = room.fold(s.Peer, s.Port, maxRows)
	}
	return rs.get(s)
}

func (rs *rows) of(s Service) *row {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	// Callers cannot add outbound rows or rows without a name: the listeners bound those.
	if rs.all[s] == nil && len(rs.all) >= maxRows && s.Peer != "" && !s.Outbound {
		s.Peer = identity.Folded
	}
	return rs.get(s)
}

// get needs rs.mu.
func (rs *rows) get(s Service) *row {
	if rs.all == nil {
		rs.all = map[Service]*row{}
	}
	if rs.all[s] == nil {
		rs.all[s] = &row{stats: ServiceStats{Service: s}}
	}
	return rs.all[s]
}

// each visits every row under its lock.
func (rs *rows) each(visit func(*row)) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	for _, r := range rs.all {
		r.mu.Lock()
		visit(r)
		r.mu.Unlock()
	}
}

// throttle logs each constant message at most once in logEvery, and says how many it has left out since.
type throttle struct {
	mu   sync.Mutex
	last map[string]lastLine
}

type lastLine struct {
	at      time.Time
	skipped int
}

func (t *throttle) warn(log *slog.Logger, message string, attrs ...any) {
	t.mu.Lock()
	if t.last == nil {
		t.last = map[string]lastLine{}
	}
	last := t.last[message]
	if time.Since(last.at) < logEvery {
		t.last[message] = lastLine{last.at, last.skipped + 1}
		t.mu.Unlock()
		return
	}
	t.last[message] = lastLine{at: time.Now()}
	t.mu.Unlock()
	if last.skipped > 0 {
		attrs = append(attrs, "not_logged", last.skipped)
	}
	log.Warn(message, attrs...)
}

// printable shortens an error that may quote a peer's certificate.
func printable(err error) string { return identity.Printable(fmt.Sprintf("%.400s", err)) }
