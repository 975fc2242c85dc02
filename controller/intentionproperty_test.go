package controller

import (
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/intention"
)

var syncSeeds = flag.Uint64("sync-seeds", 16, "how many seeds TestIntentionSyncProperties tries")

// TestIntentionSyncProperties makes random edits, some of which are rejected, lets a cluster leave and return, and
// crashes the controller between its writes. It checks these properties after every write:
//
//  1. A call that the resources deny both before and after is never allowed. This has no exception.
//  2. After one valid edit of one resource, a call that they allow both before and after is never denied, except while
//     a deny is rejected.
//  3. Even while a deny is rejected, an edit that only widens an allow denies no call that worked.
//
// At rest, the stored rules must allow nothing that the resources deny, and unless a deny is rejected, all else.
func TestIntentionSyncProperties(t *testing.T) {
	for seed := range *syncSeeds {
		t.Run(fmt.Sprint("seed-", seed), func(t *testing.T) {
			s := &syncRun{
				ruleWorld: newRuleWorld(t), random: rand.New(rand.NewPCG(seed, 0)), specs: map[string]modelSpec{},
				north: true, mayAllow: callSet{},
			}
			s.setNorth(true)
			s.wrote = s.checkWrite
			for range 40 {
				s.step()
			}
		})
	}
}

// modelCall has short names. "north" is a pod of the other cluster.
type modelCall struct {
	from, to string
	port     uint16
}

type callSet map[modelCall]bool

func callsWhere(f func(modelCall) bool) callSet {
	set := callSet{}
	for _, from := range []string{"web", "eve", "north"} {
		for _, to := range []string{"db", "api"} {
			for _, port := range []uint16{80, 81} {
				if c := (modelCall{from, to, port}); f(c) {
					set[c] = true
				}
			}
		}
	}
	return set
}

func (c modelCall) query() intention.Query {
	const shop = "spiffe://example.org/ns/shop/sa/"
	q := intention.Query{From: shop + c.from, To: shop + c.to, Port: c.port}
	if c.from == "north" {
		q.From = "spiffe://example.org/north/ns/sandbox/sa/job"
	}
	return q
}

// modelSpec is a resource as its author means it. It shares no code with the reconciler.
type modelSpec struct {
	deny, shadow bool
	from, to     string // a star stands for the namespace, and from may also be "all"
	port         uint16 // 0: all
	expires      time.Time
	mistyped     bool // the controller rejects it
	unwelcome    bool // the members reject it
}

func (m modelSpec) text() string {
	action := map[bool]string{true: "deny", false: "allow"}[m.deny]
	text := strings.NewReplacer("from: {serviceAccount: north}", northSandbox,
		"serviceAccount: all", "trustDomain: example.org").Replace(calls(action, m.from, m.to))
	text += fmt.Sprintf(", shadow: %t", m.shadow)
	if m.port != 0 {
		text += fmt.Sprintf(", ports: [%d]", m.port)
	}
	if !m.expires.IsZero() {
		text += ", expiresAt: " + m.expires.Format(time.RFC3339)
	}
	if m.mistyped {
		text += ambiguous
	}
	if m.unwelcome {
		text += ", note: unwelcome"
	}
	return text
}

func (m modelSpec) matches(c modelCall, at time.Time) bool {
	from := m.from == c.from || m.from == "all" || (m.from == "*" && c.from != "north")
	inForce := !m.shadow && (m.expires.IsZero() || at.Before(m.expires))
	return inForce && from && (m.to == c.to || m.to == "*") && (m.port == 0 || m.port == c.port)
}

// syncRun is the run of one seed.
type syncRun struct {
	*ruleWorld
	random  *rand.Rand
	specs   map[string]modelSpec
	north   bool // it is registered
	history []string

	interrupted bool    // the last sync has crashed, and the controller is still down
	mayAllow    callSet // what any version of the resources has allowed since the controller was last at rest
	mustAllow   callSet
}

func choose[T any](s *syncRun, from ...T) T { return from[s.random.IntN(len(from))] }

