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

// holdReminder is the age from which check warns of a hold.
const holdReminder = 7 * 24 * time.Hour

// levelSurvey is what the members say about the cluster's level.
type levelSurvey struct {
	lowest, highest uint32   // of the levels that the answering members know
	older           []string // the members that do not know the highest
	silent          []string // the members whose level is unknown
	holders         []string // the members with cluster.hold_level
	heldSince       time.Time
	quorum          bool // a majority of the voters has answered
}

// next returns the level that a cluster rises to by itself, which is not above have if it must stay.
//
// Neither a hold nor a silent member keeps a cluster below featurelevel.Oldest. Upgraded members do not serve there, so
// one dead member would otherwise turn a rolling upgrade into an outage. Every release that may run beside this one
// supports that level. If a silent member is older still, it stops when it returns, and the quorum does not need it.
func (v levelSurvey) next(have uint32) uint32 {
	held := len(v.holders) > 0 && have > featurelevel.NewCluster
	switch {
	case !held && len(v.silent) == 0:
		return v.lowest
	case v.quorum && v.lowest >= featurelevel.Oldest:
		return featurelevel.Oldest
	}
	return have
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
		if since := info.HoldsLevelSince; !since.IsZero() {
			v.holders = append(v.holders, id)
			if v.heldSince.IsZero() || since.Before(v.heldSince) {
				v.heldSince = since
			}
		}
	}
	return v
}

// RaiseLevel raises the cluster's level as far as its members allow; see levelSurvey.next. The level never falls,
// because log entries cannot be withdrawn.
func (s *Service) RaiseLevel(ctx context.Context) error {
	if s.cfg.State.Level() >= s.cfg.Level {
		return nil
	}
	v, err := s.askLevels(ctx)
	if err != nil {
		return err
	}
	have := s.cfg.State.Level()
	if next := v.next(have); next > have {
		return s.setLevel(ctx, next)
	}
	return nil
}

// FinishUpgrade raises the cluster's level in spite of a hold.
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

// raiseTime is how long after the last member's upgrade the leader may take to raise the level.
const raiseTime = 30 * time.Second

func hasJustStartedMember(x *checks.Report) bool {
	for _, info := range x.Infos {
		if x.Now.Sub(info.StartedAt).Abs() < raiseTime {
			return true
		}
	}
	return false
}

// examineLevel says why the cluster is below this version's level.
func (s *Service) examineLevel(x *checks.Report) {
	have := s.cfg.State.Level()
	if have >= s.cfg.Level {
		return
	}
	what := fmt.Sprintf("the newest features are disabled, because the cluster is at feature level %d and this "+
		"release supports level %d",
		have, s.cfg.Level)
	v := s.surveyLevels(x.Healths)
	if len(v.holders) == 0 && len(v.older) == 0 && len(v.silent) == 0 && hasJustStartedMember(x) {
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Cluster(),
			Problem:  what,
			Remedy:   "wait a moment. All members are upgraded, so the leader will raise the level",
		})
		return
	}
	if len(v.holders) == 0 || len(v.older) > 0 {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Cluster(),
			Problem:  what,
			Remedy:   "upgrade the members that run an older version",
		})
		return
	}
	severity := checks.Notice
	if x.Now.Sub(v.heldSince) >= holdReminder {
		severity = checks.Warning
	}
	x.Put(finding.Finding{
		Severity: severity,
		Subject:  place.Cluster(),
		Problem: fmt.Sprintf("%s. The level has been held by cluster.hold_level on %s since %s",
			what, strings.Join(v.holders, ", "), v.heldSince.UTC().Format(time.DateOnly)),
		Remedy: "once you are sure that you will not roll back, run: `countersign cluster finish-upgrade`",
	})
}
