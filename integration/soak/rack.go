package main

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/attestor"
	nodeattestor "countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
)

// rackCommand has this program be a rack: many agents in one process, each on a node of its own with workloads that
// hold a stream at it. A hundred processes would be the machine's whole load, and show no more.
const rackCommand = "rack"

const (
	workloadsEach = 2                // of each agent of a rack
	firstUID      = 2000000          // of those workloads
	callEvery     = 10 * time.Second // how often a new caller comes for each workload
)

// workloadName names a rack's workload by its agent and number: 17/1.
func workloadName(agent, k int) string { return fmt.Sprintf("%d/%d", agent, k) }

// workloadSelectors returns the selectors of that workload's entry.
func workloadSelectors(agent, k int) []string {
	return []string{fmt.Sprintf("unix:uid:%d", firstUID+agent*workloadsEach+k), "agent:kind:join_token"}
}

// notice is a line that a rack prints: what happens to a workload's identity, or how its agents are.
type notice struct {
	Event string
	Who   string    `json:",omitempty"` // the workload
	IDs   []string  `json:",omitempty"`
	From  time.Time `json:",omitzero"` // the latest NotBefore of those SVIDs
	Until time.Time `json:",omitzero"` // their earliest NotAfter
	Now   time.Time // by the node's clock
	Why   string    `json:",omitempty"`

	Ill map[int]string `json:",omitempty"` // why agents are not ready
}

// Events of a notice.
const (
	has     = "has"     // a stream's update: all of the workload's current SVIDs
	lost    = "lost"    // its stream has ended, or none could be opened
	given   = "given"   // what a new caller was given
	expired = "expired" // a caller was given an expired SVID
	agents  = "agents"  // the agents' health
)

type rack struct {
	dir   string
	first int // agent's number
	size  int
	log   *slog.Logger

	mu     sync.Mutex // guards what follows
	out    *json.Encoder
	health map[int]string // why an agent is not ready; empty: it is
}

func runRack(args []string, stdout, stderr io.Writer) int {
	r := &rack{out: json.NewEncoder(stdout), health: map[int]string{}}
	flags := flag.NewFlagSet("soak rack", flag.ContinueOnError)
	flags.SetOutput(stderr)
	flags.StringVar(&r.dir, "dir", "", "with each agent's join token, and for its key")
	flags.IntVar(&r.first, "first", 0, "agent's number")
	flags.IntVar(&r.size, "agents", 1, "how many")
	if err := flags.Parse(args); err != nil {
		return 2
	}
	log, err := os.OpenFile(filepath.Join(r.dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		fmt.Fprintln(stderr, "opening the rack's log:", err)
		return 1
	}
	defer log.Close()
	r.log = slog.New(slog.NewTextHandler(log, nil))
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	var all sync.WaitGroup
	for i := r.first; i < r.first+r.size; i++ {
		all.Go(func() { r.supervise(ctx, i) })
	}
	all.Go(func() {
		for pause(ctx, time.Second) {
			r.tellHealth()
		}
	})
	all.Wait()
	return 0
}

func (r *rack) tell(n notice) {
	n.Now = time.Now().Round(0)
	r.mu.Lock()
	defer r.mu.Unlock()
	_ = r.out.Encode(n)
}

func (r *rack) tellHealth() {
	n := notice{Event: agents, Ill: map[int]string{}}
	r.mu.Lock()
	for i := r.first; i < r.first+r.size; i++ {
		if why, known := r.health[i]; !known {
			n.Ill[i] = "it has not started"
		} else if why != "" {
			n.Ill[i] = why
		}
	}
	r.mu.Unlock()
	r.tell(n)
}

func (r *rack) setHealth(i int, err error) {
	why := ""
	if err != nil {
		why = err.Error()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.health[i] = why
}

// supervise starts an agent, and again when it ends.
func (r *rack) supervise(ctx context.Context, i int) {
	for ctx.Err() == nil {
		if err := r.agent(ctx, i); err != nil {
			r.log.Error("the agent has ended", "agent", i, "error", err)
			r.setHealth(i, err)
		}
		pause(ctx, time.Second)
	}
}

// agent runs one agent and its workloads, until ctx ends or the agent exits.
func (r *rack) agent(ctx context.Context, i int) error {
	var all sync.WaitGroup
	defer all.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	key := filepath.Join(r.dir, fmt.Sprint(i, ".key"))
	token, err := r.token(i)
	if err != nil {
		return err
	}
	// A node has an address of its own, and members limit unauthenticated callers by address.
	d := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 2, byte(i>>8), byte(i))}}
	conf := agent.Config{
		Servers: token.Addresses, Pin: token.Pin, KeyFile: key, Log: r.log.With("agent", i),
		Credential: agent.JoinTokens(func() (nodeattestor.Token, error) { return r.token(i) }),
		Dial:       func(ctx context.Context, addr string) (net.Conn, error) { return d.DialContext(ctx, "tcp", addr) },
	}
	if dir := cluster.StateDir(r.dir, fmt.Sprint(i)); dir != "none" {
		conf.StateDir = dir
	}
	a, err := agent.New(conf)
	if err != nil {
		return err
	}
	for k := range workloadsEach {
		all.Go(func() { r.workload(ctx, a, workloadName(i, k), workloadSelectors(i, k)[0]) })
	}
	all.Go(func() {
		for pause(ctx, time.Second/2) {
			r.setHealth(i, a.Ready())
		}
	})
	return a.Run(ctx)
}

