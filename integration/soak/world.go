package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/history"
)

const (
	trustDomain = "soak.test"
	machines    = 5 // that may hold a member
	firstOnes   = 3 // that do at the start
	nodes       = 3 // with an agent and two workloads each
	identified  = "spiffe://" + trustDomain + "/me"
)

// maxStaleness is how long a member issues without a leader.
const maxStaleness = 2 * time.Minute

// settings are of every member.
const settings = `x509_ttl: %v
jwt_ttl: 10s
max_staleness: %v
oidc: {off: true}
log: {level: info}
`

// world is the cluster and all that uses it. Its methods are for the one goroutine that breaks and mends; writers have
// their own.
type world struct {
	*cluster.Cluster
	out      io.Writer
	start    time.Time
	limit    time.Duration // for everything to be well again
	ttl      time.Duration // of X.509-SVIDs
	machines []*machine
	nodes    []*node
	racks    []*rackProcess
	account  *account // of what their workloads have
	moving   []*moving
	moves    atomic.Uint64
	callers  []*caller     // all that ever ran
	later    time.Duration // how far all clocks are ahead of this machine's
	ahead    atomic.Int64  // a copy of later, for the method now
	edges    *edges

	quiet  sync.RWMutex // writers hold it for reading during a write
	ledger *history.Ledger
	mu     sync.Mutex // guards since
	since  []string   // names written since the last call of forget

	sequence uint64                        // of the bundle: it never falls
	must     []func(context.Context) error // extra checks for when this round has settled
	proofs   int                           // entries that were made to see whether a member takes writes
	checks   int                           // that an operator made
	typed    map[string]int                // what an operator had to do, and how often
}

// machine is a place for a member. It keeps its name and address, whatever becomes of the data.
type machine struct {
	*cluster.Member
	clock  clock
	in     bool // it is to be a member
	admin  adminv1.AdminClient
	offset int // log offset of the previous start, which holds the reason if that process exited at once
	latest int // log offset of the last start
}

// node is a machine with an agent, a workload that serves and one that calls the next node's.
type node struct {
	*cluster.Agent
	clock          clock
	server, client *caller
	address        string
	offset, latest int // of its log, as a machine's
}

func newWorld(ctx context.Context, dir string, o options, out io.Writer) (*world, error) {
	w := &world{
		Cluster: &cluster.Cluster{
			Dir: dir, Bin: o.bin, TrustDomain: trustDomain, ServerYAML: fmt.Sprintf(settings, o.ttl, maxStaleness),
			AgentYAML: "log: {level: info}\n",
		},
		out: out, start: time.Now(), limit: o.limit, ttl: o.ttl, ledger: history.NewLedger(), typed: map[string]int{},
	}
	w.account = newAccount(w.say)
	for range o.agents {
		w.moving = append(w.moving, &moving{})
	}
	here, err := newClock(filepath.Join(dir, "clock"))
	if err != nil {
		return nil, err
	}
	if w.edges, err = newEdges(ctx, w, filepath.Join(dir, "edges"), o.seed); err != nil {
		return nil, err
	}
	common := w.ServerYAML
	// The operator's commands use this clock.
	if err := os.Setenv(clockEnv, here.path); err != nil {
		return nil, fmt.Errorf("setting the clock's variable: %w", err)
	}
	w.Prepare = func(m *cluster.Member) error {
		c, err := newClock(filepath.Join(m.Dir, "clock"))
		if err != nil {
			return err
		}
		m.Env = []string{c.env(), "COUNTERSIGN_FAULT_SNAPSHOTS=200 50 5s"}
		backupKey := "backup: {key: 'file:" + m.Dir + "/data/kek'}\n" // restore keeps a copy of that file
		w.ServerYAML = common + backupKey + w.edges.settings(m.Dir)
		w.machines = append(w.machines, &machine{Member: m, clock: c, in: true})
		return c.set(w.later)
	}
	w.PrepareAgent = func(a *cluster.Agent) error {
		c, err := newClock(filepath.Join(dir, a.Name+".clock"))
		a.Vars = []string{c.env()}
		w.nodes = append(w.nodes, &node{Agent: a, clock: c})
		return err
	}
	for range firstOnes {
		if _, err := w.grow(ctx); err != nil {
			return nil, err
		}
	}
	if err := w.AllVote(ctx); err != nil {
		return nil, err
	}
	entry := []string{
		"entry", "create", "-s", fmt.Sprint("unix:uid:", os.Getuid()), "-s", "agent:kind:join_token",
		"--id", identified,
	}
	for _, p := range w.edges.partners {
		if err := p.pin(ctx, "create"); err != nil {
			return nil, err
		}
		entry = append(entry, "--federates-with", p.td.Name())
	}
	if _, err := w.admin(ctx, entry...); err != nil {
		return nil, err
	}
	if err := w.addNodes(ctx); err != nil {
		return w, err
	}
	return w, w.addRacks(ctx, o.agents)
}

