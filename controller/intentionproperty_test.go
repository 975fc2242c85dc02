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
	"countersign.io/countersign/mesh/intention"
)

var syncSeeds = flag.Uint64("sync-seeds", 24, "how many seeds TestIntentionSyncProperties tries")

// TestIntentionSyncProperties edits, renames, deletes and rolls back resources at random, up to four in one pass. Some
// edits are rejected. A second cluster leaves and returns, IDs become shared or partly foreign, and the controller
// crashes between its writes. These properties hold after every write, both now and 90 minutes later:
//
//  1. A call that the resources deny both before and after is never allowed. A rejected deny counts as it was meant.
//  2. A call that works, and that the resources still allow, is never denied.
//  3. No allow reaches further into a shared destination than one did before.
//
// The second property is about allows for the namespace's own or shared destinations, because it may have no others.
// It does not cover the calls that only the barred resource allows, for which nothing can be stored.
//
// At rest, no deleted resource is left, and the stored rules allow nothing that the resources have withdrawn. If no
// resource is rejected, each has exactly one rule, and they allow everything else.
func TestIntentionSyncProperties(t *testing.T) {
	for seed := range *syncSeeds {
		t.Run(fmt.Sprint("seed-", seed), func(t *testing.T) {
			s := &syncRun{
				ruleWorld: newRuleWorld(t), random: rand.New(rand.NewPCG(seed, 0)), specs: map[string]modelSpec{},
				earlier: map[string]modelSpec{}, given: map[string]func(){},
			}
			s.give("/shop/api", "k8s:ns:shop", "k8s:sa:api") // without k8s:cluster, so north shares it
			s.wrote = s.checkWrite
			for range 50 {
				s.step()
			}
		})
	}
}

// modelCall has short names. "north" is a pod of the other cluster, and "named" has its ID from an entry.
type modelCall struct {
	from, to string
	port     uint16
	late     bool // it is made in 90 minutes
}

type callSet map[modelCall]bool

func callsWhere(f func(modelCall) bool) callSet {
	set := callSet{}
	for _, from := range []string{"web", "eve", "north"} {
		for _, to := range []string{"db", "api", "named"} {
			for _, port := range []uint16{80, 81, 82} {
				for _, late := range []bool{false, true} {
					if c := (modelCall{from, to, port, late}); f(c) {
						set[c] = true
					}
				}
			}
		}
	}
	return set
}

func (c modelCall) at(now time.Time) time.Time {
	if c.late {
		return now.Add(90 * time.Minute)
	}
	return now
}

func (c modelCall) query() intention.Query {
	const shop = "spiffe://example.org/ns/shop/sa/"
	q := intention.Query{From: shop + c.from, To: shop + c.to, Port: c.port}
	if c.from == "north" {
		q.From = "spiffe://example.org/north/ns/sandbox/sa/job"
	}
	if c.to == "named" {
		q.To = "spiffe://example.org/shop/api"
	}
	return q
}

// modelSpec is a resource as its author means it. It shares no code with the reconciler.
type modelSpec struct {
	deny, shadow bool
	from, to     string   // a star stands for the namespace's default IDs, and from may also be "all"
	ports        []uint16 // empty: all
	expires      time.Time
	mistyped     bool // the controller rejects it, and an allow then names no call
	badNote      bool // the controller rejects it, but its calls are clear
	unwelcome    bool // the members reject it
}

func (m modelSpec) text() string {
	action := map[bool]string{true: "deny", false: "allow"}[m.deny]
	text := strings.NewReplacer("from: {serviceAccount: north}", northSandbox,
		"serviceAccount: named", "spiffeID: ~/shop/api",
		"serviceAccount: all", "trustDomain: example.org").Replace(calls(action, m.from, m.to))
	text += fmt.Sprintf(", shadow: %t", m.shadow)
	if len(m.ports) > 0 {
		text += ", ports: " + strings.ReplaceAll(fmt.Sprint(m.ports), " ", ", ")
	}
	if !m.expires.IsZero() {
		text += ", expiresAt: " + m.expires.Format(time.RFC3339)
	}
	if m.mistyped {
		text += ambiguous
	}
	if m.badNote {
		text += `, note: "two\nlines"`
	} else if m.unwelcome {
		text += ", note: unwelcome"
	}
	return text
}

func (m modelSpec) matches(c modelCall, now time.Time) bool {
	from := m.from == c.from || m.from == "all" || (m.from == "*" && c.from != "north")
	to := m.to == c.to || (m.to == "*" && c.to != "named")
	inForce := !m.shadow && (m.expires.IsZero() || c.at(now).Before(m.expires))
	return inForce && from && to && (len(m.ports) == 0 || slices.Contains(m.ports, c.port))
}

// The IDs that an operator may give to a host.
const (
	sharedID  = "/ns/shop/sa/db"       // which makes db shared
	foreignID = "/ns/shop/sa/db/vault" // which makes the namespace's prefix partly foreign
)

// barred names a resource for which the members take no rule at all, not even one that carries on another's calls.
const barred = "barred"

