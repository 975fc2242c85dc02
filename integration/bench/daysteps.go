package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/bench/gauge"
	"countersign.io/countersign/integration/cluster"
)

// write creates or updates the first n entries by 64 writers, at the given member.
func (d *day) write(ctx context.Context, member, n int, change func(i int, e *adminv1.Entry)) error {
	var conns [4]adminv1.AdminClient
	for i := range conns {
		c, stop, err := d.c.Members[member].AdminConn()
		if err != nil {
			return err
		}
		defer stop()
		conns[i] = c
	}
	return each(ctx, 0, n, writers, func(ctx context.Context, k int) error {
		i := k%d.out.agents*d.f.each + k/d.out.agents // a controller does not go node by node
		c, e := conns[k%len(conns)], new(adminv1.Entry)
		proto.Merge(e, d.entries[i])
		change(i, e)
		call := c.UpdateEntry
		if e.Id == "" {
			call = c.CreateEntry
		}
		for ; ; pause(ctx, 10*time.Millisecond) {
			got, err := call(ctx, e)
			if err == nil {
				d.entries[i] = got
				return nil
			}
			if status.Code(err) != codes.Unavailable || ctx.Err() != nil {
				return fmt.Errorf("writing the entry of %s: %w", e.SpiffeId, err)
			}
			e.Revision = 0 // the write may have been applied, and its answer lost with the leader
		}
	})
}

// awaitEntries waits until every workload holds an SVID of its own entry as that is now.
func (d *day) awaitEntries(ctx context.Context) error {
	return d.await(ctx, "workloads to have an SVID of their entry", len(d.entries), d.follows)
}

func (d *day) follows(workload int) bool {
	u, e := d.f.held[workload].Load(), d.entries[workload]
	return u != nil && len(u.SVIDs) == 1 && u.SVIDs[0].EntryRevision == e.Revision &&
		u.SVIDs[0].ID.String() == e.SpiffeId
}

// createEntries gives each workload an entry of its own, which is more than most clusters have.
func (d *day) createEntries(ctx context.Context, _ *step) error {
	leader, err := d.leader(ctx)
	if err != nil {
		return err
	}
	return d.write(ctx, leader, len(d.entries), func(i int, e *adminv1.Entry) {
		ns, name := d.f.account(i)
		e.SpiffeId = fmt.Sprintf("spiffe://%s/day/%s/%s", trustDomain, ns, name)
		e.Selectors = []string{"k8s:cluster:" + kubeCluster, "k8s:ns:" + ns, "k8s:sa:" + name}
		e.ManagedBy, e.X509Ttl = "workloadidentity/"+kubeCluster+"/"+name, durationpb.New(time.Hour)
	})
}

// startAll starts every agent in the same instant, none of them known to the members. They run until life ends.
func (d *day) startAll(ctx, life context.Context, tokens []nodeTokens, s *step) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	begin, waits := time.Now(), make(chan float64, len(tokens))
	for i, t := range tokens {
		d.running.Go(func() {
			if err := d.f.run(life, i, t, func() { waits <- time.Since(begin).Seconds() }); err != nil {
				fail(err)
			}
		})
	}
	if err := d.awaitEntries(ctx); err != nil {
		return err
	}
	var all []float64
	for range tokens {
		all = append(all, <-waits)
	}
	s.detail = fmt.Sprintf("half of the nodes were served after %s s", figure(spreadOf(all).p50))
	return nil
}

// rest is a time in which no SVID is due.
func (d *day) rest(ctx context.Context, _ *step) error {
	const keepAlive = 10 * time.Second // each agent sends one; those of a few agents are too little to wait for
	pause(ctx, min(2*time.Second+time.Duration(d.out.agents)*20*time.Millisecond, keepAlive))
	for _, pid := range d.memberPIDs() {
		m, err := gauge.MemoryOf(pid)
		if err != nil {
			return err
		}
		d.out.rest = d.out.rest.Max(m)
	}
	return nil
}

// kill kills a member, and waits until its agents are at the others.
func (d *day) kill(ctx context.Context, m *cluster.Member) error {
	leader, err := d.leader(ctx)
	if err = errors.Join(err, d.gone.add(ctx, m)); err != nil {
		return err
	}
	if d.c.Members[leader] == m {
		d.out.elections--
	}
	m.Kill()
	return d.await(ctx, "agents to be at another member", len(d.f.agents), func(i int) bool {
		at := d.f.agents[i].Load().Status().Member
		return at != "" && at != m.Address
	})
}

