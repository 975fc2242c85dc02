package membership

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/store/featurelevel"
)

// rollbackTime is how long the level stays after the last member's upgrade, so that the members can be rolled back.
// From then on, check warns of a hold.
const rollbackTime = 7 * 24 * time.Hour

const (
	// lateRise is how long after its time the level may stay before check warns.
	lateRise = time.Hour
	// longUpgrade is how long new members and lost files may put off that time before check warns.
	longUpgrade = 30 * 24 * time.Hour
)

// levelSurvey is what the members say about the cluster's level.
type levelSurvey struct {
	lowest, highest uint32    // of the levels that the answering members know
	older           []string  // the members that do not know the highest
	silent          []string  // the members whose level is unknown
	holders         []string  // the members with cluster.hold_level
	upgradedAt      time.Time // of the member that was upgraded last
	beganAt         time.Time // when the first of today's members was upgraded
	quorum          bool      // a majority of the voters has answered
}

// risesAt returns when the cluster leaves the level have by itself, or zero if it does not as things are. Each member
// reports its own upgrade, so the time does not depend on which member leads.
func (v levelSurvey) risesAt(have uint32) time.Time {
	if v.lowest <= have || len(v.holders) > 0 || len(v.silent) > 0 {
		return time.Time{}
	}
	return v.upgradedAt.Add(rollbackTime)
}

// askLevels polls the members. It works on a follower too.
func (s *Service) askLevels(ctx context.Context) (levelSurvey, error) {
	all, err := s.cfg.Cluster.Health(ctx)
	if err != nil {
		return levelSurvey{}, err
	}
	// After the barrier a follower, too, knows the current level and any member that has joined meanwhile.
	if err := s.cfg.Cluster.ReadBarrier(ctx); err != nil {
		return levelSurvey{}, err
	}
	return s.surveyLevels(all), nil
}

func (s *Service) surveyLevels(all []peers.MemberHealth) levelSurvey {
	v, infos := levelSurvey{lowest: s.cfg.Level, highest: s.cfg.Level}, peers.InfosOf(all)
	for _, info := range infos {
		v.lowest, v.highest = min(v.lowest, info.Level), max(v.highest, info.Level)
	}
	// A member that joined during the poll was not asked. Join refuses later ones, because it checks the level twice.
	var ids []string
	var voters, answers int
	for _, m := range s.cfg.Cluster.Members() {
		ids = append(ids, m.ID)
		if m.Voter {
			voters++
			if _, answered := infos[m.ID]; answered {
				answers++
			}
		}
	}
	v.quorum = answers >= peers.Quorum(voters)
	for _, h := range all {
		ids = append(ids, h.ID)
	}
	slices.Sort(ids)
	for _, id := range slices.Compact(ids) {
		info, answered := infos[id]
		if !answered {
			v.silent = append(v.silent, id)
		} else if info.Level < v.highest {
			v.older = append(v.older, id)
		}
		if !info.HoldsLevelSince.IsZero() {
			v.holders = append(v.holders, id)
		}
		if info.UpgradedAt.After(v.upgradedAt) {
			v.upgradedAt = info.UpgradedAt
		}
		if !info.UpgradedAt.IsZero() && (v.beganAt.IsZero() || info.UpgradedAt.Before(v.beganAt)) {
			v.beganAt = info.UpgradedAt
		}
	}
	return v
}

// RaiseLevel raises the cluster's level if that is due. The level never falls, because log entries cannot be withdrawn.
//
// Neither a hold nor a silent member keeps a cluster below featurelevel.Oldest. Upgraded members do not serve there, so
// one dead member would otherwise turn a rolling upgrade into an outage. Every release that may run beside this one
// supports that level. If a silent member is older still, it stops when it returns, and the quorum does not need it.
func (s *Service) RaiseLevel(ctx context.Context) error {
	if s.cfg.State.Level() >= s.cfg.Level {
		return nil
	}
	v, err := s.askLevels(ctx)
	if err != nil {
		return err
	}
	have := s.cfg.State.Level()
	due := v.risesAt(have)
	switch {
	case have == featurelevel.NewCluster && len(v.silent) == 0: // a new CA has no release to return to
		return s.setLevel(ctx, v.lowest)
	case have < featurelevel.Oldest && v.quorum && v.lowest >= featurelevel.Oldest:
		return s.setLevel(ctx, featurelevel.Oldest)
	case due.IsZero() || s.cfg.Now().Before(due):
		return nil
	}

	// One clock that has jumped ahead must not rule out a rollback.
	now, err := s.cfg.Clock.KnownTime(ctx)
	if err != nil || now.Before(due) {
		return err
	}
	return s.setLevel(ctx, v.lowest)
}

