package main

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"os"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/agent"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/bench/caller"
	"countersign.io/countersign/integration/bench/gauge"
)

const (
	fleetAgents, fleetWorkloads = 5000, 2 // workloads of each
	// fleetYAML makes every SVID, the agents' too, live a thirtieth of its default time.
	fleetYAML  = "x509_ttl: 2m\n"
	fleetTTL   = 2 * time.Minute
	fleetSpeed = 30
)

// fleet is many agents in this process. Its counters may be used from any goroutine.
type fleet struct {
	s       *stage
	pin     string
	servers []string
	direct  map[string]string                    // what agents dial in place of an advertised address
	each    int                                  // workloads of each agent
	account func(workload int) (ns, name string) // a workload's service account
	// agents and held are by number, and nil until the agent runs or the workload has an SVID
	agents []atomic.Pointer[agent.Agent]
	held   []atomic.Pointer[identity.Update]

	said    *complaints
	dials   atomic.Int64 // connections that agents have begun
	live    atomic.Int64 // workloads with an SVID
	updates atomic.Int64 // SVIDs received after the first of each
	lost    atomic.Int64 // streams that ended once there were SVIDs on them
	why     atomic.Pointer[error]
	expired atomic.Int64 // workloads that were given nothing newer in time
	away    absence

	handshakes atomic.Int64 // that members have answered
}

// fleet measures what many small nodes cost the members: connections, streams and renewals.
func (b *bench) fleet(ctx context.Context, s *stage) error {
	// thousands of agents share this process: theirs is not the memory that counts
	defer debug.SetGCPercent(debug.SetGCPercent(400))
	agents := b.n(fleetAgents, 200)
	f, err := newFleet(ctx, s, agents, fleetWorkloads)
	if err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	begin := time.Now()
	if err := f.start(ctx, &wg); err != nil {
		return err
	}
	ramp := time.Since(begin)
	b.say("%d workloads on %d agents are live after %.0f s", f.live.Load(), agents, ramp.Seconds())
	pids := s.memberPIDs()
	before, err := gauge.CPU(pids...)
	if err != nil {
		return err
	}
	own, err := gauge.CPU(os.Getpid())
	if err != nil {
		return err
	}
	from, updates, meter := time.Now(), f.updates.Load(), gauge.Signing()
	pause(ctx, time.Duration(b.n(66, 10))*time.Second) // over every renewal once: half-life and its jitter
	window, signature := time.Since(from), meter.Signature()
	after, err := gauge.CPU(pids...)
	if err != nil {
		return err
	}
	ownAfter, err := gauge.CPU(os.Getpid())
	if err != nil {
		return err
	}
	cores, agentCores := (after-before).Seconds()/window.Seconds(), (ownAfter-own).Seconds()/window.Seconds()
	r := b.result("fleet")
	var largest gauge.Memory
	for _, m := range s.c.Members {
		x, err := gauge.MemoryOf(m.PID())
		if err != nil {
			return err
		}
		largest = largest.Max(x)
		b.result("fleet-memory").note("%s: %v, peak %.0f resident", m.Name, x, x.Peak)
	}
	b.result("fleet-memory").add(check{got: largest.Anon, bar: 150}, "%v", largest)
	renewals := f.updates.Load() - updates
	b.sample("Fleet", int(f.live.Load()), cores, "members-cpu-cores", agentCores, "agents-cpu-cores", largest.Anon,
		"member-MiB", float64(renewals)/window.Seconds(), "renewals/s", ramp.Seconds(), "start-s",
		float64(f.lost.Load()), "lost")
	if !b.quick { // every renewal was due, and those that are late would have cost too
		cores *= max(1, float64(f.live.Load())/float64(max(renewals, 1)))
	}
	perRenewal := us(after-before) / float64(max(renewals, 1))
	r.add(check{got: perRenewal / signature, bar: 12}, "%s (%s us)", sigs(perRenewal, signature), figure(perRenewal))
	r.note("%d workloads on %d agents, renewing %d times as often as by default: all members together %.0f %% of "+
		"one core", f.live.Load(), agents, fleetSpeed, 100*cores)
	r.add(check{got: float64(f.lost.Load() + f.expired.Load()), bar: 0.5}, "%d identities lost",
		f.lost.Load()+f.expired.Load())
	if want := f.live.Load() * 9 / 10; !b.quick && renewals < want {
		return fmt.Errorf(
			"only %d of %d renewals came in %.0f s: the machine was too busy for the agents (%.1f cores)",
			renewals, f.live.Load(), window.Seconds(), agentCores)
	}
	r.note("attested, connected and issued within %.0f s, the agents on the same cores; then %d renewals in %.0f s, "+
		"not counting each agent's own SVID; the agents took %.0f %% of a core",
		ramp.Seconds(), renewals, window.Seconds(), 100*agentCores)
	if p := f.why.Load(); p != nil {
		r.note("the first loss: %v", *p)
	}
	if !b.only.MatchString("fleet-back") {
		return nil
	}
	return b.fleetBack(ctx, f)
}

