package raft_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing/synctest"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/testing/simnet"
	"countersign.io/countersign/raft"
	"countersign.io/countersign/store"
)

// world is a simulated cluster. One goroutine, the scheduler, starts and stops its members and injects the faults.
type world struct {
	ctx  context.Context
	plan plan
	dir  string
	net  *simnet.Network
	*history

	runs       int // of members, for the names of their folders
	background sync.WaitGroup

	mu    sync.Mutex
	hosts []*host
}

// host is a member's machine. It outlasts the member's processes.
type host struct {
	name    string
	dir     string
	process atomic.Pointer[process] // nil while it is down
	voters  []string                // as its last process knew them
	address string                  // if it is not the name
	keptOff int                     // how many faults keep it from being restarted

	diskHung, stateHung, paused gate
	diskDelay                   atomic.Int64 // added to each write
	failIn                      atomic.Int64 // the write that counts this down to zero fails
	hangIn                      atomic.Int64 // and the one that counts this down waits for writeHung
	writeHung                   gate
	impaired                    atomic.Bool
	copied                      atomic.Bool // another host has its folder too
}

// elsewhere ends the address of a member whose folder was copied to another machine.
const elsewhere = "-elsewhere"

// gate holds back its callers while at least one fault keeps it shut.
type gate struct {
	shut   atomic.Int64
	opened retry.Broadcast
}

func (g *gate) close() (open func()) {
	g.shut.Add(1)
	return func() {
		g.shut.Add(-1)
		g.opened.Notify()
	}
}

func (g *gate) pass(ctx context.Context) {
	for g.shut.Load() > 0 && ctx.Err() == nil {
		if opened := g.opened.Changed(); g.shut.Load() > 0 {
			retry.SleepOrWake(ctx, time.Hour, opened)
		}
	}
}

// process is one run of a member: the real node and the real store, on real files.
type process struct {
	*raft.Node
	w     *world
	host  *host
	port  *simnet.Host
	store *store.Store

	alive    context.Context
	die      context.CancelFunc
	running  atomic.Bool // Open has returned, so faults apply
	stopping atomic.Bool // it is being closed in an orderly way
	exited   atomic.Bool // it has ended by itself, and the scheduler has yet to notice
}

// Write makes a write take time before and after it reaches the disk, so a crash or a failure may or may not lose it.
func (p *process) Write(write func() error) error {
	if !p.running.Load() {
		return write()
	}
	if err := p.awaitDisk(); err != nil {
		return err
	}
	return errors.Join(write(), p.awaitDisk())
}

func (p *process) awaitDisk() error {
	retry.Sleep(p.alive, (p.w.plan.diskLatency+time.Duration(p.host.diskDelay.Load()))/2)
	if p.host.hangIn.Add(-1) == 0 {
		p.host.writeHung.pass(p.alive)
	}
	p.host.diskHung.pass(p.alive)
	p.host.paused.pass(p.alive)
	if p.alive.Err() != nil || p.host.failIn.Add(-1) == 0 {
		return syscall.EIO
	}
	return nil
}

func (p *process) Apply() {
	p.host.stateHung.pass(p.alive)
	p.host.paused.pass(p.alive)
}

func (w *world) allHosts() []*host {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Clone(w.hosts)
}

// processes returns the members that can take a request.
func (w *world) processes() (all []*process) {
	for _, h := range w.allHosts() {
		if p := h.process.Load(); p != nil && h.paused.shut.Load() == 0 {
			all = append(all, p)
		}
	}
	return all
}

// leader returns the leader of the highest term, or nil.
func (w *world) leader() (leader *process) {
	for _, p := range w.processes() {
		if id, _ := p.Leader(); id == p.host.name && (leader == nil || p.term() > leader.term()) {
			leader = p
		}
	}
	return leader
}

func (p *process) term() uint64 { return p.Library().CurrentTerm() }

func (w *world) newFolder(name string) string {
	w.runs++
	dir := filepath.Join(w.dir, fmt.Sprint(name, "-", w.runs))
	w.must(os.Mkdir(dir, 0o700))
	return dir
}

// addHost starts a member with an empty folder. Except for the first, it still has to be added to the cluster.
func (w *world) addHost() *host {
	h := &host{name: fmt.Sprint("m", len(w.allHosts())+1)}
	h.dir = w.newFolder(h.name)
	w.mu.Lock()
	w.hosts = append(w.hosts, h)
	w.mu.Unlock()
	w.start(h)
	return h
}