func (s *syncRun) oneIn(n int) bool { return s.random.IntN(n) == 0 }

func (s *syncRun) log(format string, args ...any) {
	s.history = append(s.history, fmt.Sprintf(format, args...))
}

func (s *syncRun) fail(what string, c modelCall) {
	s.t.Fatalf("%s: %+v, after:\n%s", what, c, strings.Join(s.history, "\n"))
}

func (s *syncRun) rejected(m modelSpec) bool {
	return m.mistyped || m.unwelcome || (m.from == "north" && !s.north)
}

// denyIsRejected also counts a rejected resource whose last applied version is a deny.
func (s *syncRun) denyIsRejected() bool {
	for name, m := range s.specs {
		if s.rejected(m) && (m.deny || slices.ContainsFunc(s.storedOf(name), denies)) {
			return true
		}
	}
	return false
}

func (s *syncRun) storedOf(name string) []*identity.Intention {
	return slices.DeleteFunc(slices.Collect(maps.Values(s.rules.all)), func(r *identity.Intention) bool {
		return r.ManagedBy != ruleOwner("main", "shop", name)
	})
}

// enforced returns the calls that a proxy would allow with these rules.
func enforced(rules []*identity.Intention, at time.Time) callSet {
	set := intention.NewSet(rules)
	return callsWhere(func(c modelCall) bool { return set.Decide(c.query(), at).Verdict == intention.Allowed })
}

func (s *syncRun) working(at time.Time) callSet {
	return enforced(slices.Collect(maps.Values(s.rules.all)), at)
}

// allowed returns the calls that the resources allow. A rejected resource allows nothing, and its last applied deny
// still counts.
func (s *syncRun) allowed(at time.Time) callSet {
	return callsWhere(func(c modelCall) bool {
		allowed := false
		for name, m := range s.specs {
			if s.rejected(m) {
				if intention.NewSet(s.storedOf(name)).Decide(c.query(), at).Reason == intention.ReasonDenied {
					return false
				}
			} else if m.matches(c, at) {
				if m.deny {
					return false
				}
				allowed = true
			}
		}
		return allowed
	})
}

// admitVersion adds the present resources to mayAllow. No new allow may cover what a rejected deny was meant to deny.
func (s *syncRun) admitVersion() {
	stored := slices.DeleteFunc(slices.Collect(maps.Values(s.rules.all)), denies)
	byStoredAllow := enforced(stored, s.now)
	for c := range s.allowed(s.now) {
		meant := slices.ContainsFunc(slices.Collect(maps.Values(s.specs)), func(m modelSpec) bool {
			return m.deny && m.matches(c, s.now)
		})
		if !meant || byStoredAllow[c] {
			s.mayAllow[c] = true
		}
	}
}

func (s *syncRun) checkWrite() {
	s.log("    write %d", s.rules.revision)
	working := s.working(s.now)
	for c := range working {
		if !s.mayAllow[c] {
			s.fail("a call is allowed that the resources deny both before and after", c)
		}
	}
	for c := range s.mustAllow {
		if !working[c] {
			s.fail("a call is denied that the resources allow both before and after", c)
		}
	}
}

func (s *syncRun) checkAtRest() {
	for _, at := range []time.Time{s.now, s.now.Add(90 * time.Minute)} {
		working, allowed := s.working(at), s.allowed(at)
		for c := range callsWhere(func(c modelCall) bool { return working[c] != allowed[c] }) {
			if working[c] {
				s.fail("at rest, a call is allowed that the resources deny", c)
			} else if !s.denyIsRejected() {
				s.fail("at rest, a call is denied that the resources allow", c)
			}
		}
	}
}

func (s *syncRun) randomSpec() modelSpec {
	m := modelSpec{
		deny: s.oneIn(2), shadow: s.oneIn(10), from: choose(s, "web", "eve", "north", "*"),
		to: choose(s, "db", "db", "api", "*"), port: choose[uint16](s, 0, 0, 80, 81),
		mistyped: s.oneIn(12),
	}
	m.unwelcome = m.deny && !m.shadow && s.oneIn(12)
	if !m.deny && s.oneIn(2) {
		m.from = "all"
	}
	if s.oneIn(4) {
		m.expires = s.now.Add(choose(s, time.Hour, 2*time.Hour))
	}
	return m
}