func newFleet(ctx context.Context, s *stage, agents, each int) (*fleet, error) {
	raw, err := s.c.Admin(ctx, "token", "create", "--agent")
	if err != nil {
		return nil, err
	}
	t, err := node.ParseToken(strings.TrimSpace(raw))
	if err != nil {
		return nil, err
	}
	f := &fleet{
		s: s, pin: t.Pin, each: each, said: newComplaints(),
		account: func(n int) (string, string) { return "shop", fmt.Sprint("app-", n%each) },
		agents:  make([]atomic.Pointer[agent.Agent], agents),
		held:    make([]atomic.Pointer[identity.Update], agents*each),
	}
	for _, m := range s.c.Members {
		f.servers = append(f.servers, m.Address)
	}
	return f, nil
}

// start brings the agents up, some at a time, and returns when every workload is live. A slow machine may take as long
// as it needs; only a start that stands still fails.
func (f *fleet) start(ctx context.Context, wg *sync.WaitGroup) error {
	slots := make(chan struct{}, 48)
	failed := make(chan error, 1)
	takeSlot := func() error {
		select {
		case slots <- struct{}{}:
			return nil
		case err := <-failed:
			return err
		case <-time.After(time.Minute):
			return fmt.Errorf("%d workloads are live, and no further agent got ready in a minute", f.live.Load())
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	for i := range f.agents {
		tokens, err := f.tokens(i)
		if err != nil {
			return err
		}
		if err := takeSlot(); err != nil {
			return err
		}
		wg.Go(func() {
			if err := f.run(ctx, i, tokens, func() { <-slots }); err != nil {
				select {
				case failed <- err:
				default:
				}
			}
		})
	}
	for range cap(slots) { // the last are live too
		if err := takeSlot(); err != nil {
			return err
		}
	}
	return nil
}

// nodeTokens are the tokens of the pods on one node.
type nodeTokens struct {
	agent     string
	workloads []string
}

func (f *fleet) tokens(i int) (t nodeTokens, err error) {
	node := fmt.Sprint("node-", i)
	t.agent, err = f.s.iss.Token(agentNamespace, agentAccount, node)
	t.workloads = make([]string, f.each)
	for k := 0; k < f.each && err == nil; k++ {
		ns, name := f.account(i*f.each + k)
		t.workloads[k], err = f.s.iss.Token(ns, name, node)
	}
	return t, err
}

// run is one agent on a node of its own until ctx ends. live is called once all its workloads have SVIDs.
func (f *fleet) run(ctx context.Context, i int, tokens nodeTokens, live func()) error {
	// A node has an address of its own, and members limit strangers by address.
	d := &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 1, byte(i>>8), byte(i))}}
	a, err := agent.New(agent.Config{
		Servers: f.servers, Pin: f.pin, Log: slog.New(f.said),
		Credential: agent.KubeToken(kubeCluster, func() ([]byte, error) { return []byte(tokens.agent), nil }),
		Dial: func(ctx context.Context, addr string) (net.Conn, error) {
			f.dials.Add(1)
			conn, err := d.DialContext(ctx, "tcp", cmp.Or(f.direct[addr], addr))
			if err != nil {
				return nil, err
			}
			return &countedConn{Conn: conn, handshakes: &f.handshakes}, nil
		},
	})
	if err != nil {
		return err
	}
	f.agents[i].Store(a)
	var first, all sync.WaitGroup
	all.Go(func() {
		// What workloads ask before their agent is connected reaches no member, and would only burden this process.
		for wait := 5 * time.Millisecond; a.Ready() != nil && ctx.Err() == nil; wait = min(2*wait, time.Second/2) {
			pause(ctx, wait)
		}
		for k, token := range tokens.workloads {
			first.Add(1)
			all.Go(func() { f.workload(ctx, a, i*f.each+k, token, first.Done) })
		}
		first.Wait()
		live()
	})
	err = a.Run(ctx)
	all.Wait()
	return err
}

// workload holds a stream at the agent, and opens it anew when it ends.
func (f *fleet) workload(ctx context.Context, a *agent.Agent, n int, token string, live func()) {
	attest := caller.Pod(fmt.Sprint("pod-", n), func() ([]byte, error) { return []byte(token), nil })
	had := false
	var expires time.Time
	var waits time.Duration
	after := false // the outage
	for ctx.Err() == nil {
		err := a.Updates(ctx, attest, func(u *identity.Update) error {
			if was := f.held[n].Swap(u); had {
				if !bytes.Equal(was.SVIDs[0].Chain[0], u.SVIDs[0].Chain[0]) { // else only the bundle is new
					f.updates.Add(1)
				}
				if time.Now().After(expires) {
					f.expired.Add(1)
				}
			} else {
				had = true
				f.live.Add(1)
				live()
			}
			if waits = 0; !after && f.away.over.Load() {
				after = true
				f.away.back()
			}
			expires = u.SVIDs[0].NotAfter
			return nil
		})
		if ctx.Err() != nil {
			break
		}
		if had && !f.away.begun.Load() {
			f.lost.Add(1)
			f.why.CompareAndSwap(nil, &err)
		}
		pause(ctx, 100*time.Millisecond+waits)
		if !had || f.away.begun.Load() { // as clients of the Workload API do: ever more slowly
			waits = min(2*waits+100*time.Millisecond, 5*time.Second)
		}
	}
	if !had {
		live()
	}
}
