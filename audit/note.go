package audit

import (
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/identity"
)

// Refusals must not fill the disk, although an unauthenticated caller can cause any number of them. The first ones of
// each address and kind are recorded in full, more are counted, and the count is recorded at the end of the interval.
const (
	floodInterval = time.Minute
	// floodUnproven is how many refusals are recorded in full per interval, address (for IPv6, per /64), action and
	// kind of reason. floodProven is the same limit for an agent, a member or an operator.
	floodUnproven = 5
	floodProven   = 50
	// floodTotal is the limit for all unauthenticated callers together.
	floodTotal = 600
	// floodKeys limits the size of the table, and so the number of summaries per interval. Further keys share a count.
	floodKeys = 512
)

// Note records an event without waiting for it: a refusal, or a change that this member observes. It never blocks. kind
// classifies the reason for a refusal or failure, such as by an error code, and must not be controlled by the remote
// caller. Refusals and failures over the limit are only counted. With an empty kind there is no limit, and an event is
// counted only if it cannot be written.
func (l *Log) Note(kind string, e Event) {
	if e.Time.IsZero() {
		e.Time = l.cfg.Now()
	}
	if kind != "" && (e.Outcome == Refused || e.Outcome == Failed) {
		if !e.Who.proven() {
			e.Subjects = shortened(e.Subjects)
		}
		if !l.flood.allowRecord(kind, &e) {
			return
		}
	}
	if !l.note(e) {
		l.flood.count(kind, &e)
	}
}

// shortened bounds the subjects that a stranger chose, so that its refusals stay small.
func shortened(subjects []string) (out []string) {
	for _, s := range subjects[:min(len(subjects), maxSubjects)] {
		if tooLong(s) {
			s = pieces(s[:min(len(s), maxShort)], maxShort-cutRoom)[0] + "…"
		}
		out = append(out, s)
	}
	return out
}

func (l *Log) note(e Event) bool { return l.enqueue(l.newCall([]Event{e})) == nil }

// flood counts refusals.
type flood struct {
	mu       sync.Mutex
	counts   map[floodKey]*floodCount
	total    int       // unauthenticated refusals recorded in full in this interval
	interval time.Time // start of the interval
}

type floodKey struct {
	who    Who // only the fields that several calls share
	action Action
	kind   string
}

type floodCount struct {
	began       time.Time
	full        int
	suppressed  uint64 // only counted
	first, last time.Time
	outcome     Outcome
	subjects    []string // the first different ones of the counted events
	more        bool     // there were others
}

func (f *flood) init() { f.counts = map[floodKey]*floodCount{} }

func keyOf(kind string, e *Event) floodKey {
	who := Who{Kind: e.Who.Kind, ID: e.Who.ID, UID: e.Who.UID, LoginUID: e.Who.LoginUID}
	k := floodKey{who: who, action: e.Action, kind: kind}
	if !e.Who.proven() {
		k.who = Who{Kind: e.Who.Kind, Address: hostOf(e.Who.Address)}
	}
	return k
}

// hostOf returns the part of an address that limits apply to: the host, or the /64 for IPv6.
func hostOf(addr string) string {
	ap, err := netip.ParseAddrPort(addr)
	if err != nil {
		return ""
	}
	ip := identity.Origin(ap.Addr())
	if ip.Is6() {
		return ip.String() + "/64"
	}
	return ip.String()
}

// allowRecord reports whether a refusal is to be recorded in full; if not, it is counted.
func (f *flood) allowRecord(kind string, e *Event) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	c := f.countOf(keyOf(kind, e), e.Time)
	proven := e.Who.proven()
	if e.Time.Sub(f.interval) >= floodInterval || e.Time.Before(f.interval) {
		f.interval, f.total = e.Time, 0
	}
	if proven && c.full < floodProven || !proven && c.full < floodUnproven && f.total < floodTotal {
		c.full++
		if !proven {
			f.total++
		}
		return true
	}
	c.add(e)
	return false
}

// count counts an event that could not be recorded.
func (f *flood) count(kind string, e *Event) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.countOf(keyOf(kind, e), e.Time).add(e)
}

// countOf returns the count for a key. The caller holds f.mu.
func (f *flood) countOf(k floodKey, now time.Time) *floodCount {
	c, ok := f.counts[k]
	if !ok && len(f.counts) >= floodKeys {
		// bounded: callers choose neither kinds nor actions
		k = floodKey{who: Who{Kind: k.who.Kind}, action: k.action, kind: "many"}
		c, ok = f.counts[k]
	}
	if !ok {
		c = &floodCount{began: now}
		f.counts[k] = c
	}
	return c
}

func (c *floodCount) add(e *Event) {
	if c.suppressed == 0 {
		c.first = e.Time
	}
	c.suppressed++
	c.last, c.outcome = e.Time, e.Outcome
	for _, s := range e.Subjects {
		switch s = s[:min(len(s), maxText)]; {
		case slices.Contains(c.subjects, s):
		case len(c.subjects) < maxSubjects:
			c.subjects = append(c.subjects, strings.Clone(s))
		default:
			c.more = true
		}
	}
}

// summarise records the counts whose interval has ended, or all counts.
func (l *Log) summarise(all bool) {
	if l.stuck() {
		return // keep counting
	}
	c := &call{}
	for _, e := range l.flood.due(l.cfg.Now(), all) {
		c.add(l, &e, nil)
	}
	if len(c.meta) > 0 {
		l.commit([]*call{c})
	}
}

// due returns the summaries of the intervals that have ended, or of all intervals.
func (f *flood) due(now time.Time, all bool) []Event {
	f.mu.Lock()
	defer f.mu.Unlock()
	var out []Event
	for k, c := range f.counts {
		if age := now.Sub(c.began); !all && age >= 0 && age < floodInterval {
			continue
		}
		delete(f.counts, k)
		if c.suppressed == 0 {
			continue
		}
		e := Event{
			Action: k.action, Outcome: c.outcome, Who: k.who, Subjects: c.subjects, Count: c.suppressed, Time: now,
			Reason: fmt.Sprintf("more of the same kind (%s), which were counted only", k.kind),
			Details: Details{
				{"first", c.first.UTC().Format(timeFormat)}, {"last", c.last.UTC().Format(timeFormat)},
				{"recorded_in_full", strconv.Itoa(c.full)},
			},
		}
		if c.more {
			e.Details = slices.Insert(e.Details, 2, Detail{"more_on", "true"})
		}
		out = append(out, e)
	}
	return out
}