// edit creates, changes or deletes one resource.
func (s *syncRun) edit() (valid, onlyWidens bool) {
	name := choose(s, "a", "b", "c", "d")
	old, exists := s.specs[name]
	if o := named(name); s.there(o) && !o.DeletionTimestamp.IsZero() {
		return true, false // its finalizer still holds it
	}
	if exists && s.oneIn(5) {
		s.log("delete %s", name)
		delete(s.specs, name)
		s.remove(name)
		return true, false
	}

	m := s.randomSpec()
	if exists && !old.deny && !old.shadow && !s.rejected(old) && s.oneIn(2) {
		expires := m.expires
		m = old
		m.port, m.from, m.to = choose(s, m.port, 0), choose(s, m.from, "all"), choose(s, m.to, "*")
		m.expires = choose(s, old.expires, expires)
		onlyWidens = m.expires.IsZero() || m.expires.Equal(old.expires)
	}
	s.log("apply %s: %s", name, m.text())
	s.specs[name] = m
	s.apply(name, m.text())
	return !s.rejected(m), onlyWidens
}

// step changes something, and lets the controller work until it rests or crashes.
func (s *syncRun) step() {
	before, worked, wasRejected := s.allowed(s.now), s.working(s.now), s.denyIsRejected()
	if !s.interrupted {
		s.mayAllow, s.mustAllow = maps.Clone(worked), nil
	}

	switch kind := s.random.IntN(10); {
	case kind == 0:
		s.north = !s.north
		s.log("north is registered: %t", s.north)
		s.setNorth(s.north)
		s.mustAllow = nil
	case kind == 1 && !s.interrupted:
		s.log("45 minutes pass")
		s.now, s.rules.now = s.now.Add(45*time.Minute), s.rules.now.Add(45*time.Minute)
		s.mayAllow = s.working(s.now)
	case kind < 6 || s.interrupted:
		for range 1 + s.random.IntN(4) {
			s.edit()
		}
		s.mustAllow = nil
	default:
		valid, onlyWidens := s.edit()
		after := s.allowed(s.now)
		if onlyWidens {
			s.mustAllow = worked
		} else if valid && !wasRejected && !s.denyIsRejected() {
			s.mustAllow = callsWhere(func(c modelCall) bool { return before[c] && after[c] })
		}
	}
	s.admitVersion()

	s.interrupted = !s.sync(choose(s, -1, 0, 1, 1, 2, 2, 3))
	if s.interrupted && s.oneIn(3) {
		s.interrupted = !s.sync(-1)
	}
	if !s.interrupted {
		s.deleteOrphans()
		s.checkAtRest()
	}
}

// crash is the value of the panic that stands for the end of the controller's process.
type crash struct{}

// sync crashes in place of the write after so many, unless that is negative. It reports whether it has finished.
func (s *syncRun) sync(writes int) (finished bool) {
	defer func() {
		s.said()
		if cause := recover(); cause == (crash{}) {
			s.log("    crash")
			s.restart()
		} else if cause != nil {
			panic(cause)
		}
	}()

	s.rules.fault = func(r *identity.Intention) error {
		if r != nil && r.Note == "unwelcome" {
			return identity.ErrInvalid
		}
		if writes == 0 {
			panic(crash{})
		}
		writes--
		return nil
	}
	s.settle()
	return true
}

// deleteOrphans follows the log's advice for a deny whose resource was deleted before it had its finalizer.
func (s *syncRun) deleteOrphans() {
	for _, id := range slices.Sorted(maps.Keys(s.rules.all)) {
		r := s.rules.all[id]
		_, name, _ := s.r.book.resourceOf(r)
		if _, exists := s.specs[name]; !exists && denies(r) {
			s.log("delete the orphaned deny of %s", name)
			s.rules.set(id, nil)
		}
	}
	s.sync(-1)
}
