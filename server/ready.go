package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"

	"countersign.io/countersign/api/distrust"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/failover"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/dependencies"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// Ready says why this member cannot issue now; nil if it can. Every issuing call asks it first.
func (s *Server) Ready() error {
	select {
	case <-s.cfg.Cluster.Removed:
		if s.cfg.Home.Forms {
			return fmt.Errorf("%w: this member was removed from the cluster. To rejoin, delete its pod. If the log "+
				"says that a restore replaced this member, delete the pod's PersistentVolumeClaim too",
				identity.ErrUnavailable)
		}
		return fmt.Errorf("%w: this member was removed from the cluster, so stop it. To rejoin, empty its data_dir "+
			"and use a new join token", identity.ErrUnavailable)
	default:
	}
	if err := s.cfg.Cluster.Diverged(); err != nil {
		return fmt.Errorf("%w: %v", identity.RefusedStale, err)
	}
	if why := s.revived.Load(); why != nil {
		return *why
	}
	if err := s.authority.CheckSigning(); err != nil {
		return identity.RefusedCannotSign.Mark(err)
	}
	if err := s.cfg.Audit.Ready(); err != nil {
		return err
	}
	if err := s.home.CheckClaimed(); err != nil {
		return err
	}
	if stale := s.cfg.Cluster.Staleness(); stale > s.cfg.MaxStaleness {
		return s.explainStaleness(stale)
	}
	if err := s.checkLevel(); err != nil {
		return err
	}
	// At a start, the state is current a moment before its watchers have processed it.
	if !s.caughtUp.Load() {
		if !s.issuance.VerifierCurrent() {
			return fmt.Errorf("%w: this member is still loading the registered Kubernetes clusters. Try again, or "+
				"use another member",
				identity.ErrUnavailable)
		}
		s.caughtUp.Store(true)
		s.cfg.Probes.Monitor.Changed()
	}
	return nil
}

// explainStaleness says why a member has been without a leader for too long.
func (s *Server) explainStaleness(stale time.Duration) error {
	cluster, never := s.cfg.Cluster, stale >= 365*24*time.Hour
	refused := ""
	if cluster.Refused != nil {
		refused = cluster.Refused()
	}

	// A new member learns the membership from the leader's log, so without one it has never been reached. It has no
	// data that could be old.
	if never && refused == "" && len(cluster.Members()) == 0 {
		return fmt.Errorf("%w: this new member has not heard from a leader since it joined. The other members must "+
			"be able to reach it at its advertised address, %s. Check that they resolve that address to this "+
			"machine, and that no firewall blocks the port", identity.RefusedStale, cluster.Advertise)
	}

	since := "since it started, so its state may be older"
	if !never {
		since = "for " + stale.Round(time.Second).String() + ", longer"
	}
	why := fmt.Errorf("%w: this member has not heard from a leader %s than max_staleness (%v). Its data may be "+
		"out of date, so use another member",
		identity.RefusedStale, since, s.cfg.MaxStaleness)
	if refused != "" {
		return fmt.Errorf("%w (%s)", why, refused)
	}
	return why
}

// startHold is how long after a member's start the agents' streams wait for it to be ready. That covers an election,
// and is less than the time that an agent gives a member.
const startHold = 2500 * time.Millisecond

// readyAfterStart is Ready for an agent that has just connected. After a restart of all members, none is ready until
// they have a leader. If they refused, each agent would pay for a handshake with every member in every round.
func (s *Server) readyAfterStart() error {
	<-s.started
	s.refreshHealth() // the stream's first message says whether this member is current
	return s.Ready()
}

// hasStarted reports whether endStart has released the waiting streams.
func (s *Server) hasStarted() bool { return retry.Closed(s.started) }

// endStart releases the waiting streams once this member is ready, or after startHold.
func endStart(ctx context.Context, ready func() error, started chan<- struct{}) {
	defer close(started)
	ctx, cancel := context.WithTimeout(ctx, startHold)
	defer cancel()
	for ready() != nil {
		if !retry.Sleep(ctx, 20*time.Millisecond) {
			return
		}
	}
}

// checkCompromised records the authorities that are revoked as compromised. If the state trusts such a key again, as
// after a restore, the member is not ready until an operator has revoked it once more.
func (s *Server) checkCompromised() {
	all := s.cfg.State.Authorities()
	s.cfg.Compromised.Learn(all)
	for _, f := range s.cfg.State.Foreign() { // a follower must know these before it leads and calls the upstream
		s.cfg.Compromised.Add(f.RevokedKeys...)
	}
	revived := s.cfg.Compromised.Revived(all)
	if len(revived) == 0 {
		s.revived.Store(nil)
		return
	}
	a := revived[0]
	why := fmt.Errorf("%w: the cluster trusts a compromised CA key. Revoke it (%s). Until then, this member cannot "+
		"sign. The %s authority %s was revoked as compromised, and a restore may have brought it back",
		identity.RefusedCannotSign, distrust.Advice(a), a.Kind, a.ID)
	s.revived.Store(&why)
}

// healthService is the standard gRPC health service; serving means that this member can issue.
type healthService struct {
	*health.Server
	refresh func()
}

// Check answers with the state of this moment.
func (h healthService) Check(ctx context.Context,
	req *healthv1.HealthCheckRequest) (*healthv1.HealthCheckResponse, error) {
	h.refresh()
	return h.Server.Check(ctx, req)
}

// Watch rejects unknown names, because the library would remember each of them for ever.
func (h healthService) Watch(req *healthv1.HealthCheckRequest, stream healthv1.Health_WatchServer) error {
	if _, err := h.Check(stream.Context(), req); err != nil {
		return fmt.Errorf("%w: health service %.100q", identity.ErrNotFound, req.Service)
	}
	return h.Server.Watch(req, stream)
}

