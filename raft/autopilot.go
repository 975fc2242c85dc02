package raft

import (
	"context"
	"log/slog"
	"maps"
	"math"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	hraft "github.com/hashicorp/raft"
	autopilot "github.com/hashicorp/raft-autopilot"
)

const (
	// caughtUp is how many entries a member may lack to count as caught up.
	caughtUp = 256
	// minVoters is how many voters must remain after a dead member is removed.
	minVoters = 3
)

// pilot manages the membership with raft-autopilot while this member leads. It promotes a member that has been
// reachable and caught up for StableFor, and removes one that has been unreachable for RemoveDeadAfter. Autopilot
// decides; this type supplies its inputs and carries out its changes.
type pilot struct {
	n     *Node
	every time.Duration

	started atomic.Bool // the first round is over

	mu    sync.Mutex
	seen  map[hraft.ServerID]*contact
	asked time.Time // end of the last round of status requests

	unmoved map[hraft.ServerID]string // new addresses whose failed update was logged
}

// contact tracks a member's reachability during this leadership.
type contact struct {
	address hraft.ServerAddress
	failing time.Time // the end of the first of consecutive unanswered rounds; zero if it answered
	failed  time.Time // the end of the last of them
	down    bool      // as logged
}

// runAutopilot runs autopilot until this leadership ends.
func (n *Node) runAutopilot(leading context.Context) {
	c := &pilot{
		n: n, every: max(10*time.Millisecond, min(n.cfg.StableFor/4, time.Second/2)),
		seen: map[hraft.ServerID]*contact{}, unmoved: map[hraft.ServerID]string{},
	}
	auto := autopilot.New(pilotRaft{c}, c,
		autopilot.WithUpdateInterval(c.every), autopilot.WithReconcileInterval(c.every),
		autopilot.WithPromoter(&promoter{}), autopilot.WithLogger(newHCLog(n.log, slog.LevelWarn,
			func() bool { return leading.Err() != nil })))
	auto.Start(leading)
	<-leading.Done()
	<-auto.Stop()
	n.peers.retainLinks(nil)
}

// AutopilotConfig implements autopilot.ApplicationIntegration.
func (c *pilot) AutopilotConfig() *autopilot.Config {
	return &autopilot.Config{
		CleanupDeadServers:      c.n.cfg.RemoveDeadAfter > 0,
		LastContactThreshold:    max(2*time.Second, 2*c.n.cfg.HeartbeatTimeout),
		MaxTrailingLogs:         caughtUp,
		MinQuorum:               minVoters,
		ServerStabilizationTime: c.n.cfg.StableFor,
	}
}

// NotifyState implements autopilot.ApplicationIntegration.
func (c *pilot) NotifyState(*autopilot.State) {}

// FetchServerStats implements autopilot.ApplicationIntegration. It asks all members concurrently. It ignores
// autopilot's deadline of half a round, so that one hung member does not make the others look unhealthy.
func (c *pilot) FetchServerStats(
	ctx context.Context, servers map[hraft.ServerID]*autopilot.Server,
) map[hraft.ServerID]*autopilot.ServerStats {
	if !c.started.Swap(true) {
		// Autopilot's start waits at most a second for this call and then logs an error, so the first round sends no
		// requests.
		out := map[hraft.ServerID]*autopilot.ServerStats{}
		for id := range servers {
			out[id] = &autopilot.ServerStats{LastContact: math.MaxInt64}
		}
		return out
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), healthWait)
	defer cancel()
	defer context.AfterFunc(c.n.ctx, cancel)()
	term := c.n.logs.LastTerm(c.n.raft.CurrentTerm())
	var mu sync.Mutex
	var wg sync.WaitGroup
	out := map[hraft.ServerID]*autopilot.ServerStats{}
	moved := map[hraft.ServerID]string{}
	for id, s := range servers {
		wg.Go(func() {
			at := c.n.cfg.Address
			stats := &autopilot.ServerStats{LastContact: math.MaxInt64} // otherwise autopilot reuses the last stats
			if id == c.n.self {
				stats = &autopilot.ServerStats{LastTerm: term, LastIndex: c.n.fsm.appliedIndex()}
			} else if w, err := c.n.askStatus(ctx, Member{ID: string(id), Address: string(s.Address)}); err != nil {
				at = ""
			} else {
				at = w.Address
				stats = &autopilot.ServerStats{LastContact: w.Contact, LastTerm: w.LastTerm, LastIndex: w.Applied}
			}
			mu.Lock()
			defer mu.Unlock()
			out[id] = stats
			if at != "" && at != string(s.Address) {
				moved[id] = at
			}
		})
	}
	wg.Wait()
	for id, at := range moved {
		c.readdress(id, at)
	}
	c.recordRound(time.Now(), servers, out)
	return out
}