// syncRun is the run of one seed.
type syncRun struct {
	*ruleWorld
	random  *rand.Rand
	specs   map[string]modelSpec
	earlier map[string]modelSpec // the version before the last edit
	north   bool                 // it is registered
	given   map[string]func()    // deletes the entry for sharedID or foreignID
	history []string

	interrupted bool    // the last sync has crashed, and the controller is still down
	mayAllow    callSet // what any version of the resources has allowed since the controller was last at rest
	mustAllow   callSet
	reached     callSet // what the stored allows matched before this step
}

func choose[T any](s *syncRun, from ...T) T { return from[s.random.IntN(len(from))] }

func (s *syncRun) oneIn(n int) bool { return s.random.IntN(n) == 0 }

func (s *syncRun) log(format string, args ...any) {
	s.history = append(s.history, fmt.Sprintf(format, args...))
}

func (s *syncRun) fail(what string, c modelCall) {
	s.t.Fatalf("%s: %+v, after:\n%s", what, c, strings.Join(s.history, "\n"))
}

func (s *syncRun) isShared(to string) bool {
	return (to == "named" && s.north) || ((to == "db" || to == "*") && s.given[sharedID] != nil)
}

// invalid reports whether it is impossible to tell which calls a resource names.
func (s *syncRun) invalid(m modelSpec) bool { return m.mistyped || (m.from == "north" && !s.north) }

func (s *syncRun) mayBeRejected(m modelSpec) bool {
	return s.invalid(m) || m.badNote || m.unwelcome || s.isShared(m.to) || (m.to == "*" && s.given[foreignID] != nil)
}

func (s *syncRun) stored() []*identity.Intention { return slices.Collect(maps.Values(s.rules.all)) }

// enforced returns the calls that a proxy would allow with these rules.
func enforced(rules []*identity.Intention, now time.Time) callSet {
	set := intention.NewSet(rules)
	return callsWhere(func(c modelCall) bool { return set.Decide(c.query(), c.at(now)).Verdict == intention.Allowed })
}

// named returns the calls that an allow resource names, and those that a deny resource is meant for.
func (s *syncRun) named(specs map[string]modelSpec) (allowed, denied callSet) {
	all := slices.Collect(maps.Values(specs))
	by := func(counts func(modelSpec) bool) callSet {
		return callsWhere(func(c modelCall) bool {
			return slices.ContainsFunc(all, func(m modelSpec) bool { return counts(m) && m.matches(c, s.now) })
		})
	}
	return by(func(m modelSpec) bool { return !m.deny && !s.invalid(m) }), by(func(m modelSpec) bool { return m.deny })
}

// expect sets the bounds for the writes that the present resources cause.
func (s *syncRun) expect() {
	if !s.interrupted {
		s.mayAllow = enforced(s.stored(), s.now)
	}
	s.reached = enforced(slices.DeleteFunc(s.stored(), denies), s.now)
	working := enforced(slices.DeleteFunc(s.stored(), func(r *identity.Intention) bool {
		return allows(r) && s.given[foreignID] != nil && strings.HasSuffix(string(r.To), "*")
	}), s.now)

	allowed, denied := s.named(s.specs)
	others := maps.Clone(s.specs)
	delete(others, barred)
	storable, _ := s.named(others)
	s.mustAllow = callSet{}
	for c := range allowed {
		if !denied[c] {
			s.mayAllow[c] = true
			s.mustAllow[c] = working[c] && storable[c]
		}
	}
}

func (s *syncRun) checkWrite() {
	s.log("    write %d", s.rules.revision)
	working := enforced(s.stored(), s.now)
	for c := range working {
		if !s.mayAllow[c] {
			s.fail("a call is allowed that the resources deny both before and after", c)
		}
	}
	for c, must := range s.mustAllow {
		if must && !working[c] {
			s.fail("a call is denied that the resources allow both before and after", c)
		}
	}
	for c := range enforced(slices.DeleteFunc(s.stored(), denies), s.now) {
		if s.isShared(c.to) && !s.reached[c] {
			s.fail("an allow has opened a shared destination", c)
		}
	}
}

func (s *syncRun) checkAtRest() {
	if left := len(s.list()) - len(s.specs); left > 0 {
		s.fail(fmt.Sprint(left, " deleted resources are still Terminating"), modelCall{})
	}
	allowed, denied := s.named(s.specs)
	for c := range enforced(slices.DeleteFunc(s.stored(), denies), s.now) {
		if !allowed[c] {
			s.fail("at rest, an allow is stored that the resources have withdrawn", c)
		}
	}
	_, isBarred := s.specs[barred]
	if isBarred || slices.ContainsFunc(slices.Collect(maps.Values(s.specs)), s.mayBeRejected) {
		return
	}

	working := enforced(s.stored(), s.now)
	for c := range callsWhere(func(c modelCall) bool { return working[c] != (allowed[c] && !denied[c]) }) {
		s.fail("at rest, the rules and the resources disagree", c)
	}
	owners := map[string]bool{}
	for _, r := range s.rules.all {
		_, name, _ := s.r.book.resourceOf(r)
		if _, exists := s.specs[name]; !exists || owners[name] {
			s.fail("at rest, a rule of "+name+" is left over", modelCall{})
		}
		owners[name] = true
	}
}

