package membership

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/store/featurelevel"
)

// A hold has an effect only from featurelevel.Oldest on, so these tests pretend that this release adds a level to that.
const (
	levelBefore = featurelevel.Oldest
	newLevel    = levelBefore + 1
)

// anyLevel is a state whose level can rise above the highest that the store knows.
type anyLevel struct {
	State
	level uint32
}

func (s *anyLevel) Level() uint32 { return s.level }

func (s *anyLevel) SetLevel(_ context.Context, level uint32) error {
	s.level = level
	return nil
}

// agreedClock has the time on which the members agree, or their doubt.
type agreedClock struct {
	Clock
	now   time.Time
	doubt error
}

func (c *agreedClock) KnownTime(context.Context) (time.Time, error) { return c.now, c.doubt }

// upgrading returns the leader m1 of a cluster at the level. The other members report the infos; nil is silent.
func upgrading(t *testing.T, level uint32, others ...*peers.MemberInfo) (*rotor, []peers.MemberHealth) {
	r := newRotor(t)
	r.srv.cfg.State = &anyLevel{r.srv.cfg.State, level}
	r.srv.cfg.Level = newLevel
	r.srv.cfg.Clock = &agreedClock{Clock: r.srv.cfg.Clock, now: r.Now}
	var all []peers.MemberHealth
	var members []peers.MemberStatus
	for i, info := range append([]*peers.MemberInfo{{Level: newLevel}}, others...) {
		h := peers.MemberHealth{MemberStatus: peers.MemberStatus{ID: fmt.Sprint("m", i+1)}, Reachable: info != nil}
		h.Voter = true
		if info != nil {
			var err error
			h.Info, err = info.Marshal()
			r.State.Must(err)
		}
		all, members = append(all, h), append(members, h.MemberStatus)
	}
	r.Cluster.Members = func() []peers.MemberStatus { return members }
	r.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) { return all, nil }
	r.Cluster.ReadBarrier = func(context.Context) error { return nil }
	return r, all
}

func TestHoldAndFinish(t *testing.T) {
	upgraded, old := &peers.MemberInfo{Level: newLevel}, &peers.MemberInfo{Level: levelBefore}
	holding := &peers.MemberInfo{Level: newLevel, HoldsLevelSince: time.Unix(1e9, 0)}
	future := &peers.MemberInfo{Level: newLevel + 1}
	for name, c := range map[string]struct {
		from      uint32
		m2, m3    *peers.MemberInfo
		automatic uint32
		refusal   string
	}{
		"no hold":                 {levelBefore, upgraded, upgraded, newLevel, ""},
		"only a follower holds":   {levelBefore, holding, upgraded, levelBefore, ""},
		"a new cluster":           {1, holding, holding, newLevel, ""},
		"a member is down":        {levelBefore, upgraded, nil, levelBefore, "no answer from m3"},
		"a member is old":         {levelBefore, holding, old, levelBefore, "older release runs on m3"},
		"the asked member is old": {newLevel, future, future, newLevel, "older release runs on m1"},
	} {
		t.Run(name, func(t *testing.T) {
			r, _ := upgrading(t, c.from, c.m2, c.m3)
			state := r.srv.cfg.State
			if err := r.srv.RaiseLevel(t.Context()); err != nil || state.Level() != c.automatic {
				t.Fatalf("the leader goes to level %d (%v), want %d", state.Level(), err, c.automatic)
			}
			res, err := r.srv.FinishUpgrade(t.Context(), nil)
			if c.refusal != "" {
				refused := errors.Is(err, identity.ErrPrecondition) && strings.Contains(err.Error(), c.refusal)
				if !refused || state.Level() != c.from {
					t.Errorf("FinishUpgrade = %v at level %d, want %q and no change", err, state.Level(), c.refusal)
				}
			} else if err != nil || res.PreviousLevel != c.automatic || state.Level() != newLevel {
				t.Errorf("FinishUpgrade = %v, %v at level %d, want the newest level", res, err, state.Level())
			}
		})
	}
}

func TestLevelRisesAWeekAfterTheLastUpgrade(t *testing.T) {
	now := newRotor(t).Now
	for name, c := range map[string]struct {
		from, want uint32
		ago        time.Duration // when m3 was upgraded
		ahead      time.Duration // of the leader's clock
		doubt      error
	}{
		"too early":        {from: levelBefore, want: levelBefore, ago: rollbackTime - time.Minute},
		"due":              {from: levelBefore, want: newLevel, ago: rollbackTime + time.Minute},
		"a clock is ahead": {from: levelBefore, want: levelBefore, ago: 2 * rollbackTime, ahead: 2 * rollbackTime},
		"in doubt":         {from: levelBefore, want: levelBefore, ago: 2 * rollbackTime, doubt: errors.New("jump")},
		"a new CA":         {from: featurelevel.NewCluster, want: newLevel},
		"an old backup":    {from: levelBefore - 3, want: levelBefore},
		"old, in doubt":    {from: levelBefore - 3, want: levelBefore, doubt: errors.New("jump")},
	} {
		r, _ := upgrading(t, c.from, &peers.MemberInfo{Level: newLevel, UpgradedAt: now.AddDate(0, -1, 0)},
			&peers.MemberInfo{Level: newLevel, UpgradedAt: now.Add(-c.ago)})
		r.srv.cfg.Clock = &agreedClock{now: now.Add(-c.ahead), doubt: c.doubt}
		err := r.srv.RaiseLevel(t.Context())
		if got := r.srv.cfg.State.Level(); got != c.want || (err != nil && !errors.Is(err, c.doubt)) {
			t.Errorf("%s: the cluster goes to level %d (%v), want %d", name, got, err, c.want)
		}
	}
}

