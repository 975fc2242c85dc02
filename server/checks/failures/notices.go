package failures

import (
	"cmp"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
)

// Anybody can cause the refusals in this file, and many are intended, so they only ever cause notices. Each kind of
// caller has a log of its own, so that strangers cannot push out the callers that were verified.

// maxPerSource is how much of a log the workloads of one agent, or the secrets that one workload asks for, may take.
const maxPerSource = 32

// topic tells the streaks of a log apart.
type topic struct {
	source string // who could cause many streaks: an agent, a workload's IDs, a namespace or an address
	detail string // which of the source's streaks it is
}

// refusal is the latest refusal of a streak.
type refusal struct {
	topic
	streak

	reason string     // as quoteReason returns it
	addr   netip.Addr // of the connection
	at     time.Time  // by the clock, to compare it with the agents' records
	agent  string     // the verified ID of the agent that called, if one did

	selectors []identity.Selector // of a verified workload
	noEntry   bool                // no entry matched it, and selectors has all of its selectors

	ids     []string // of a workload that asked for the secret named in detail
	missing bool     // a policy allows the secret, but it was not found
	blocked bool     // HasSecret was false at the time, so the cause is gone once it is true
}

// refusalLog holds the streaks of one kind of caller. The zero value is empty.
type refusalLog struct {
	mu      sync.Mutex
	streaks map[topic]*refusal
}

// add continues the streak of r's topic, or begins one if there is room.
func (l *refusalLog) add(r refusal, now time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()

	earlier := l.streaks[r.topic]
	switch {
	case earlier == nil && !l.hasRoom(r.source, now):
		return
	case earlier != nil && !earlier.lapsed(now):
		r.streak = earlier.streak
	}

	r.add(now, noticeSpacing)
	if l.streaks == nil {
		l.streaks = map[topic]*refusal{}
	}
	l.streaks[r.topic] = &r
}

// hasRoom drops ended streaks if their room is needed. Until then they stay, because a job that runs every few minutes
// looks as if it had ended until its second run.
func (l *refusalLog) hasRoom(source string, now time.Duration) bool {
	makeRoom(l.streaks, now)

	var held int
	var oldest *refusal
	for _, r := range l.streaks {
		if r.source != source {
			continue
		}
		held++
		if r.ended(now) && (oldest == nil || r.last < oldest.last) {
			oldest = r
		}
	}
	if held >= maxPerSource && oldest != nil {
		delete(l.streaks, oldest.topic)
		held--
	}
	return held < maxPerSource && len(l.streaks) < maxCallers
}

// current returns copies of the streaks to report, in order.
func (l *refusalLog) current(now time.Duration) []refusal {
	return slices.DeleteFunc(l.sorted(), func(r refusal) bool { return !r.continues(now) })
}

// sorted returns copies of all streaks.
func (l *refusalLog) sorted() (all []refusal) {
	l.mu.Lock()
	for _, r := range l.streaks {
		all = append(all, *r)
	}
	l.mu.Unlock()

	slices.SortFunc(all, func(a, b refusal) int {
		return cmp.Or(cmp.Compare(a.source, b.source), cmp.Compare(a.detail, b.detail))
	})
	return all
}

// byAddress is the topic of an unverified caller. A machine can choose among all addresses of its IPv6 /64.
func byAddress(addr netip.Addr) topic { return topic{source: identity.Origin(addr).String()} }

// quoteReason returns the first sentence of an error, in quotes. The other sentences are advice for the caller, such as
// to create a join token, which an admin must not follow just because a stranger keeps asking.
func quoteReason(text string) string {
	text, _, _ = strings.Cut(strings.TrimPrefix(text, "attesting the node: "), ". ")
	text, _, _ = strings.Cut(text, ": `")
	return quote(text)
}

// quote makes a caller's text safe to show. It cannot pose as our words or as a suggested command.
func quote(text string) string {
	const limit = 300
	text = prose.Truncate(text, limit)
	return strconv.Quote(strings.NewReplacer(`"`, "'", "`", "'").Replace(identity.Printable(text)))
}
