package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/bench/gauge"
	"countersign.io/countersign/integration/cluster"
)

// absence is all members away until every SVID of the fleet has ended, and back.
type absence struct {
	begun, over atomic.Bool

	mu    sync.Mutex // guards what follows
	from  time.Time  // when the members were started again
	waits []time.Duration
}

// back notes that a workload has an SVID again.
func (o *absence) back() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.waits = append(o.waits, time.Since(o.from))
}

func (o *absence) count() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	return len(o.waits)
}

// fleetBack kills all members until nobody has anything that lives, and starts them: all agents attest anew, at once.
func (b *bench) fleetBack(ctx context.Context, f *fleet) error {
	r := b.result("fleet-back")
	o := &f.away
	revision, err := f.revision(ctx)
	if err != nil {
		return err
	}
	o.begun.Store(true)
	for _, m := range f.s.c.Members {
		m.Kill()
	}
	b.say("all members are away, until the last SVID has ended")
	pause(ctx, fleetTTL+5*time.Second)
	if err := f.awaitBackoff(ctx); err != nil {
		return err
	}
	// Short lifetimes have made two minutes stand for an outage of an hour. The return is measured in real time, where
	// no SVID is due again after a minute.
	if err := f.replaceSetting(fleetYAML, ""); err != nil {
		return err
	}
	ownBefore, err := gauge.CPU(os.Getpid())
	if err != nil {
		return err
	}
	handshakes, meter := f.handshakes.Load(), gauge.Signing()
	defer meter.Signature()
	o.mu.Lock()
	o.from = time.Now()
	o.mu.Unlock()
	o.over.Store(true)
	for _, m := range f.s.c.Members {
		if err := f.s.c.LaunchMember(m); err != nil {
			return err
		}
		if err := f.s.yieldToAgents(m); err != nil {
			return err
		}
	}
	want, unready, up := int(f.live.Load()), 0, map[string]bool{}
	said := time.Now()
	var connected time.Duration // until all agents were
	for end := time.Now().Add(2 * time.Minute); o.count() < want && time.Now().Before(end) &&
		ctx.Err() == nil; pause(ctx, time.Second) {
		if time.Since(said) > 5*time.Second {
			said = time.Now()
			b.say("%d of %d workloads are back", o.count(), want)
		}
		if connected == 0 && f.allConnected() {
			connected = time.Since(o.from)
		}
		for _, m := range f.s.c.Members {
			if ready(ctx, m.Health) {
				up[m.Name] = true
			} else if up[m.Name] {
				unready++
			}
		}
	}
	if connected == 0 {
		connected = time.Since(o.from)
	}
	cpu, err := gauge.CPU(f.s.memberPIDs()...)
	own, ownErr := gauge.CPU(os.Getpid())
	if err := errors.Join(err, ownErr); err != nil {
		return err
	}
	after, err := f.revision(ctx)
	if err != nil {
		return err
	}
	agents := float64(len(f.agents))
	each, shaken, writes := us(cpu)/agents, float64(f.handshakes.Load()-handshakes)/agents, float64(after-revision)
	o.mu.Lock()
	defer o.mu.Unlock()
	if len(o.waits) == 0 {
		return fmt.Errorf("nobody came back")
	}
	if len(up) < len(f.s.c.Members) {
		return fmt.Errorf("only %d members became ready", len(up))
	}
	slices.Sort(o.waits)
	last := o.waits[len(o.waits)-1].Seconds()
	r.add(check{got: float64(want - len(o.waits)), bar: 0.5}, "%d of %d workloads are back", len(o.waits), want)
	r.add(check{got: last, bar: 15, moonshot: 10}, "the last waited %.0f s", last)
	r.add(check{}, "all agents were connected after %.0f s", min(connected.Seconds(), last))
	r.add(check{got: each / 1000, bar: 3}, "CPU for each agent: %.1f ms of the members', and %.1f ms of its own",
		each/1000, ms(own-ownBefore)/agents)
	r.add(check{got: float64(unready), bar: 0.5}, "once up, members were not ready %d times", unready)
	r.note("half of them waited less than %.0f s, 99 %% less than %.0f s, from before the members' start; "+
		"the agents are on the same cores", o.waits[len(o.waits)/2].Seconds(), o.waits[len(o.waits)*99/100].Seconds())
	r.note("an agent made %.2f handshakes, and Raft's log grew by %.0f entries in all; the CPU is %s for each agent, "+
		"and includes the members' start and the workloads' SVIDs", shaken, writes, sigs(each, meter.Signature()))
	b.sample("FleetBack", len(o.waits), last, "last-s", o.waits[len(o.waits)/2].Seconds(), "p50-s",
		float64(unready), "not-ready", each, "members-cpu-us/agent", shaken, "handshakes/agent", writes, "writes")
	return nil
}