func (r *rack) token(i int) (nodeattestor.Token, error) {
	raw, err := os.ReadFile(filepath.Join(r.dir, fmt.Sprint(i, ".join")))
	if err != nil {
		return nodeattestor.Token{}, fmt.Errorf("reading the join token: %w", err)
	}
	return nodeattestor.ParseToken(strings.TrimSpace(string(raw)))
}

// workload holds a stream, and opens it anew when it ends, as a program with go-spiffe does. Now and then its identity
// is asked for by a new caller, such as another process of the same program.
func (r *rack) workload(ctx context.Context, a *agent.Agent, name, selector string) {
	key := sha256.Sum256([]byte(name))
	w := attestor.Workload{
		Key:      hex.EncodeToString(key[:]),
		Evidence: identity.Evidence{Selectors: []identity.Selector{identity.Selector(selector)}},
	}
	attest := func(context.Context) (*attestor.Workload, error) {
		out := w
		return &out, nil
	}
	var callers sync.WaitGroup
	defer callers.Wait()
	callers.Go(func() {
		for pause(ctx, callEvery/2+rand.N(callEvery)) {
			r.call(ctx, a, attest, name)
		}
	})
	for last := ""; ctx.Err() == nil; pause(ctx, time.Second/2) {
		err := a.Updates(ctx, attest, func(u *identity.Update) error {
			last = ""
			if !r.serves(has, name, u) {
				callers.Go(func() { r.call(ctx, a, attest, name) })
			}
			return nil
		})
		if ctx.Err() == nil && err.Error() != last {
			last = err.Error()
			r.tell(notice{Event: lost, Who: name, Why: last})
		}
	}
}

// call asks for a workload's identity as a new caller does. It retries after an expired SVID: the clock may have been
// set after the agent looked at it.
func (r *rack) call(ctx context.Context, a *agent.Agent, attest attestor.Func, name string) {
	for try := range 2 {
		u, err := a.Current(ctx, attest)
		if err != nil || r.serves(given, name, u) {
			return
		}
		if try == 1 {
			r.serves(expired, name, u)
		}
	}
}

// serves prints the SVIDs that the agent gave to a workload, and reports whether they were valid.
func (r *rack) serves(event, name string, u *identity.Update) bool {
	n := notice{Event: event, Who: name}
	for _, s := range u.SVIDs {
		n.IDs = append(n.IDs, s.ID.String())
		if s.NotBefore.After(n.From) {
			n.From = s.NotBefore
		}
		if n.Until.IsZero() || s.NotAfter.Before(n.Until) {
			n.Until = s.NotAfter
		}
	}
	r.tell(n)
	return len(u.SVIDs) == 0 || time.Now().Before(n.Until)
}
