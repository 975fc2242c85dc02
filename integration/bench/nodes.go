package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/integration/bench/gauge"
)

// This file measures a fleet of real agent processes. The same code measures Countersign and SPIRE, which differ only
// in how they implement fleetProduct.

const (
	nodesRestKey, nodesChangeKey, nodesRestartKey = "nodes-rest", "nodes-change", "nodes-restart"

	entriesPerNode = 100
	// usedPerNode is how many of a node's entries match this process. The others are of workloads that do not run.
	usedPerNode = 20
)

var nodesKeys = []string{nodesRestKey, nodesChangeKey, nodesRestartKey}

// fleetProduct is the servers and agents of Countersign or of SPIRE.
type fleetProduct interface {
	// startNodes creates the entries that nodeEntry describes, starts the agents, and returns them.
	startNodes(ctx context.Context, n int) ([]fleetNode, error)
	serverPIDs() []int
	// createEverywhere gives this process an identity on every node, with one entry.
	createEverywhere(ctx context.Context, path string) error
	stopServers()
	// launchServers does not wait for them.
	launchServers() error
}

type fleetNode struct {
	pid      int
	endpoint string
}

// nodeEntry returns the ID's path and the user of a node's entry.
func nodeEntry(node, i int) (path string, uid int) {
	if uid = os.Getuid(); i >= usedPerNode {
		uid += i
	}
	return fmt.Sprintf("/node/%d/service/%d", node, i), uid
}

// nodeFleet is one product's fleet, with an open stream at each agent.
type nodeFleet struct {
	*bench
	fleetProduct
	name   string        // in the names of samples
	period time.Duration // of the product's polling; zero: it pushes
	report func(key, text string)

	agents  []int // their PIDs
	streams []*watcher
	atRest  fleetCPU // in each second
}

// fleetCPU is the CPU time of all servers and of all agents, in milliseconds.
type fleetCPU struct {
	servers, agents float64
	each            [maxServers]float64 // of servers, in the order of serverPIDs
}

const maxServers = 3

// plus returns c + factor*d.
func (c fleetCPU) plus(factor float64, d fleetCPU) fleetCPU {
	c.servers, c.agents = c.servers+factor*d.servers, c.agents+factor*d.agents
	for i := range c.each {
		c.each[i] += factor * d.each[i]
	}
	return c
}

// eachServer lists the servers' shares, the largest first. It is empty for a single server.
func (f *nodeFleet) eachServer(c fleetCPU) string {
	shares := c.each[:len(f.serverPIDs())]
	if len(shares) == 1 {
		return ""
	}
	var texts []string
	for _, share := range slices.Backward(slices.Sorted(slices.Values(shares))) {
		texts = append(texts, figure(max(0, share)))
	}
	return " (" + strings.Join(texts, " + ") + ")"
}

func (f *nodeFleet) cpu() (c fleetCPU, _ error) {
	for i, pid := range f.serverPIDs() {
		server, err := gauge.CPU(pid)
		if err != nil {
			return c, err
		}
		c.each[i], c.servers = ms(server), c.servers+ms(server)
	}
	agents, err := gauge.CPU(f.agents...)
	c.agents = ms(agents)
	return c, err
}

// extraCPU returns what the fleet has used since before, beyond what it uses at rest in that time.
func (f *nodeFleet) extraCPU(before fleetCPU, since time.Time) (fleetCPU, error) {
	now, err := f.cpu()
	used := now.plus(-1, before).plus(-time.Since(since).Seconds(), f.atRest)
	used.servers, used.agents = max(0, used.servers), max(0, used.agents)
	return used, err
}

func (f *nodeFleet) measure(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx) // ends the streams
	defer cancel()
	nodes, err := f.startNodes(ctx, f.n(100, 5))
	if err != nil {
		return err
	}
	for _, node := range nodes {
		if err := f.openStream(ctx, node); err != nil {
			return fmt.Errorf("opening a stream at %s: %w", node.endpoint, err)
		}
	}
	f.say("%d agents have their SVIDs", len(nodes))
	if err := f.rest(ctx); err != nil {
		return err
	}
	if f.only.MatchString(nodesChangeKey) {
		if err := f.repeat(ctx, nodesChangeKey, "Change", f.n(5, 2), f.change); err != nil {
			return err
		}
	}
	if f.only.MatchString(nodesRestartKey) {
		return f.repeat(ctx, nodesRestartKey, "Restart", f.n(3, 1), f.restart)
	}
	return nil
}

func (f *nodeFleet) openStream(ctx context.Context, node fleetNode) error {
	conn, client, err := workloadAPI(node.endpoint)
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { conn.Close() })
	limit, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	return eventually(limit, 200*time.Millisecond, func() error {
		w, err := watch(ctx, client)
		if err == nil {
			_, err = w.await(limit, time.Minute, func(ids []string) bool { return len(ids) == usedPerNode })
		}
		if err == nil {
			f.agents, f.streams = append(f.agents, node.pid), append(f.streams, w)
		}
		return err
	})
}