// FinishUpgrade raises the cluster's level now, even in spite of a hold.
func (s *Service) FinishUpgrade(
	ctx context.Context, _ *adminv1.FinishUpgradeRequest,
) (*adminv1.FinishUpgradeResponse, error) {
	v, err := s.askLevels(ctx)
	if err != nil {
		return nil, fmt.Errorf("finishing the upgrade: %w", err)
	}
	have := s.cfg.State.Level()
	switch {
	case have >= v.highest:
		return &adminv1.FinishUpgradeResponse{PreviousLevel: have, Level: have}, nil
	case len(v.silent) > 0:
		return nil, fmt.Errorf("%w: cannot finish the upgrade, because there is no answer from %s. The cluster stays "+
			"at feature level %d. Start every member, or remove those that are permanently lost",
			identity.ErrPrecondition, strings.Join(v.silent, ", "), have)
	case v.lowest < v.highest:
		return nil, fmt.Errorf("%w: cannot finish the upgrade, because an older release runs on %s. The cluster "+
			"stays at feature level %d. Upgrade every member first",
			identity.ErrPrecondition, strings.Join(v.older, ", "), have)
	}
	if err := s.setLevel(ctx, v.lowest); err != nil {
		return nil, fmt.Errorf("finishing the upgrade: %w", err)
	}
	return &adminv1.FinishUpgradeResponse{PreviousLevel: have, Level: v.lowest}, nil
}

func (s *Service) setLevel(ctx context.Context, level uint32) error {
	if err := s.cfg.State.SetLevel(ctx, level); err != nil {
		return err
	}
	s.cfg.Log.Info("feature level raised; older releases can no longer join", "level", level)
	return nil
}

// examineLevel says why the cluster is below this version's level, and which fixes wait for that level.
func (s *Service) examineLevel(x *checks.Report) {
	have := s.cfg.State.Level()
	if have >= s.cfg.Level {
		return
	}
	problem := fmt.Sprintf("the newest features are disabled, because the cluster is at feature level %d and this "+
		"release supports level %d", have, s.cfg.Level)
	if fixes := featurelevel.FixesAbove(have); len(fixes) > 0 {
		problem += ". These fixes wait for that level: " + strings.Join(fixes, "; ")
	}

	const finish = "once you are sure that you will not roll back, run: `countersign cluster finish-upgrade`"
	severity := checks.Notice
	var remedy string
	switch v := s.surveyLevels(x.Healths); {
	case v.lowest <= have:
		severity, remedy = checks.Warning, "upgrade the members that run an older version"
	case len(v.silent) > 0:
		severity, remedy = checks.Warning, "the level rises only while every member answers, so start or remove "+
			strings.Join(v.silent, ", ")
	case len(v.holders) > 0:
		problem += fmt.Sprintf(". The level is held by cluster.hold_level on %s, and the last member was upgraded "+
			"on %s", strings.Join(v.holders, ", "), v.upgradedAt.UTC().Format(time.DateOnly))
		remedy = finish
		if x.Now.Sub(v.upgradedAt) >= rollbackTime {
			severity = checks.Warning
		}
	case x.Now.Sub(v.risesAt(have)) >= lateRise:
		problem += ". The level should have risen at " + v.risesAt(have).UTC().Format(time.RFC3339) +
			", but it rises by itself only while the members trust their clocks"
		severity, remedy = checks.Warning, "see what \"countersign status\" says about the clock, or, "+finish
	case v.risesAt(have).Sub(v.beganAt) >= longUpgrade:
		problem += ". The upgrade began on " + v.beganAt.UTC().Format(time.DateOnly) + ", but each member that " +
			"joins or changes its release puts off the level's rise, now until " +
			v.risesAt(have).UTC().Format(time.RFC3339)
		severity, remedy = checks.Warning, finish
	default:
		problem += ". The level rises by itself at " + v.risesAt(have).UTC().Format(time.RFC3339) +
			", which rules out a rollback"
		remedy = "wait. To raise the level sooner, " + finish
	}
	x.Put(finding.Finding{Severity: severity, Subject: place.Cluster(), Problem: problem, Remedy: remedy})
}
