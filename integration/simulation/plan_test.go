package simulation

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// plan is all that a seed decides. Keys, jitter and the order in which goroutines run still differ from run to run.
type plan struct {
	Seed          uint64
	Latency       time.Duration
	SnapshotAfter uint64
	Partner       bool // there is a federation partner
	Site          bool // there is a downstream cluster
	Company       bool // home is below a company's root
	Pods          bool // there is a Kubernetes node, and continuity_test.go judges in place of the probes and the thief
	Rotations     int  // that the installation has been through before the first round; see world.age
	OldLevel      bool // the members begin at the previous level, and each restart upgrades one
	Themes        []string
	Favourite     string // the ID that many operations are about
	Rounds        [][]step
	Directed      string        // the schedule of directed that comes before the rounds, if any
	Break         *historyBreak // if set, it runs in place of all else
	Years         *yearsPlan    // likewise
}

// The themes that need something to be installed or probed.
const (
	leases      = "leases"
	accounts    = "ACME"
	logins      = "logins"
	scopes      = "scopes"
	revocations = "revocations"
)

// themes groups the operations, by parts of their names. A plan has a few themes, so that the calls which undo and redo
// each other meet often (swarm testing).
var themes = map[string][]string{
	"entries":    {"Entry", "Manifests/", "Mint/"},
	"agents":     {"Agent", "Token"},
	"providers":  {"Providers/", "KubeCluster"},
	"intentions": {"Intentions/"},
	"secrets":    {"Secrets/", "Transit/"},
	"rotation":   {"Trust/"},
	"federation": {"Federation/", "Trust/Rotate"},
	"cluster":    {"Member", "Leader", "Seal", "Backup", "Timekeeping/", "Upgrades/", "Logging/", "Anchors/"},
	leases:       {"Databases/", "SecretPolicy"},
	accounts:     {"ACME/"},
	logins:       {"Roles/", "Providers/"},
	revocations:  {"Revocations/"},
	scopes:       {"Scopes/", "Entry", "Mint/", "Intentions/", "Secrets/"},
}

func (p plan) has(theme string) bool { return slices.Contains(p.Themes, theme) }

func containsAny(s string, parts ...string) bool {
	return slices.ContainsFunc(parts, func(part string) bool { return strings.Contains(s, part) })
}

// calls returns the operations of the plan's themes, each as often as it weighs.
func (p plan) calls() (all []string) {
	for _, method := range slices.Sorted(maps.Keys(operations)) {
		if slices.ContainsFunc(p.Themes, func(t string) bool { return containsAny(shortName(method), themes[t]...) }) {
			all = append(all, slices.Repeat([]string{method}, operations[method].weight)...)
		}
	}
	return all
}

// step is a fault or an operation. It has its own seed, so that it chooses the same when other steps are removed.
type step struct {
	Name      string
	At, Lasts time.Duration
	Victim    int // see world.choose
	Seed      uint64
}

const (
	wholeSchedule = 6 // rounds
	roundTime     = 40 * time.Second

	theLeader     = -1
	theLastVictim = -2
)