func (s *Server) refreshHealth() {
	s.healthMu.Lock()
	defer s.healthMu.Unlock()
	st := healthv1.HealthCheckResponse_SERVING
	if s.Ready() != nil {
		st = healthv1.HealthCheckResponse_NOT_SERVING
	}
	s.health.SetServingStatus("", st)
	if s.cfg.Cluster.Staleness() >= followedStaleness {
		st = healthv1.HealthCheckResponse_NOT_SERVING
	}
	s.health.SetServingStatus(failover.CurrentService, st)
	s.push.SetCurrent(st == healthv1.HealthCheckResponse_SERVING)
}

// followedStaleness is how long a member may be without a leader before agents and downstream clusters look for
// another. It can be shorter than an election, because they stay unless they find a member that has a leader.
const followedStaleness = 2 * time.Second

// leaderHeard is how recently a member must have heard from a leader to count as current.
const leaderHeard = 5 * time.Second

func (s *Server) hearsLeader() bool { return s.cfg.Cluster.Staleness() < leaderHeard }

// keepsAgents reports whether agents that renew their SVIDs should stay. They move to a random member otherwise, which
// spreads the load, and shows them what a member that is cut off has missed.
func (s *Server) keepsAgents() bool {
	return s.hearsLeader() && s.push.HasRoom()
}

// diskPause is how long agents may stay at a member that cannot record. One that needs an SVID meanwhile is refused and
// moves. The others lose nothing, and thousands of handshakes for a disk's pause would load the other members.
const diskPause = 3 * time.Second

// agentsMustMove reports whether agents are to leave a member that has not been ready for that long, and why.
func agentsMustMove(why error, lasts time.Duration) bool {
	return !errors.Is(why, identity.RefusedUnrecorded) || lasts >= diskPause
}

// watchReady updates the health service, and ends the agents' streams while this member is not ready, so that they move
// to another.
func (s *Server) watchReady(ctx context.Context) error {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	var was error
	var since time.Time // of not being ready
	log, began := readyLog{log: s.cfg.Log}, time.Now()
	for {
		// A refusal from the start must end no stream. If this goroutine were delayed, it would end those that the
		// member has admitted since it became ready.
		hadStarted := s.hasStarted()
		s.refreshHealth()
		err := s.Ready()
		log.note(err, time.Since(began))
		if was == nil {
			since = time.Now()
		}
		if err != nil && hadStarted { // every time, because streams may have opened since the last check
			if agentsMustMove(err, time.Since(since)) {
				s.push.EndAll(err, false)
			}
			s.secrets.EndAll(err, false)
		}
		s.directory.SetReady(err == nil)
		if err == nil {
			s.firstReady.CompareAndSwap(nil, new(s.cfg.Now()))
		}
		was = err
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

func (s *Server) examineIssuing(_ context.Context, x *checks.Report) {
	refusal, auditErr := s.Ready(), s.cfg.Audit.Ready()
	onlyAudit := auditErr != nil && errors.Is(refusal, identity.RefusedUnrecorded) // the last finding has that cause
	if refusal != nil && !onlyAudit {
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.Member(s.cfg.MemberID),
			Problem:  "the member is not issuing SVIDs: " + checks.Reason(refusal),
			Remedy:   "fix the cause of this error. Until then, agents must use another member",
			Cause:    s.causeOfRefusal(refusal),
		})
	}
	upstream := s.authority.UpstreamTroubles()
	degraded := slices.Concat(upstream, s.keeper.troubles(), s.authority.SigningTrouble(), s.push.RefusedKeys())
	for i, d := range degraded { // the authorities check covers expiring authorities
		var link finding.Cause
		if i < len(upstream) {
			link = finding.EffectOf(dependencies.CauseKey(probe.UpstreamID()))
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Member(s.cfg.MemberID),
			Problem:  d,
			Remedy:   "fix this soon, or the member may stop issuing SVIDs. The member's log has the details",
			Cause:    link,
		})
	}
	if s.cfg.Degraded != nil {
		for _, d := range s.cfg.Degraded() {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Member(s.cfg.MemberID),
				Problem:  d,
				Remedy:   "fix this on the member, whose log has the details",
			})
		}
	}
	if auditErr != nil {
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.Member(s.cfg.MemberID),
			Problem: "the member is not issuing SVIDs, and rejects every other call that needs the audit log: " +
				checks.Reason(auditErr),
			Remedy: "fix the cause of this error (docs/admin/audit.md). Until then, agents must use another member",
			Cause:  finding.OriginOf(finding.NotIssuing(s.cfg.MemberID)),
		})
	}
}

// Degraded lists the problems that will stop issuance unless an operator acts, the most urgent first, and anything else
// that does not work as configured. Ready says whether the member issues now.
func (s *Server) Degraded() []string {
	out := append(s.authority.Degraded(), s.home.Troubles()...)
	for _, t := range s.adminAPI.KubeTroubles() {
		out = append(out, t.String())
	}
	out = slices.Concat(out, s.membership.KeyTrouble(), s.keeper.troubles(), s.partners.Troubles(),
		s.membership.SealTroubles(), s.authority.SigningTrouble(), s.push.RefusedKeys(), s.migration.Troubles())
	if s.cfg.Probes.Degraded != nil {
		out = append(out, s.cfg.Probes.Degraded()...)
	}
	if s.cfg.Degraded != nil {
		out = append(out, s.cfg.Degraded()...)
	}
	return out
}
