package downstreams

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// onlyStreams, in place of a log index, has a member name its open streams and ask no site.
const onlyStreams = 0

const (
	// reconnectTime is how long a missing stream is only a notice, because a restart in either cluster interrupts it.
	// Nothing is lost meanwhile, since the next stream begins with all revocations.
	reconnectTime = 30 * time.Second
	// stableTime is how long a site's stream must last for its end to begin another reconnectTime. Otherwise a site
	// that connects and fails again and again would never cause a warning.
	stableTime = 10 * time.Second
)

// A member lists these among its streams during reconnectTime. Older members ignore them.
const (
	reconnecting     = "reconnecting"  // to the upstream
	siteReconnecting = "reconnecting " // followed by the site's ID
	justStarted      = "started"       // so any site may have followed the member's previous process
)

// stopFollowing records the end of a stream. A failed attempt does not begin another reconnectTime.
func (s *Service) stopFollowing() {
	if s.following.Load() {
		s.interrupted.Store(new(time.Now()))
	}
	s.following.Store(false)
}

// listStreams names the sites that follow this member, and identity.SourceUpstream if it follows the upstream.
func (s *Service) listStreams(send func(*memberv1.SiteAnswer) error) error {
	s.mu.Lock()
	ids := slices.Collect(maps.Keys(s.links))
	for id, at := range s.left {
		if time.Since(at) < reconnectTime {
			ids = append(ids, siteReconnecting+id)
		}
	}
	s.mu.Unlock()
	if time.Since(s.started) < reconnectTime {
		ids = append(ids, justStarted)
	}
	if s.following.Load() {
		ids = append(ids, identity.SourceUpstream)
	} else if s.cfg.Connect != nil && time.Since(*s.interrupted.Load()) < reconnectTime {
		ids = append(ids, reconnecting)
	}
	for _, id := range ids {
		if err := send(&memberv1.SiteAnswer{Id: id}); err != nil {
			return err
		}
	}
	return nil
}

// Examine reports where revocations do not pass between this cluster and its upstream or its sites. Below level 6 none
// do, and another check reports the level.
func (s *Service) Examine(ctx context.Context, x *checks.Report) {
	if s.cfg.State.ClusterName() == 0 {
		return
	}
	sites, _ := s.cfg.Downstreams(x.Now)
	if len(sites) == 0 && s.cfg.Connect == nil {
		return
	}
	open, silent := s.askMembers(ctx, onlyStreams)
	unless := ""
	if len(silent) > 0 {
		unless = ", unless the connection is on a member that did not answer (" + strings.Join(silent, ", ") + ")"
	}
	listed := func(id string) bool {
		_, ok := open[id]
		return ok
	}
	// A silent voter may have the stream, or may have had it until it stopped. Another check warns of that voter, but
	// not of a member that is still joining.
	voterIsSilent := s.includesVoter(silent)
	if !listed(identity.SourceUpstream) && s.cfg.Connect != nil {
		severity := checks.Warning
		if listed(reconnecting) || voterIsSilent {
			severity = checks.Notice
		}
		x.Put(finding.Finding{
			Severity: severity,
			Subject:  place.General("upstream cluster"),
			Problem:  "this cluster does not receive the upstream's revocations" + unless,
			Remedy: "look for the reason in the log of this cluster's leader. Until the problem is fixed, repeat " +
				"the upstream's revocations here.",
		})
	}
	hasRevocations := false // without any, a site has nothing to miss
	for r := range s.cfg.State.Revocations().All() {
		if !r.Deleted {
			hasRevocations = true
			break
		}
	}
	for _, id := range sites {
		if !listed(id) {
			mayReconnect := listed(siteReconnecting+id) || listed(justStarted) || voterIsSilent
			severity := checks.Notice
			if hasRevocations && !mayReconnect {
				severity = checks.Warning
			}
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  place.Downstream(id),
				Problem:  "the downstream cluster does not receive this cluster's revocations" + unless,
				Remedy:   "reconnect the downstream cluster. If it no longer exists, delete its entries",
			})
		}
	}
}

// includesVoter takes the silent members of askMembers, each of which is an ID followed by a reason.
func (s *Service) includesVoter(silent []string) bool {
	for _, m := range s.cfg.Cluster.Members() {
		namesMember := func(text string) bool { return strings.HasPrefix(text, m.ID+" ") }
		if m.Voter && slices.ContainsFunc(silent, namesMember) {
			return true
		}
	}
	return false
}