// readdress puts into the configuration the address that a member reported over an authenticated connection. That fails
// for two members that swapped addresses, because raft refuses a duplicate address. The address book still reaches
// them, so the failure is logged only once.
func (c *pilot) readdress(id hraft.ServerID, address string) {
	n := c.n
	n.changing.lock()
	defer n.changing.unlock()
	if !slices.ContainsFunc(n.Members(), func(m Member) bool { return m.ID == string(id) && m.Address != address }) {
		return
	}
	// For a voter this changes the address and leaves the vote.
	err := n.await(n.raft.AddNonvoter(id, hraft.ServerAddress(address), 0, n.cfg.RPCTimeout))
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case err == nil:
		n.log.Info("member has a new address", "member", id, "address", address)
		delete(c.unmoved, id)
	case c.unmoved[id] != address:
		n.log.Warn("cannot record a member's new address; trying again",
			"member", id, "address", address, "error", err)
		c.unmoved[id] = address
	}
}

// recordRound tracks since when each member has not answered. Time without requests does not count: a leader that was
// suspended for an hour knows nothing about that hour.
func (c *pilot) recordRound(
	now time.Time, servers map[hraft.ServerID]*autopilot.Server, stats map[hraft.ServerID]*autopilot.ServerStats,
) {
	c.mu.Lock()
	defer c.mu.Unlock()
	gap := !c.asked.IsZero() && since(c.asked, now) > 2*(healthWait+c.every)+time.Second
	c.asked = now
	maps.DeleteFunc(c.seen, func(id hraft.ServerID, _ *contact) bool { return servers[id] == nil })
	for id, s := range servers {
		k := c.seen[id]
		if k == nil || k.address != s.Address { // start over for a member that was added again or moved
			k = &contact{address: s.Address}
			c.seen[id] = k
		}
		switch answered := stats[id] != nil && stats[id].LastContact != math.MaxInt64; {
		case answered:
			if k.down {
				c.n.log.Info("member is reachable again", "member", id)
			}
			k.failing, k.failed, k.down = time.Time{}, time.Time{}, false
		case k.failing.IsZero() || gap:
			k.failing, k.failed = now, now
		default:
			k.failed = now
			if !k.down && k.failed.Sub(k.failing) > 4*c.n.cfg.HeartbeatTimeout {
				k.down = true
				c.n.log.Warn("member is unreachable, which reduces the cluster's fault tolerance; start the member, "+
					"or check the network to it", "member", id, "address", s.Address)
			}
		}
	}
}

// dead reports whether a member has left all requests unanswered for RemoveDeadAfter.
func (c *pilot) dead(id hraft.ServerID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	k := c.seen[id]
	return k != nil && c.n.cfg.RemoveDeadAfter > 0 && !k.failing.IsZero() &&
		k.failed.Sub(k.failing) >= c.n.cfg.RemoveDeadAfter
}

// answers tells whether a member answered in the last round.
func (c *pilot) answers(id hraft.ServerID) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	k := c.seen[id]
	return k != nil && k.failing.IsZero()
}

// KnownServers implements autopilot.ApplicationIntegration: all of the configuration.
func (c *pilot) KnownServers() map[hraft.ServerID]*autopilot.Server {
	out := map[hraft.ServerID]*autopilot.Server{}
	for _, m := range c.n.Members() {
		id := hraft.ServerID(m.ID)
		s := &autopilot.Server{
			ID: id, Name: m.ID, Address: hraft.ServerAddress(m.Address), NodeStatus: autopilot.NodeAlive,
			RaftVersion: 3, IsLeader: id == c.n.self,
		}
		if m.Voter { // any non-voter may be removed
			s.NodeType = autopilot.NodeVoter
		}
		if c.dead(id) {
			s.NodeStatus = autopilot.NodeFailed
		}
		out[id] = s
	}
	return out
}

