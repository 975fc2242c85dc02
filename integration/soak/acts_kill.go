package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"time"

	"countersign.io/countersign/integration/cluster"
)

const downtime = 6 * time.Second // the longest time that a killed process stays down

func killOne(ctx context.Context, w *world, r *rand.Rand) error {
	m := one(r, w.members())
	cut(m.Process)
	pause(ctx, upTo(r, downtime))
	return nil
}

func killLeader(ctx context.Context, w *world, r *rand.Rand) error {
	cut(w.leader(ctx, r).Process)
	pause(ctx, upTo(r, downtime))
	return nil
}

func killAll(ctx context.Context, w *world, r *rand.Rand) error {
	w.cutMembers()
	pause(ctx, upTo(r, downtime))
	return nil
}

func (w *world) cutMembers() {
	var all []*cluster.Process
	for _, m := range w.members() {
		all = append(all, m.Process)
	}
	cut(all...)
}

func (w *world) cutNodes() {
	var all []*cluster.Process
	for _, n := range w.nodes {
		all = append(all, n.Process, n.server.Process, n.client.Process)
	}
	for _, k := range w.racks {
		all = append(all, k.Process)
	}
	cut(all...)
}

func killAgents(ctx context.Context, w *world, r *rand.Rand) error {
	for _, n := range w.nodes {
		if r.IntN(2) == 0 {
			cut(n.Process)
		}
	}
	for _, k := range w.racks {
		if r.IntN(2) == 0 {
			cut(k.Process)
		}
	}
	pause(ctx, upTo(r, downtime))
	return nil
}

func stopLeader(ctx context.Context, w *world, r *rand.Rand) error {
	w.leader(ctx, r).Pause(time.Second + upTo(r, 8*time.Second))
	return nil
}

func restartInTurn(ctx context.Context, w *world, r *rand.Rand) error {
	for _, i := range r.Perm(len(w.members())) {
		if err := w.restart(ctx, w.members()[i]); err != nil {
			return err
		}
	}
	return nil
}

// restart stops a member cleanly, and waits until it is back.
func (w *world) restart(ctx context.Context, m *machine) error {
	m.Stop()
	if code := m.Code(); code != 0 {
		return &violation{fmt.Sprintf("%s was asked to end, and ended with exit code %d", m.Name, code)}
	}
	if err := w.launch(m); err != nil {
		return err
	}
	return w.WaitReady(ctx, m.Member)
}

// agentsOffTooLong reboots all nodes but one, which come back after their SVIDs' end.
func agentsOffTooLong(ctx context.Context, w *world, _ *rand.Rand) error {
	for _, n := range w.nodes[1:] {
		cut(n.Process, n.server.Process, n.client.Process)
	}
	for _, k := range w.racks {
		cut(k.Process)
	}
	w.loseStates(w.nodes[1:], w.racks)
	pause(ctx, w.ttl+10*time.Second)
	return nil
}

// Close ends everything, and leaves nothing outside of the run's folder.
func (w *world) Close() {
	w.Cluster.Close()
	w.edges.Close()
	w.loseStates(w.nodes, w.racks)
}

// loseStates deletes the agents' state on tmpfs, as a reboot does.
func (w *world) loseStates(all []*node, racks []*rackProcess) {
	for _, n := range all {
		if dir := cluster.StateDir(w.Dir, n.Name); dir != "none" {
			os.RemoveAll(dir)
		}
	}
	for _, k := range racks {
		w.account.stopped(k.workloads(), true)
		for i := k.first; i < k.first+k.size; i++ {
			if dir := cluster.StateDir(k.dir, fmt.Sprint(i)); dir != "none" {
				os.RemoveAll(dir)
			}
		}
	}
}