func (d *day) revive(ctx context.Context, m *cluster.Member) error {
	if err := d.c.LaunchMember(m); err != nil {
		return err
	}
	d.watchMemory(m.Process)
	return errors.Join(d.yieldToAgents(m), d.c.WaitReady(ctx, m))
}

// hourYAML is the members' setting until shortenLifetimes. No SVID falls due by then, so a step has only its own work.
const hourYAML = "x509_ttl: 1h\n"

// shortenLifetimes restarts one member after the other with the lifetime of the steady state. Agents and workloads get
// it in the taint.
func (d *day) shortenLifetimes(ctx context.Context, s *step) error {
	if err := d.f.replaceSetting(hourYAML, fmt.Sprintf("x509_ttl: %v\n", d.out.ttl)); err != nil {
		return err
	}
	most := 0
	for _, m := range d.c.Members {
		if err := d.kill(ctx, m); err != nil {
			return err
		}
		most = max(most, d.mostAgents())
		if err := d.revive(ctx, m); err != nil {
			return err
		}
	}
	s.detail = fmt.Sprintf("one member had up to %d of %d agents", most, len(d.f.agents))
	return nil
}

// mostAgents returns how many agents the busiest member has.
func (d *day) mostAgents() (most int) {
	at := map[string]int{}
	for i := range d.f.agents {
		member := d.f.agents[i].Load().Status().Member
		at[member]++
		most = max(most, at[member])
	}
	return most
}

// loseMember kills the leader, changes one entry in a hundred without it, and starts it again.
func (d *day) loseMember(ctx context.Context, s *step) error {
	leader, err := d.leader(ctx)
	if err != nil {
		return err
	}
	m, begin := d.c.Members[leader], time.Now()
	if err := d.kill(ctx, m); err != nil {
		return err
	}
	moved := time.Since(begin)
	if err := d.write(ctx, (leader+1)%len(d.c.Members), max(len(d.entries)/100, 1), func(_ int, e *adminv1.Entry) {
		e.Hint = "changed"
	}); err != nil {
		return err
	}
	if err := d.awaitEntries(ctx); err != nil {
		return err
	}
	begin = time.Now()
	if err := d.revive(ctx, m); err != nil {
		return err
	}
	s.detail = fmt.Sprintf("its agents were at other members after %s s; it was ready %s s after its start",
		figure(moved.Seconds()), figure(time.Since(begin).Seconds()))
	return nil
}

// changeEntries changes every entry, to the members' default lifetime.
func (d *day) changeEntries(ctx context.Context, s *step) error {
	leader, err := d.leader(ctx)
	if err != nil {
		return err
	}
	begin := time.Now()
	if err := d.write(ctx, leader, len(d.entries), func(_ int, e *adminv1.Entry) {
		e.X509Ttl = nil
	}); err != nil {
		return err
	}
	written := time.Now()
	err = d.awaitEntries(ctx)
	s.detail = fmt.Sprintf("%s writes a second; the last SVID followed %s s after the last write",
		figure(float64(len(d.entries))/written.Sub(begin).Seconds()), figure(time.Since(written).Seconds()))
	return err
}

// signer is the ID of the X.509 authority that signs.
func (d *day) signer(ctx context.Context) (string, error) {
	leader, err := d.leader(ctx)
	if err != nil {
		return "", err
	}
	all, err := d.admins[leader].ListAuthorities(ctx, &adminv1.Empty{})
	if err != nil {
		return "", fmt.Errorf("listing the authorities: %w", err)
	}
	for _, a := range all.Authorities {
		if a.Kind == "x509" && a.State == "active" {
			return a.Id, nil
		}
	}
	return "", errors.New("no authority signs")
}

// trust calls the leader's Trust API.
func (d *day) trust(ctx context.Context, call func(adminv1.TrustClient) error) error {
	leader, err := d.leader(ctx)
	if err != nil {
		return err
	}
	conn, stop, err := d.c.Members[leader].Trust()
	if err != nil {
		return err
	}
	defer stop()
	return call(conn)
}

// follow watches the rotation as an operator does, until it is over or done says so.
func (d *day) follow(ctx context.Context, conn adminv1.TrustClient, done func(*adminv1.Rotation) bool) error {
	stream, err := conn.WatchRotation(ctx, &adminv1.RotationRequest{Kind: "x509"})
	var last, r *adminv1.Rotation
	for said := time.Now(); err == nil; {
		if r, err = stream.Recv(); err != nil {
			break
		}
		if last = r; r.Phase == "done" || done(r) {
			return nil
		}
		if time.Since(said) > 15*time.Second {
			said = time.Now()
			d.say("%s", waitsFor(r))
		}
	}
	return fmt.Errorf("%s: %w", waitsFor(last), err)
}

