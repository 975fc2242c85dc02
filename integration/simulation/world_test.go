package simulation

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing/synctest"
	"time"

	"countersign.io/countersign/internal/telemetry/loglevel"
	"countersign.io/countersign/internal/testing/simnet"
)

// world is one run of a plan.
//
// Its goroutines take turns: each holds the mutex turn, except while it waits in outside. So the simulation's own code
// needs no other lock, and its state changes only during a call that waits.
type world struct {
	turn sync.Mutex
	plan plan
	dir  string
	exit func(result)
	rand *rand.Rand
	net  *simnet.Network
	// pulse shows awaitStall that virtual time passes.
	pulse *time.Ticker

	model              *model
	home, partner      *cluster // partner may be nil
	site               *site    // may be nil
	nodes              []*node  // of home
	workloads          []*workload
	partnersWorkload   *workload
	kube               *kubeNode    // nil unless the plan has pods
	clients            []*client    // likewise
	stepping           bool         // a call of the admin is under way
	lostAnswer         bool         // of such a call, since the last recovery
	visitor            *simnet.Host // of the thief, and of workloads without an agent
	issuers            issuers
	database           *database // may be nil
	acmeClients        []*acmeClient
	lastTouched        *workload // by a change of entries
	deniedID           string    // see installDenial
	loot               []*loot
	stolen             map[string]*loot // by its certificate or token
	ledger             ledger
	trouble            trouble
	level              uint32    // of the cluster, when it last recovered; 0: not since it began or went back
	recovered, rewound time.Time // when the cluster last did, or was
	verified           map[verification]bool
	certified          map[string]time.Time // the start of the first SVID with a workload's key
	signed             map[string][][]byte  // see noteSigner
	taints             []*taint             // whose report may yet say more
	pins               []pin                // that must still work, the oldest first
	rolledBack         time.Time            // when the admin last tried to roll a rotation back
	countsCosts        bool                 // see restartAndChange
	adminBusy          bool
	partnerRotates     bool // it has begun a rotation

	folders, hosts int
	round          int
	seen           map[string]int
	eventsMu       sync.Mutex // the product logs out of turn
	events         []string
	firstWarning   atomic.Pointer[string]
}

func newWorld(p plan, dir string, exit func(result)) *world {
	return &world{
		plan: p, dir: dir, exit: exit, rand: rand.New(rand.NewPCG(p.Seed, 1)), net: simnet.New(p.Seed, p.Latency),
		model: newModel(), ledger: newLedger(), seen: map[string]int{}, signed: map[string][][]byte{},
		verified: map[verification]bool{}, stolen: map[string]*loot{}, certified: map[string]time.Time{},
	}
}

func (w *world) run() {
	w.turn.Lock()
	if w.plan.Break != nil {
		w.runBreak(*w.plan.Break)
		w.exit(result{})
	}
	if w.plan.Years != nil {
		w.runYears()
		w.exit(result{Seen: w.seen})
	}
	w.install()
	if line := w.firstWarning.Load(); line != nil {
		w.check("a healthy first start logs no warning", errors.New(*line))
	}
	w.recover()
	if w.plan.Rotations > 0 {
		w.age()
	}
	if w.plan.Pods {
		w.startClients()
		w.spawn(w.watchViews)
		w.sleep(atOnce)
	} else {
		w.spawn(w.watchWorkloads)
		w.spawn(w.runThief)
	}
	if d, ok := directed[w.plan.Directed]; ok {
		w.sleep(atOnce)
		d.run(w)
	}
	for _, round := range w.plan.Rounds {
		w.round++
		w.notef("round %d", w.round)
		w.runRound(round)
		w.recover()
	}
	w.sleep(atOnce + 2*time.Second) // the thief tries what the last round has withdrawn
	w.checkAudit()
	w.seen["virtual seconds"] = int(time.Since(epoch).Seconds())
	w.exit(result{Seen: w.seen})
}

// runRound lets the admin make its calls, one at a time, while faults begin and end.
func (w *world) runRound(round []step) {
	began, adminDone := time.Now(), false
	w.spawn(func() {
		for _, s := range round {
			if _, ok := operations[s.Name]; ok && time.Since(began) < roundTime {
				w.sleep(time.Until(began.Add(s.At)))
				w.operate(s)
			}
		}
		adminDone = true
	})
	var active []injected
	healUntil := func(end time.Time) {
		slices.SortStableFunc(active, func(a, b injected) int { return a.ends.Compare(b.ends) })
		for ; len(active) > 0 && active[0].ends.Before(end); active = active[1:] {
			w.sleep(time.Until(active[0].ends))
			w.heal(active[0])
		}
		w.sleep(time.Until(end))
	}
	victim := w.home.members[0]
	for _, s := range round {
		if _, ok := operations[s.Name]; !ok {
			healUntil(began.Add(s.At))
			victim = w.choose(s.Victim, victim)
			active = append(active, w.inject(s, victim)...)
		}
	}
	healUntil(began.Add(roundTime))
	for !adminDone {
		w.sleep(time.Second)
	}
	w.checkTaints()
	if len(active) > 0 {
		w.checkMajority()
	}
	for _, f := range active {
		w.heal(f)
	}
}