func TestNothingButAnOlderMemberKeepsTheLevelBelowTheOldest(t *testing.T) {
	const low, oldest = featurelevel.Oldest - 4, featurelevel.Oldest
	since := time.Unix(1e9, 0)
	previous, ancient := &peers.MemberInfo{Level: oldest, HoldsLevelSince: since}, &peers.MemberInfo{Level: low}
	upgraded := &peers.MemberInfo{Level: newLevel}
	holding := &peers.MemberInfo{Level: newLevel, HoldsLevelSince: since}
	for name, c := range map[string]struct {
		m2, m3 *peers.MemberInfo
		want   uint32
	}{
		"the previous release holds": {previous, previous, oldest},
		"this release holds":         {holding, upgraded, oldest},
		"nobody holds":               {upgraded, upgraded, oldest},
		"a member is down":           {upgraded, nil, oldest},
		"a majority is silent":       {nil, nil, low},
		"a member is too old":        {upgraded, ancient, low},
		"the one that is up is old":  {ancient, nil, low},
	} {
		r, _ := upgrading(t, low, c.m2, c.m3)
		if err := r.srv.RaiseLevel(t.Context()); err != nil || r.srv.cfg.State.Level() != c.want {
			t.Errorf("%s: the cluster goes to level %d (%v), want %d", name, r.srv.cfg.State.Level(), err, c.want)
		}
	}
}

func TestLevelWaitsForAMemberThatSaysNothing(t *testing.T) {
	for name, edit := range map[string]func([]peers.MemberHealth) []peers.MemberHealth{
		"its status is damaged": func(all []peers.MemberHealth) []peers.MemberHealth {
			all[1].Info = []byte("{")
			return all
		},
		"it joined after the poll": func(all []peers.MemberHealth) []peers.MemberHealth { return all[:1] },
	} {
		r, all := upgrading(t, levelBefore, &peers.MemberInfo{Level: newLevel})
		r.Cluster.Health = func(context.Context) ([]peers.MemberHealth, error) { return edit(all), nil }
		if err := r.srv.RaiseLevel(t.Context()); err != nil || r.srv.cfg.State.Level() != levelBefore {
			t.Errorf("%s: the cluster goes to level %d (%v), want %d", name, r.srv.cfg.State.Level(), err, levelBefore)
		}
	}
}

func TestCheckRemindsOfAHold(t *testing.T) {
	since := time.Date(2027, 1, 2, 0, 0, 0, 0, time.UTC)
	r, all := upgrading(t, levelBefore,
		&peers.MemberInfo{Level: newLevel, HoldsLevelSince: since, UpgradedAt: since.Add(-48 * time.Hour)},
		&peers.MemberInfo{Level: newLevel, HoldsLevelSince: since, UpgradedAt: since})
	examine := func(days int) *checks.Report {
		x := &checks.Report{Now: since.AddDate(0, 0, days), Healths: all, Infos: peers.InfosOf(all)}
		r.srv.ExamineVersions(t.Context(), x)
		return x
	}
	for days, want := range map[int]string{6: checks.Notice, 7: checks.Warning} {
		got := examine(days).Findings
		if len(got) != 1 || got[0].Severity != want || !strings.Contains(got[0].What, "hold_level on m2, m3") {
			t.Errorf("after %d days: %v, want a %s that names the holders", days, got, want)
		}
	}
	_, err := r.srv.FinishUpgrade(t.Context(), nil)
	if got := examine(8).Findings; err != nil || len(got) != 0 {
		t.Errorf("after the upgrade: %v, %v, want no finding", got, err)
	}
}

func TestCheckSaysWhyTheLevelWaits(t *testing.T) {
	at := time.Date(2027, 1, 2, 0, 0, 0, 0, time.UTC)
	upgradedAt := func(at time.Time) *peers.MemberInfo { return &peers.MemberInfo{Level: newLevel, UpgradedAt: at} }
	for name, c := range map[string]struct {
		m2             *peers.MemberInfo
		severity, says string
	}{
		"on schedule":  {upgradedAt(at), checks.Notice, "2027-01-09T00:00:00Z"},
		"not upgraded": {&peers.MemberInfo{Level: levelBefore}, checks.Warning, "upgrade the members"},
		"silent":       {nil, checks.Warning, "start or remove m2"},
		"just due":     {upgradedAt(at.Add(-rollbackTime - time.Minute)), checks.Notice, "rises by itself at"},
		"overdue":      {upgradedAt(at.AddDate(0, 0, -8)), checks.Warning, "should have risen at 2027-01-01"},
		"put off":      {upgradedAt(at.AddDate(0, 0, 20)), checks.Warning, "began on 2026-12-23"},
	} {
		r, all := upgrading(t, levelBefore, c.m2, upgradedAt(at.AddDate(0, 0, -10)))
		x := &checks.Report{Now: at, Healths: all, Infos: peers.InfosOf(all)}
		r.srv.examineLevel(x)
		if len(x.Findings) != 1 || x.Findings[0].Severity != c.severity {
			t.Fatalf("%s: got %v, want one %s", name, x.Findings, c.severity)
		}
		for _, want := range append(featurelevel.FixesAbove(levelBefore), c.says) {
			if got := fmt.Sprint(x.Findings[0]); !strings.Contains(got, want) {
				t.Errorf("%s: got %s, want %q in it", name, got, want)
			}
		}
	}
}