// rest reads the memory after two minutes, by when Go has collected the garbage of the start.
func (f *nodeFleet) rest(ctx context.Context) error {
	pause(ctx, time.Duration(f.n(65, 2))*time.Second)
	began := time.Now()
	before, err := f.cpu()
	if err != nil {
		return err
	}
	pause(ctx, time.Duration(f.n(60, 5))*time.Second)
	used, err := f.extraCPU(before, began)
	if err != nil {
		return err
	}
	seconds, n := time.Since(began).Seconds(), float64(len(f.agents))
	f.atRest = fleetCPU{}.plus(1/seconds, used)
	servers, err := totalMemory(f.serverPIDs())
	if err != nil {
		return err
	}
	agents, err := totalMemory(f.agents)
	if err != nil {
		return err
	}
	agent := gauge.Memory{Anon: agents.Anon / n, RSS: agents.RSS / n}
	f.sample(f.name+"NodesAtRest", len(f.agents), f.atRest.servers, "server-millicores", servers.Anon,
		"server-anon-MiB", f.atRest.agents/n, "agent-millicores", agent.Anon, "agent-anon-MiB")
	f.report(nodesRestKey, fmt.Sprintf("servers: %s millicores%s, %v; an agent: %s millicores, %v",
		figure(f.atRest.servers), f.eachServer(f.atRest), servers, figure(f.atRest.agents/n), agent))
	return ctx.Err()
}

func totalMemory(pids []int) (total gauge.Memory, err error) {
	for _, pid := range pids {
		m, err := gauge.MemoryOf(pid)
		if err != nil {
			return total, err
		}
		total.Anon, total.RSS = total.Anon+m.Anon, total.RSS+m.RSS
	}
	return total, nil
}

// fleetEvent ends when every node has the identity with path.
type fleetEvent struct {
	began  time.Time
	before fleetCPU
	path   string
}

// repeat reports the median time of some events, and their mean CPU time, which periodic work disturbs less.
func (f *nodeFleet) repeat(ctx context.Context, key, name string, n int,
	begin func(context.Context) (fleetEvent, error)) error {
	var took []float64
	var mean fleetCPU
	for range n {
		if f.period > 0 { // or each event would come just after a poll
			pause(ctx, rand.N(f.period))
		}
		e, err := begin(ctx)
		if err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
		last, err := f.lastArrival(ctx, e.path)
		if err != nil {
			return fmt.Errorf("%s: %w", key, err)
		}
		pause(ctx, time.Second) // for acknowledgements and audit records
		used, err := f.extraCPU(e.before, e.began)
		if err != nil {
			return err
		}
		took = append(took, last.Sub(e.began).Seconds())
		slices.Sort(used.each[:len(f.serverPIDs())]) // by rank, because a restart may move the leader
		mean = mean.plus(1/float64(n), used)
		f.sample(f.name+"Nodes"+name, len(f.agents), last.Sub(e.began).Seconds(), "s", used.servers, "server-cpu-ms",
			slices.Max(used.each[:]), "busiest-server-cpu-ms", used.agents, "agents-cpu-ms")
	}
	f.report(key, fmt.Sprintf("%s s; CPU: servers %s ms%s, an agent %s ms", figure(spreadOf(took).p50),
		figure(mean.servers), f.eachServer(mean), figure(mean.agents/float64(len(f.agents)))))
	return nil
}

// lastArrival fails if a stream has ended, as it must not even while the servers are down.
func (f *nodeFleet) lastArrival(ctx context.Context, path string) (last time.Time, err error) {
	for i, w := range f.streams {
		at, err := w.await(ctx, 2*time.Minute, func(ids []string) bool {
			return slices.Contains(ids, "spiffe://"+trustDomain+path)
		})
		if err != nil {
			return last, fmt.Errorf("at agent %d: %w", i+1, err)
		}
		if at.After(last) {
			last = at
		}
	}
	return last, nil
}

func newPath() string { return fmt.Sprint("/everywhere/", time.Now().UnixNano()) }

func (f *nodeFleet) change(ctx context.Context) (e fleetEvent, err error) {
	if e.before, err = f.cpu(); err != nil {
		return e, err
	}
	e.began, e.path = time.Now(), newPath()
	return e, f.createEverywhere(ctx, e.path)
}

// restart ends with a new entry, because only that shows for both products that each agent is served again.
func (f *nodeFleet) restart(ctx context.Context) (e fleetEvent, err error) {
	f.stopServers()
	agents, err := gauge.CPU(f.agents...)
	if err != nil {
		return e, err
	}
	e.began, e.before = time.Now(), fleetCPU{agents: ms(agents)}
	if err := f.launchServers(); err != nil {
		return e, err
	}
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	err = eventually(ctx, 50*time.Millisecond, func() error {
		e.path = newPath() // a call that failed may have created its entry
		return f.createEverywhere(ctx, e.path)
	})
	return e, err
}