// RemoveFailedServer implements autopilot.ApplicationIntegration. Autopilot has checked that a majority and minVoters
// remain. Its view may be out of date, so both are checked again under the membership lock.
func (c *pilot) RemoveFailedServer(s *autopilot.Server) {
	n := c.n
	n.changing.lock()
	defer n.changing.unlock()
	found, voters, up := Member{}, 0, 0
	for _, m := range n.Members() {
		if m.ID == string(s.ID) {
			found = m
		}
		if m.Voter {
			voters++
			if m.ID == n.cfg.ID || c.answers(hraft.ServerID(m.ID)) {
				up++
			}
		}
	}
	switch {
	case found.ID == "" || found.ID == n.cfg.ID || !c.dead(s.ID):
		return
	case up < voters/2+1: // the leader may be the one that is cut off
		return
	case found.Voter && voters-1 < minVoters:
		return
	}
	if err := n.await(n.raft.RemoveServer(s.ID, 0, n.cfg.RPCTimeout)); err != nil {
		n.log.Warn("cannot remove a member that has been unreachable for too long", "member", s.ID, "error", err)
		return
	}
	n.log.Warn("removed a member that was unreachable for too long; to join again, a machine needs an empty data "+
		"directory and a new token, and a pod only has to start",
		"member", s.ID, "address", s.Address, "after", n.cfg.RemoveDeadAfter)
}

// promoter differs from autopilot's in two ways. A new leader also waits StableFor before it promotes, where
// autopilot's treats all members as stable at first. And it removes only members known to have failed, never those that
// were merely missing from KnownServers.
type promoter struct{ autopilot.StablePromoter }

// CalculatePromotionsAndDemotions implements autopilot.Promoter.
func (promoter) CalculatePromotionsAndDemotions(c *autopilot.Config, s *autopilot.State) autopilot.RaftChanges {
	var changes autopilot.RaftChanges
	now := time.Now()
	for id, server := range s.Servers {
		if server.State == autopilot.RaftNonVoter && server.Health.IsStable(now, c.ServerStabilizationTime) {
			changes.Promotions = append(changes.Promotions, id)
		}
	}
	return changes
}

// FilterFailedServerRemovals implements autopilot.Promoter.
func (promoter) FilterFailedServerRemovals(
	_ *autopilot.Config, _ *autopilot.State, failed *autopilot.FailedServers,
) *autopilot.FailedServers {
	failed.StaleVoters, failed.StaleNonVoters = nil, nil
	return failed
}

// pilotRaft restricts autopilot to one change: promoting a member.
type pilotRaft struct{ c *pilot }

// AddVoter implements autopilot.Raft.
func (r pilotRaft) AddVoter(
	id hraft.ServerID, address hraft.ServerAddress, _ uint64, _ time.Duration,
) hraft.IndexFuture {
	return decided{err: r.c.n.giveVote(Member{ID: string(id), Address: string(address)})}
}

// AddNonvoter implements autopilot.Raft, which does not call it.
func (pilotRaft) AddNonvoter(hraft.ServerID, hraft.ServerAddress, uint64, time.Duration) hraft.IndexFuture {
	return decided{err: ErrRefused}
}

// DemoteVoter implements autopilot.Raft; this promoter demotes nobody.
func (pilotRaft) DemoteVoter(hraft.ServerID, uint64, time.Duration) hraft.IndexFuture {
	return decided{err: ErrRefused}
}

// RemoveServer implements autopilot.Raft; removals go through RemoveFailedServer.
func (pilotRaft) RemoveServer(hraft.ServerID, uint64, time.Duration) hraft.IndexFuture {
	return decided{err: ErrRefused}
}

// LeadershipTransferToServer implements autopilot.Raft; this promoter prefers no leader.
func (pilotRaft) LeadershipTransferToServer(hraft.ServerID, hraft.ServerAddress) hraft.Future {
	return decided{err: ErrRefused}
}

// LastIndex implements autopilot.Raft. Members are compared by applied index. Autopilot reads 0 as a cluster that does
// not exist.
func (r pilotRaft) LastIndex() uint64 { return max(1, r.c.n.fsm.appliedIndex()) }

// Leader implements autopilot.Raft.
func (r pilotRaft) Leader() hraft.ServerAddress {
	address, _ := r.c.n.raft.LeaderWithID()
	return address
}

// GetConfiguration implements autopilot.Raft.
func (r pilotRaft) GetConfiguration() hraft.ConfigurationFuture { return r.c.n.raft.GetConfiguration() }

// Stats implements autopilot.Raft, which reads one of them.
func (r pilotRaft) Stats() map[string]string {
	return map[string]string{"last_log_term": strconv.FormatUint(r.c.n.logs.LastTerm(r.c.n.raft.CurrentTerm()), 10)}
}

// State implements autopilot.Raft.
func (r pilotRaft) State() hraft.RaftState { return r.c.n.raft.State() }

// decided is a future that has already completed.
type decided struct{ err error }

// Error implements hraft.Future.
func (d decided) Error() error { return d.err }

// Index implements hraft.IndexFuture.
func (decided) Index() uint64 { return 0 }