func (s *syncRun) randomPorts() []uint16 {
	return choose(s, nil, nil, []uint16{80}, []uint16{81}, []uint16{80, 81}, []uint16{80, 82})
}

func (s *syncRun) randomExpiry() time.Time {
	return choose(s, time.Time{}, time.Time{}, time.Time{}, s.now.Add(time.Hour), s.now.Add(2*time.Hour))
}

func (s *syncRun) randomSpec() modelSpec {
	m := modelSpec{
		deny: s.oneIn(3), shadow: s.oneIn(12), from: choose(s, "web", "eve", "north", "*"),
		to: choose(s, "db", "db", "db", "api", "named", "*"), ports: s.randomPorts(), expires: s.randomExpiry(),
	}
	if !m.deny && s.oneIn(2) {
		m.from = "all"
	}
	return s.withSlips(m)
}

func (s *syncRun) withSlips(m modelSpec) modelSpec {
	m.mistyped, m.badNote, m.unwelcome = s.oneIn(14), s.oneIn(14), s.oneIn(14)
	return m
}

// variation changes one field, as most real edits do.
func (s *syncRun) variation(m modelSpec) modelSpec {
	switch s.random.IntN(6) {
	case 0:
		m.from = choose(s, "web", "eve", "*", "all")
	case 1:
		m.to = choose(s, "db", "*")
	case 2, 3:
		m.expires = s.randomExpiry()
	default:
		m.ports = s.randomPorts()
	}
	return s.withSlips(m)
}

func (s *syncRun) put(name string, m modelSpec) {
	s.log("apply %s: %s", name, m.text())
	if old, exists := s.specs[name]; exists {
		s.earlier[name] = old
	}
	s.specs[name] = m
	s.apply(name, m.text())
}

func (s *syncRun) drop(name string) {
	s.log("delete %s", name)
	s.earlier[name] = s.specs[name]
	delete(s.specs, name)
	s.remove(name)
}

// edit creates, changes, renames, deletes or rolls back one resource.
func (s *syncRun) edit() {
	names := []string{"a", "b", "c", "d", "e"}
	name, other := choose(s, names...), choose(s, names...)
	if _, exists := s.specs[barred]; exists && s.oneIn(2) {
		s.drop(barred)
	} else if s.oneIn(6) {
		other = barred
	}
	old, exists := s.specs[name]
	earlier, wasEdited := s.earlier[name]

	switch kind := s.random.IntN(10); {
	case !exists && s.there(named(name)): // its finalizer still holds it
	case kind < 2 && wasEdited:
		s.put(name, earlier)
	case !exists || kind == 2:
		s.put(name, s.randomSpec())
	case kind < 6 && !s.there(named(other)):
		s.put(other, choose(s, old, s.withSlips(old), s.variation(old)))
		s.drop(name)
	case kind < 5:
		s.drop(name)
	default:
		s.put(name, s.variation(old))
	}
}

// toggleEntry gives an ID to a host, or takes it back.
func (s *syncRun) toggleEntry(id string) {
	s.log("a host has %s: %t", id, s.given[id] == nil)
	if take := s.given[id]; take != nil {
		take()
		delete(s.given, id)
	} else {
		s.given[id] = s.give(id, "unix:uid:70")
	}
}

// step changes something, and lets the controller work until it rests or crashes.
func (s *syncRun) step() {
	switch kind := s.random.IntN(20); {
	case kind < 2:
		s.north = !s.north
		s.log("north is registered: %t", s.north)
		s.setNorth(s.north)
	case kind == 2, kind == 3 && s.given[sharedID] != nil:
		s.toggleEntry(sharedID)
	case kind == 4 && s.oneIn(2), kind < 8 && s.given[foreignID] != nil:
		s.toggleEntry(foreignID)
	case kind == 8 && !s.interrupted:
		s.log("45 minutes pass")
		s.now, s.rules.now = s.now.Add(45*time.Minute), s.rules.now.Add(45*time.Minute)
	default:
		for range choose(s, 1, 1, 2, 3, 4) {
			s.edit()
		}
	}
	s.expect()

	s.interrupted = !s.sync(choose(s, -1, -1, 0, 1, 1, 2, 2, 3))
	if s.interrupted && s.oneIn(2) {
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
		if r != nil && (r.Note == "unwelcome" || r.ManagedBy == ruleOwner("main", "shop", barred)) {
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

// deleteOrphans follows the log's advice for a deny whose resource was deleted before it had its finalizer. That is the
// operator's decision, and may open any call that an allow names.
func (s *syncRun) deleteOrphans() {
	for _, id := range slices.Sorted(maps.Keys(s.rules.all)) {
		r := s.rules.all[id]
		_, name, _ := s.r.book.resourceOf(r)
		if _, exists := s.specs[name]; !exists && denies(r) && !s.r.book.pages["shop"].seen[name] {
			s.log("delete the orphaned deny of %s", name)
			maps.Copy(s.mayAllow, enforced(slices.DeleteFunc(s.stored(), denies), s.now))
			s.rules.set(id, nil)
		}
	}
	s.sync(-1)
}