func (w *world) start(h *host) {
	address := cmp.Or(h.address, h.name)
	p := &process{w: w, host: h, port: w.net.Listen(address)}
	p.alive, p.die = context.WithCancel(w.ctx)
	log := slog.New(logRecorder{w.history, h.name})
	var err error
	p.store, err = store.Open(store.Config{
		Dir: filepath.Join(h.dir, "state"), TrustDomain: trustDomain,
	})
	w.must(err)
	cfg := raft.Config{
		ID: h.name, Address: address, Dir: filepath.Join(h.dir, "raft"), Bootstrap: h.name == "m1",
		Machine: checkedStore{p.store, p}, Check: store.Check, Listener: p.port, Log: log,
		Dial: func(ctx context.Context, _, address string) (net.Conn, error) { return p.port.Dial(ctx, address) },
		Peer: func(c net.Conn) string { return strings.TrimSuffix(c.RemoteAddr().String(), elsewhere) },
		Impaired: func() error {
			if h.impaired.Load() {
				return errors.New("its HSM hangs")
			}
			return nil
		},
		StableFor: time.Second, SnapshotThreshold: w.plan.snapshotThreshold, SnapshotInterval: 3 * time.Second,
		TrailingLogs: w.plan.trailingLogs, PurgeAfter: time.Second, Witness: filepath.Join(h.dir, "applied"),
	}
	cfg.InjectFaults(p)
	if p.Node, err = raft.Open(cfg); err != nil {
		w.must(errors.Join(fmt.Errorf("%s does not start: %w", h.name, err), p.store.Close()))
	}
	// Timers cannot be paused. So the library's main goroutine is held when one makes it change its role.
	p.Library().RegisterObserver(hraft.NewObserver(nil, false, func(*hraft.Observation) bool {
		h.paused.pass(p.alive)
		return false
	}))
	p.running.Store(true)
	h.process.Store(p)
	w.background.Go(func() {
		switch err := p.Run(p.alive); {
		case errors.Is(err, syscall.EIO):
			p.exited.Store(true)
		case errors.Is(err, raft.ErrDuplicate) && h.copied.Load():
			p.exited.Store(true)
		case err != nil && !errors.Is(err, raft.ErrClosed) && p.alive.Err() == nil:
			w.failf("%s has stopped: %v", h.name, err)
		}
	})
}

// stop begins an orderly shutdown.
func (w *world) stop(h *host) {
	if p := h.process.Load(); p != nil && h.paused.shut.Load() == 0 && !p.stopping.Swap(true) {
		w.background.Go(func() {
			if err := errors.Join(p.Close(), p.store.Close()); err != nil {
				w.failf("closing %s: %v", h.name, err)
			}
			p.exited.Store(true)
		})
	}
}

// crash ends a member at once. Its next run gets a copy of the folder as it is now, so that nothing counts that the old
// goroutines still write. A loss of power also takes what was not synced: the state, and unfinished snapshots.
func (w *world) crash(h *host, powerLoss bool) {
	p := h.process.Swap(nil)
	if p == nil {
		return
	}
	synctest.Wait()
	h.voters = voters(p)
	old := h.dir
	h.dir = w.newFolder(h.name)
	w.copyFolder(old, h.dir, powerLoss)
	p.port.Kill(powerLoss)
	p.end()
}

func (w *world) copyFolder(old, dir string, powerLoss bool) {
	w.must(fs.WalkDir(os.DirFS(old), ".", func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return errors.Join(err, os.MkdirAll(filepath.Join(dir, path), 0o700))
		}
		data, err := os.ReadFile(filepath.Join(old, path))
		if powerLoss && (d.Name() == "state.db" || strings.Contains(path, ".tmp")) {
			data = data[:len(data)/2]
		}
		return errors.Join(err, os.WriteFile(filepath.Join(dir, path), data, 0o600))
	}))
}

// end releases what the process holds.
func (p *process) end() {
	p.die()
	if !p.stopping.Swap(true) {
		p.w.background.Go(func() {
			p.Crash()
			_ = p.store.Close() // its folder is not used again
		})
	}
}

// sleep lets time pass. Meanwhile it restarts members as a service manager would, and checks their staleness.
func (w *world) sleep(d time.Duration) {
	for end := time.Now().Add(d); ; time.Sleep(min(100*time.Millisecond, time.Until(end))) {
		for _, h := range w.allHosts() {
			if p := h.process.Load(); p != nil && p.exited.Load() {
				w.crash(h, false)
			} else if p == nil && h.keptOff == 0 {
				w.start(h)
			}
		}
		for _, p := range w.processes() {
			w.checkStaleness(p)
		}
		w.stopIfFailed()
		if !time.Now().Before(end) {
			return
		}
	}
}

// await fails unless the check passes within the limit.
func (w *world) await(limit time.Duration, what string, check func() error) {
	for end := time.Now().Add(limit); ; w.sleep(100 * time.Millisecond) {
		err := check()
		if err == nil {
			return
		}
		if time.Now().After(end) {
			for _, p := range w.processes() {
				w.notef("%s: applied %d, %v", p.host.name, p.AppliedIndex(), p.Library().Stats())
			}
			w.must(fmt.Errorf("%s within %v: %w", what, limit, err))
		}
	}
}

// connect applies a rule in both directions between a host and each of the others.
func (w *world) connect(h *host, others []*host, r simnet.Rule) (undo func()) {
	var undos []func()
	for _, other := range others {
		r.From, r.To = h.name, other.name
		undos = append(undos, w.net.Add(r))
		r.From, r.To = r.To, r.From
		undos = append(undos, w.net.Add(r))
	}
	return all(undos...)
}

func all(steps ...func()) func() {
	return func() {
		for _, step := range steps {
			step()
		}
	}
}

// form starts the members, and waits until all vote.
func (w *world) form() {
	first := w.addHost().process.Load()
	writer := first.store.Writer(first)
	w.must(writer.SetLevel(w.ctx, store.Level))
	for key := range registers {
		_, err := writer.CreateEntry(w.ctx, time.Now(), register(key, ""))
		w.must(err)
	}
	for range w.plan.members - 1 {
		h := w.addHost()
		w.must(first.AddMember(w.ctx, h.name, h.name))
	}
	w.await(30*time.Second, "no cluster", func() error {
		for _, p := range w.processes() {
			if len(voters(p)) < w.plan.members {
				return fmt.Errorf("%s knows %+v", p.host.name, p.Members())
			}
		}
		return nil
	})
}

func voters(p *process) (names []string) {
	for _, m := range p.Members() {
		if m.Voter {
			names = append(names, m.ID)
		}
	}
	return names
}