func (w *world) choose(which int, last *host) *host {
	if which >= 0 {
		return w.home.members[which]
	}
	if leader := w.home.leader(); which == theLeader && leader != nil {
		return leader
	}
	return last
}

// outside gives up the turn while f waits.
func (w *world) outside(f func()) {
	w.turn.Unlock()
	defer w.turn.Lock()
	f()
}

// inside takes a turn, for a caller that has none.
func (w *world) inside(f func()) {
	w.turn.Lock()
	defer w.turn.Unlock()
	f()
}

func (w *world) spawn(f func())        { go w.inside(f) }
func (w *world) sleep(d time.Duration) { w.outside(func() { time.Sleep(d) }) }

// skipTo lets a long time pass. That is cheap only while no member or agent runs.
func (w *world) skipTo(t time.Time) {
	w.pulse.Stop()
	w.sleep(time.Until(t))
	w.pulse.Reset(time.Second)
}

// freeze returns when every goroutine waits, so that no file is being written. Only the goroutine of run may call it.
func (w *world) freeze() { w.outside(synctest.Wait) }

// await repeats a check until it passes, or returns its last error after the limit.
func (w *world) await(limit time.Duration, check func() error) error {
	for end := time.Now().Add(limit); ; w.sleep(2 * time.Second) {
		late := time.Now().After(end)
		if err := check(); err == nil || late {
			return err
		}
	}
}

func (w *world) notef(format string, args ...any) {
	w.eventsMu.Lock()
	defer w.eventsMu.Unlock()
	w.events = append(w.events, fmt.Sprintf("%8.3f ", time.Since(epoch).Seconds())+fmt.Sprintf(format, args...))
}

// check ends the run if err shows that an invariant is broken.
func (w *world) check(invariant string, err error) {
	if err != nil {
		w.notef("failed")
		w.eventsMu.Lock()
		w.exit(result{Invariant: invariant, Failure: err.Error(), Round: w.round, Events: w.events})
	}
}

// must is for the simulation's own work.
func (w *world) must(err error) { w.check("the simulation works", err) }

func (w *world) newFolder(name string) string {
	w.folders++
	dir := filepath.Join(w.dir, fmt.Sprint(name, "-", w.folders))
	w.must(os.Mkdir(dir, 0o700))
	return dir
}

// copyFolder copies a folder as it is now. The caller has frozen the world.
func (w *world) copyFolder(from, name string) (to string) {
	to = w.newFolder(name)
	w.must(fs.WalkDir(os.DirFS(from), ".", func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return errors.Join(err, os.MkdirAll(filepath.Join(to, path), 0o700))
		}
		data, err := os.ReadFile(filepath.Join(from, path))
		return errors.Join(err, os.WriteFile(filepath.Join(to, path), data, 0o600))
	}))
	return to
}

func (w *world) writeFile(path string, data []byte) string {
	w.must(os.WriteFile(path, data, 0o600))
	return path
}

// newAddress returns one from the range for documentation. None of them reaches the operating system.
func (w *world) newAddress() string {
	w.hosts++
	return fmt.Sprint("192.0.2.", w.hosts)
}

// dial connects a host to IP:PORT. A cluster's balancer passes each connection to a random member.
func (w *world) dial(ctx context.Context, from *simnet.Host, address string) (net.Conn, error) {
	to, err := netip.ParseAddrPort(address)
	if err != nil {
		return nil, err
	}
	ip := to.Addr().String()
	w.inside(func() {
		for _, c := range []*cluster{w.home, w.partner} {
			if c != nil && ip == c.balancer {
				ip = oneOf(w.rand, c.members...).ip
			}
		}
	})
	return from.DialPort(ctx, ip, int(to.Port()))
}

var (
	warns = regexp.MustCompile(`level=(WARN|ERROR)`)
	// Every file here is on a tmpfs.
	onlySimulated = regexp.MustCompile(`is on a tmpfs`)
)

// logPipe is the standard error of a member or an agent, behind the queue that the programs use.
type logPipe struct {
	w       *world
	name    string
	queue   *loglevel.Queue
	blocked atomic.Int64
}

func (w *world) newLogPipe(name string) *logPipe {
	p := &logPipe{w: w, name: name}
	p.queue = loglevel.NewQueue(p)
	return p
}

func (p *logPipe) newLog() *loglevel.Switch { return loglevel.New(p.queue, false, slog.LevelInfo) }

func (p *logPipe) Write(line []byte) (int, error) {
	for p.blocked.Load() > 0 {
		time.Sleep(time.Second)
	}
	if warns.Match(line) && !onlySimulated.Match(line) {
		p.w.firstWarning.CompareAndSwap(nil, new(p.name+": "+string(line)))
	}
	if *showLogs {
		_, text, _ := strings.Cut(strings.TrimSpace(string(line)), " ") // after the time
		p.w.notef("    %s: %.600s", p.name, text)
	}
	return len(line), nil
}

// block writes the first line itself. That one waits for a moment, which would stall virtual time under slog's mutex.
func (p *logPipe) block() (undo func()) {
	p.blocked.Add(1)
	p.w.outside(func() { fmt.Fprintln(p.queue, "- the log was blocked") })
	return func() { p.blocked.Add(-1) }
}