func oneOf[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

func upTo(r *rand.Rand, d time.Duration) time.Duration { return time.Duration(r.Int64N(int64(d))) }

// someOf returns between two and most of the names.
func someOf(r *rand.Rand, names []string, most int) []string {
	r.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	return names[:2+r.IntN(most-1)]
}

func newPlan(seed uint64, rounds int) plan {
	const ms = time.Millisecond
	r := rand.New(rand.NewPCG(seed, 0))
	p := plan{
		Seed: seed, Latency: oneOf(r, ms/4, 2*ms, 20*ms), SnapshotAfter: oneOf[uint64](r, 8, 8192),
		Partner: r.IntN(2) == 0, OldLevel: r.IntN(6) == 0,
		Themes: someOf(r, slices.Sorted(maps.Keys(themes)), 5), Favourite: oneOf(r, adminID, oneOf(r, ids...)),
	}
	for _, central := range []string{"entries", "rotation", revocations} { // all else depends on these
		if r.IntN(4) == 0 && !p.has(central) {
			p.Themes = append(p.Themes, central)
		}
	}
	calls, kinds := p.calls(), someOf(r, slices.Sorted(maps.Keys(faults)), len(faults))
	for range rounds {
		var round []step
		add := func(name string, at, lasts time.Duration, victim int) {
			round = append(round, step{name, at.Round(ms), lasts.Round(ms), victim, r.Uint64()})
		}
		for range oneOf(r, 3, 12, 24) {
			add(oneOf(r, calls...), upTo(r, roundTime), 0, r.IntN(members))
		}
		victim := oneOf(r, theLeader, r.IntN(members))
		switch r.IntN(7) {
		case 0: // no fault, so that every change must be in effect at once
		case 1, 2: // one member is sick, and stays so
			at := upTo(r, roundTime/2)
			add(oneOf(r, kinds...), at, oneOf(r, upTo(r, roundTime), roundTime, roundTime), victim)
			if r.IntN(2) == 0 {
				add(oneOf(r, kinds...), at+upTo(r, roundTime/2), upTo(r, roundTime), theLastVictim)
			}
		case 3, 4:
			for range 3 + r.IntN(6) {
				add(oneOf(r, kinds...), upTo(r, roundTime), upTo(r, oneOf(r, 2*time.Second, roundTime)),
					oneOf(r, theLeader, theLastVictim, r.IntN(members)))
			}
		default:
			add(oneOf(r, slices.Sorted(maps.Keys(disasters))...), upTo(r, roundTime/4), upTo(r, roundTime), victim)
		}
		slices.SortStableFunc(round, func(a, b step) int { return int(a.At - b.At) })
		p.Rounds = append(p.Rounds, round)
	}
	p.Site = r.IntN(4) == 0
	if p.Site && r.IntN(2) == 0 {
		p.Rounds[0] = []step{{Name: oneOf(r, slices.Sorted(maps.Keys(siteFaults))...)}}
	}
	if r.IntN(4) == 0 {
		p.Rounds[rounds-1] = []step{{Name: oneOf(r, slices.Sorted(maps.Keys(clockFaults))...), Seed: r.Uint64()}}
	}
	p.Company = r.IntN(4) == 0
	if rounds == wholeSchedule && seed%2 == 1 { // the short schedules of "make test" have no time for it
		p.makeAged(r)
	}
	if rounds == wholeSchedule && seed%8 == 6 {
		p.makePods(r)
	}
	return p
}

// makePods replaces the rounds by ones with pods. Most of their calls are about the pods or their secrets, and fall
// into an outage of the API server.
func (p *plan) makePods(r *rand.Rand) {
	p.Pods, p.Site, p.Company = true, false, false
	calls, podCalls := p.calls(), plan{Themes: []string{"secrets", "federation"}}.calls()
	podCalls = slices.DeleteFunc(podCalls, func(name string) bool { return containsAny(name, "Transit/", "Trust/") })
	for _, method := range slices.Sorted(maps.Keys(podOperations)) {
		podCalls = append(podCalls, slices.Repeat([]string{method}, 2*podOperations[method].weight)...)
	}
	restarts := slices.DeleteFunc(slices.Sorted(maps.Keys(podFaults)), func(f string) bool {
		return slices.Contains([]string{apiOutage, reviewLimit, podDeletion, rejection}, f)
	})

	for i := range p.Rounds {
		var round []step
		add := func(name string, at, lasts time.Duration) {
			round = append(round,
				step{name, at.Round(time.Millisecond), lasts.Round(time.Millisecond), r.IntN(members), r.Uint64()})
		}
		if i > 0 && r.IntN(4) > 0 {
			add(oneOf(r, apiOutage, apiOutage, reviewLimit), upTo(r, roundTime/2),
				oneOf(r, upTo(r, roundTime), roundTime))
		}
		if r.IntN(2) == 0 { // it outlasts the time that an agent has to stop
			add(oneOf(r, podDeletion, podDeletion, rejection), upTo(r, roundTime/4), roundTime*5/8)
		}
		for range oneOf(r, 3, 6, 12) {
			add(oneOf(r, oneOf(r, podCalls...), oneOf(r, podCalls...), oneOf(r, calls...)), upTo(r, roundTime), 0)
		}
		for range r.IntN(3) { // they end within the round, which waits for every node that is not sick
			add(oneOf(r, restarts...), upTo(r, roundTime*3/4), upTo(r, oneOf(r, time.Second, roundTime/5)))
		}
		slices.SortStableFunc(round, func(a, b step) int { return int(a.At - b.At) })
		p.Rounds[i] = round
	}
}

// makeAged gives the installation a past. Age matters most below an upstream, so it makes a site more likely.
func (p *plan) makeAged(r *rand.Rand) {
	p.Rotations = 2 + r.IntN(pinRotations)
	p.Site = p.Site || r.IntN(3) == 0
	taints := []string{taintHome, taintHome, taintHomeJWT}
	if p.Site {
		taints = append(taints, taintSite, taintSiteJWT)
	}
	if r.IntN(3) == 0 {
		p.Rounds[0] = []step{{Name: oneOf(r, taints...)}}
	}
}

func (p plan) steps() int { return len(slices.Concat(p.Rounds...)) }

// without returns the plan without n steps, beginning with the given one, and without the rounds that this empties.
func (p plan) without(first, n int) plan {
	rounds, i := p.Rounds, 0
	p.Rounds = nil
	for _, round := range rounds {
		kept := slices.DeleteFunc(slices.Clone(round), func(step) bool { i++; return i > first && i <= first+n })
		if len(kept) > 0 {
			p.Rounds = append(p.Rounds, kept)
		}
	}
	return p
}

// shrink removes ever smaller runs of steps, as long as the plan still fails, until more returns false.
func shrink(p plan, fails func(plan) bool, more func() bool) plan {
	for n := (p.steps() + 1) / 2; n > 0; n /= 2 {
		for first := 0; first < p.steps() && more(); {
			if shorter := p.without(first, n); fails(shorter) {
				p = shorter
			} else {
				first += n
			}
		}
	}
	return p
}

func (p plan) String() string {
	out := fmt.Sprintf("latency %v, a snapshot after %d entries, partner: %t, site: %t, previous level: %t, themes: %s",
		p.Latency, p.SnapshotAfter, p.Partner, p.Site, p.OldLevel, strings.Join(p.Themes, ", "))
	if p.Company {
		out += "\nbelow a company's root"
	}
	if p.Pods {
		out += "\nwith pods"
	}
	if p.Rotations > 0 {
		out += fmt.Sprintf("\naged by %d rotations", p.Rotations)
	}
	if p.Directed != "" {
		out += "\nbeginning with " + p.Directed
	}
	for i, round := range p.Rounds {
		out += fmt.Sprintf("\nround %d:", i+1)
		for _, s := range round {
			out += fmt.Sprintf("\n  at %v: %s", s.At, shortName(s.Name))
			if s.Lasts > 0 {
				out += fmt.Sprintf(", for %v", s.Lasts)
			}
		}
	}
	return out
}

// shortName leaves out the package of a gRPC method.
func shortName(name string) string { return name[strings.LastIndex(name, ".")+1:] }
