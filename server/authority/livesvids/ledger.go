// Package livesvids records what is still valid under each authority. The services that sign write these records, and
// rotations read them.
package livesvids

import (
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/state"
)

// Config is what a Ledger needs.
type Config struct {
	State state.Reader
	// Until is the last value that Keep received, possibly in an earlier process; nil: unknown.
	Until map[string]time.Time
	// Keep must make the expiry times, by authority ID, durable before it returns; nil: they stay in memory.
	Keep            func(map[string]time.Time) error `part:"optional"`
	X509TTL, JWTTTL time.Duration                    // the default lifetimes
	Now             func() time.Time
}

// NewLedger returns a ledger that continues from cfg.Until. Call Save before signing anything.
func NewLedger(cfg Config) *Ledger {
	l := &Ledger{cfg: cfg, until: maps.Clone(cfg.Until), sent: map[string]time.Time{}}
	if l.until == nil {
		l.until = map[string]time.Time{unknown: cfg.Now().Add(identity.MaxX509TTL).UTC()}
	}
	forgetHoldings(l.until)
	return l
}

// Ledger records the latest expiry of the SVIDs that this member signed and that no agent or downstream cluster
// reports: all JWT-SVIDs, and the X.509-SVIDs of agentless callers. It is written to disk before signing. It rounds the
// expiry up, so that most signatures need no write.
type Ledger struct {
	cfg Config

	mu    sync.Mutex
	until map[string]time.Time // by authority ID or unknown; equals the copy on disk
	// the last signature for an agent, which reports it later; not saved, because it is lost with the connection
	sent    map[string]time.Time
	longest map[identity.AuthorityKind]time.Duration
	scanned bool // longest covers all entries, and Apply keeps it current

	// the ACME certificates of this process: see holdings.go
	holdings map[holdingKey]Holding
	heldBy   map[string]int // how many of them each account has
	swept    time.Time
}

const (
	// MaxAhead is the most by which an expiry is rounded up.
	MaxAhead = 5 * time.Minute
	// AnswerTime exceeds how long an agent waits for a response. An SVID that it has not reported by then never
	// arrived.
	AnswerTime = 10 * time.Second
	// unknown is the key for SVIDs signed before the ledger began: under any authority, with the longest lifetime.
	unknown = ""
)

// Save writes the initial ledger, so that the next start knows neither less nor more than this one.
func (l *Ledger) Save() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.cfg.Keep == nil {
		return nil
	}
	return l.cfg.Keep(l.until)
}

// MarkUnknown records that some member's ledger is lost. SVIDs signed before now may have the longest lifetime.
func (l *Ledger) MarkUnknown(now time.Time) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	next := maps.Clone(l.until)
	next[unknown] = now.Add(identity.MaxX509TTL).UTC()
	if l.cfg.Keep != nil {
		if err := l.cfg.Keep(next); err != nil {
			return err
		}
	}
	l.until = next
	return nil
}

// KnownSince returns the time before which signatures are unknown; zero: all are known. The mark does not expire,
// because this member's clock may be wrong.
func (l *Ledger) KnownSince() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	if t, ok := l.until[unknown]; ok {
		return t.Add(-identity.MaxX509TTL)
	}
	return time.Time{}
}

// RecordIssued must be called before signing an SVID that no agent reports. After an error, the caller must not sign.
func (l *Ledger) RecordIssued(authority string, notAfter, now time.Time) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !notAfter.After(l.until[authority]) {
		return nil
	}
	next := maps.Clone(l.until)
	if len(next) >= MaxUses { // evict by count, because the clock may be ahead
		first := slices.MinFunc(slices.Collect(maps.Keys(next)), func(a, b string) int {
			return next[a].Compare(next[b])
		})
		delete(next, first)
	}
	next[authority] = notAfter.Add(min(MaxAhead, notAfter.Sub(now))).UTC()
	if l.cfg.Keep != nil {
		if err := l.cfg.Keep(next); err != nil {
			return fmt.Errorf("%w: this member cannot sign SVIDs, because it cannot save their expiry times (%v). "+
				"Check its disk",
				identity.ErrUnavailable, err)
		}
	}
	l.until = next
	return nil
}

// RecordSent must be called before signing an SVID for an agent.
func (l *Ledger) RecordSent(authority string, now time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now.After(l.sent[authority]) {
		maps.DeleteFunc(l.sent, func(_ string, t time.Time) bool { return now.Sub(t) > AnswerTime })
		l.sent[authority] = now
	}
}

// LiveUntil returns when the authority's last recorded SVID expires; zero: there is none. An SVID for an agent counts
// only until the agent must have reported it.
func (l *Ledger) LiveUntil(authority string) time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	if t, ok := l.sent[authority]; ok && t.Add(AnswerTime).After(l.until[authority]) {
		return t.Add(AnswerTime)
	}
	return l.until[authority]
}

// LongestTTL returns the longest SVID lifetime of the default and of all entries that this member has seen since it
// started, including deleted ones.
func (l *Ledger) LongestTTL(kind identity.AuthorityKind) time.Duration {
	l.mu.Lock()
	scanned := l.scanned
	l.mu.Unlock()
	if !scanned {
		l.scanTTLs()
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return max(l.longest[kind], map[identity.AuthorityKind]time.Duration{
		identity.AuthorityX509: l.cfg.X509TTL, identity.AuthorityJWT: l.cfg.JWTTTL,
	}[kind])
}

func (l *Ledger) scanTTLs() {
	l.noteTTLs(l.cfg.State.LongestEntryTTLs())
	l.mu.Lock()
	defer l.mu.Unlock()
	l.scanned = true
}

// noteTTLs records the SVID lifetimes of an entry.
func (l *Ledger) noteTTLs(x509, jwt time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.longest == nil {
		l.longest = map[identity.AuthorityKind]time.Duration{}
	}
	l.longest[identity.AuthorityX509] = max(l.longest[identity.AuthorityX509], x509)
	l.longest[identity.AuthorityJWT] = max(l.longest[identity.AuthorityJWT], jwt)
}

// Apply notes the lifetimes of new and changed entries.
func (l *Ledger) Apply(changes []identity.Change) {
	reset := false
	for _, c := range changes {
		reset = reset || c.Reset
		if c.NewEntry != nil {
			l.noteTTLs(c.NewEntry.X509TTL, c.NewEntry.JWTTTL)
		}
	}
	if reset {
		l.scanTTLs()
	}
}