func (f *fleet) allConnected() bool {
	for i := range f.agents {
		if f.agents[i].Load().Ready() != nil {
			return false
		}
	}
	return true
}

// revision returns that of the replicated state.
func (f *fleet) revision(ctx context.Context) (uint64, error) {
	conn, stop, err := f.s.c.Members[0].AdminConn() // an earlier connection may be waiting out its backoff
	if err != nil {
		return 0, err
	}
	defer stop()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	status, err := conn.Status(ctx, &adminv1.Empty{}, grpc.WaitForReady(true))
	if err != nil {
		return 0, fmt.Errorf("asking for the revision: %w", err)
	}
	return status.Revision, nil
}

// countedConn counts a connection once a member has answered its ClientHello with more than an alert.
type countedConn struct {
	net.Conn
	handshakes *atomic.Int64
	read       int
}

func (c *countedConn) Read(b []byte) (int, error) {
	const alert = 7 // bytes
	n, err := c.Conn.Read(b)
	if c.read <= alert && c.read+n > alert {
		c.handshakes.Add(1)
	}
	c.read += n
	return n, err
}

// awaitBackoff waits until the agents have reached their longest backoff, as they would early in an hour's outage. In
// one process, their first quick retries take minutes.
func (f *fleet) awaitBackoff(ctx context.Context) error {
	const window = 5 * time.Second
	calmDials := int64(len(f.agents)*len(f.servers)) * 3 / 4 // at that backoff, at most two thirds try in a window
	for range 60 {
		before := f.dials.Load()
		if pause(ctx, window); f.dials.Load()-before < calmDials {
			return ctx.Err()
		}
	}
	return errors.New("the agents' retries have not slowed down: the machine is too busy")
}

// niceSteps is how far yieldToAgents lowers a member's priority by default.
const niceSteps = 10

// yieldToAgents puts a member b.nice steps behind this process. Real agents have processors of their own. As one
// process beside three members they would get a quarter of the machine, and the run would measure their starvation.
// Five steps give them half, which they need all of: 5,000 agents then wait seconds whenever a goroutine wakes.
func (b *bench) yieldToAgents(m *cluster.Member) error {
	own, err := syscall.Getpriority(syscall.PRIO_PROCESS, 0) // the system call returns 20 minus nice
	if err == nil {
		err = syscall.Setpriority(syscall.PRIO_PGRP, m.PID(), 20-own+b.nice)
	}
	if err != nil {
		return fmt.Errorf("changing the priority of %s: %w", m.Name, err)
	}
	return nil
}

// replaceSetting replaces a line of the members' settings, for their next start.
func (f *fleet) replaceSetting(old, with string) error {
	for _, m := range f.s.c.Members {
		file := filepath.Join(m.Dir, "server.yaml")
		settings, err := os.ReadFile(file)
		if err != nil {
			return err
		}
		if err := os.WriteFile(file, bytes.Replace(settings, []byte(old), []byte(with), 1), 0o600); err != nil {
			return err
		}
	}
	return nil
}

// ready asks a member once.
func ready(ctx context.Context, health string) bool {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+health+"/ready", nil)
	if err != nil {
		return false
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return false
	}
	res.Body.Close()
	return res.StatusCode == http.StatusOK
}