// grow starts a member on a machine that never had one.
func (w *world) grow(ctx context.Context) (*machine, error) {
	n := len(w.Members)
	_, err := w.StartMember(ctx)
	if len(w.Members) == n { // it was not begun
		w.machines = w.machines[:n]
		return nil, err
	}
	m := w.machines[n]
	conn, dialErr := grpc.NewClient("unix:"+m.Socket, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 50 * time.Millisecond, Multiplier: 1.5, MaxDelay: time.Second},
			MinConnectTimeout: 2 * time.Second,
		}))
	if dialErr != nil {
		return nil, fmt.Errorf("reaching %s: %w", m.Name, dialErr)
	}
	m.admin = adminv1.NewAdminClient(conn)
	go w.keepWriting(ctx, m.Name, m.admin)
	return m, err
}

// addNodes starts the agents, then the workloads, each of which calls another node's.
func (w *world) addNodes(ctx context.Context) error {
	for range nodes {
		if _, err := w.StartAgent(ctx, ""); err != nil {
			return err
		}
	}
	for _, n := range w.nodes {
		var err error
		if n.address, err = cluster.FreeAddress(); err != nil {
			return err
		}
	}
	return w.startWorkloads()
}

// startWorkloads starts those that do not run.
func (w *world) startWorkloads() error {
	for i, n := range w.nodes {
		peer := w.nodes[(i+1)%len(w.nodes)]
		for _, p := range []struct {
			at   **caller
			args []string
		}{
			{&n.server, []string{"-listen", n.address, "-peer", identified}},
			{&n.client, []string{"-dial", peer.address, "-peer", identified, "-interval", "200ms"}},
		} {
			if *p.at != nil && !(*p.at).Exited() {
				continue
			}
			c := &caller{name: n.Name + "'s workload " + p.args[0][1:]}
			var err error
			if c.Process, err = w.Start(c.name, []string{"SPIFFE_ENDPOINT_SOCKET=" + n.Endpoint(), n.clock.env()}, c,
				append([]string{filepath.Join(w.Bin, "workload")}, p.args...)...); err != nil {
				return err
			}
			*p.at = c
			w.callers = append(w.callers, c)
		}
	}
	return nil
}

// admin runs an operator's command on the first member that takes it.
func (w *world) admin(ctx context.Context, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	return w.Admin(ctx, args...)
}

// members are the machines that are to be members.
func (w *world) members() (in []*machine) {
	for _, m := range w.machines {
		if m.in {
			in = append(in, m)
		}
	}
	return in
}

// leader is the one that leads, or any while none is known.
func (w *world) leader(ctx context.Context, r *rand.Rand) *machine {
	in := w.members()
	chosen := in[r.IntN(len(in))] // drawn in any case, so that a seed's choices do not depend on it
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	l := w.Leader(ctx)
	if i := slices.IndexFunc(in, func(m *machine) bool { return m.Member == l }); i >= 0 {
		return in[i]
	}
	return chosen
}