// rotate begins a rotation, and waits until the new root signs.
func (d *day) rotate(ctx context.Context, req *adminv1.RotateRequest) error {
	return d.trust(ctx, func(conn adminv1.TrustClient) error {
		if _, err := conn.Rotate(ctx, req); err != nil {
			return fmt.Errorf("beginning the rotation: %w", err)
		}
		return d.follow(ctx, conn, func(r *adminv1.Rotation) bool { return r.Phase == "revoke" })
	})
}

func waitsFor(r *adminv1.Rotation) string {
	g := r.GetGate()
	text := fmt.Sprintf("the rotation is in phase %q and waits for %d", r.GetPhase(), g.GetTotal()-g.GetReady())
	if w := g.GetWaiting(); len(w) > 0 {
		text += fmt.Sprintf(", such as %s: %s", w[0].Name, w[0].Because)
	}
	return text
}

// renewAll waits until every workload holds an SVID under the authority that signs.
func (d *day) renewAll(ctx context.Context, _ *step) error {
	signer, err := d.signer(ctx)
	if err != nil {
		return err
	}
	return d.await(ctx, "workloads to be under the new authority", len(d.entries), func(i int) bool {
		return d.f.held[i].Load().SVIDs[0].Authority == signer
	})
}

// drain waits until the members count no SVID under the old root, of workloads or of agents.
func (d *day) drain(ctx context.Context, s *step) error {
	if err := d.renewAll(ctx, s); err != nil {
		return err
	}
	return d.trust(ctx, func(conn adminv1.TrustClient) error {
		return d.follow(ctx, conn, func(r *adminv1.Rotation) bool { return r.Gate != nil && r.Gate.Svids == 0 })
	})
}

// renewOnce waits until every workload has renewed the SVID that it holds now.
func (d *day) renewOnce(ctx context.Context, _ *step) error {
	ends := make([]time.Time, len(d.entries))
	for i := range ends {
		ends[i] = d.f.held[i].Load().SVIDs[0].NotAfter
	}
	return d.await(ctx, "workloads to renew", len(ends), func(i int) bool {
		return d.f.held[i].Load().SVIDs[0].NotAfter.After(ends[i])
	})
}

// taintAll declares the authority compromised, while every workload's SVID has most of an hour left.
func (d *day) taintAll(ctx context.Context, s *step) error {
	old, err := d.signer(ctx)
	if err != nil {
		return err
	}
	begin := time.Now()
	if err := d.rotate(ctx, &adminv1.RotateRequest{Kind: "x509", Compromised: old}); err != nil {
		return err
	}
	signs := time.Since(begin)
	if err := d.drain(ctx, s); err != nil {
		return err
	}
	s.detail = fmt.Sprintf("the new authority signed after %s s; every SVID was under it after %s s",
		figure(signs.Seconds()), figure(time.Since(begin).Seconds()))
	return d.awaitRevocation(ctx, s)
}

// activate begins an ordinary rotation, and waits until every agent has the new root and that root signs.
func (d *day) activate(ctx context.Context, _ *step) error {
	return d.rotate(ctx, &adminv1.RotateRequest{Kind: "x509"})
}

// awaitRevocation waits until the rotation is over, and every workload's bundle has the new root alone.
//
// The simulated agents have no state folder, so they cannot vouch for what an earlier process may have handed out, and
// the rotation would wait an hour for that. So it gets a deadline, which is safe after drain.
func (d *day) awaitRevocation(ctx context.Context, _ *step) error {
	if err := d.trust(ctx, func(conn adminv1.TrustClient) error {
		_, err := conn.ChangeRotation(ctx, &adminv1.ChangeRotationRequest{
			Kind: "x509", UseDeadline: durationpb.New(time.Second),
		})
		if status.Code(err) == codes.FailedPrecondition { // it is over
			return nil
		}
		return err
	}); err != nil {
		return err
	}
	return d.await(ctx, "workloads to drop the old root", len(d.entries), func(i int) bool {
		u := d.f.held[i].Load()
		return len(u.Bundles[u.SVIDs[0].ID.TrustDomain()].X509) == 1
	})
}