// now is the true time, which no member's wrong clock changes. Any goroutine may ask.
func (w *world) now() time.Time { return time.Now().Add(time.Duration(w.ahead.Load())) }

// setClocks sets every clock right: as far ahead of this machine's as time has passed in this world.
func (w *world) setClocks() error {
	errs := []error{clock{filepath.Join(w.Dir, "clock")}.set(w.later)}
	for _, m := range w.machines {
		errs = append(errs, m.clock.set(w.later))
	}
	for _, n := range w.nodes {
		errs = append(errs, n.clock.set(w.later))
	}
	for _, k := range w.racks {
		errs = append(errs, k.clock.set(w.later))
	}
	return errors.Join(errs...)
}

// launch starts a member's process, and waits for nothing.
func (w *world) launch(m *machine) error {
	m.offset, m.latest = m.latest, logSize(m.Dir)
	return w.LaunchMember(m.Member)
}

// launchAgent does the same with an agent.
func (w *world) launchAgent(n *node) error {
	n.offset, n.latest = n.latest, logSize(n.Dir)
	return w.LaunchAgent(n.Agent)
}

func logSize(dir string) int {
	info, err := os.Stat(filepath.Join(dir, "log"))
	if err != nil {
		return 0
	}
	return int(info.Size())
}

// empty deletes a machine's member data and gives it a join token.
func (w *world) empty(ctx context.Context, m *machine) error {
	token, err := w.admin(ctx, "token", "create", "--server")
	if err != nil {
		return err
	}
	if err := os.RemoveAll(filepath.Join(m.Dir, "data")); err != nil {
		return fmt.Errorf("emptying the data folder of %s: %w", m.Name, err)
	}
	join, conf := filepath.Join(m.Dir, "join"), filepath.Join(m.Dir, "server.yaml")
	yaml, err := os.ReadFile(conf)
	if err != nil {
		return fmt.Errorf("reading the configuration of %s: %w", m.Name, err)
	}
	if !strings.Contains(string(yaml), "join_token_file:") {
		yaml = append(yaml, "join_token_file: "+join+"\n"...)
	}
	return errors.Join(os.WriteFile(join, []byte(token), 0o600), os.WriteFile(conf, yaml, 0o600))
}

func (w *world) say(format string, args ...any) {
	fmt.Fprintf(w.out, "%8.1fs  %s\n", time.Since(w.start).Seconds(), fmt.Sprintf(format, args...))
}

// caller is a workload and its account of handshakes.
type caller struct {
	*cluster.Process
	name string

	mu      sync.Mutex // guards the rest: Write comes from the child's pipe
	rest    []byte
	ok, bad int
	inARow  int    // handshakes since the last that failed
	why     string // why the last failure happened
}

// Write takes the workload's output, a JSON line an event.
func (c *caller) Write(data []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.rest = append(c.rest, data...)
	for {
		line, rest, found := strings.Cut(string(c.rest), "\n")
		if !found {
			return len(data), nil
		}
		c.rest = []byte(rest)
		var e struct {
			Event, Error string
			OK, Failed   int
		}
		if json.Unmarshal([]byte(line), &e) != nil {
			continue
		}
		switch e.Event {
		case "count":
			c.inARow += e.OK - c.ok
			c.ok = e.OK
		case "failed":
			c.ok, c.bad, c.inARow, c.why = e.OK, e.Failed, 0, e.Error
		case "error":
			c.why = e.Error
		}
	}
}

// anew resets the count of consecutive successful handshakes.
func (c *caller) anew() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.inARow = 0
}

// state is the number of handshakes, of those that failed, of those since, and why the last failed.
func (c *caller) state() (ok, bad, inARow int, why string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.ok, c.bad, c.inARow, c.why
}
