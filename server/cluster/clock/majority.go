package clock

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
)

// Some steps depend on time alone, such as deleting the key of an expired authority, and cannot be undone if the clock
// was wrong. Before such a step the leader asks the other members for the time. It proceeds if a majority of the
// voters, itself included, is within minutes of its clock. A single member relies on its timekeeper and on an
// operator's confirmation.

const (
	// askTimeAgain is how long a poll stays valid, unless the clock jumps.
	askTimeAgain = 10 * time.Second
	// compareEvery is how often a leader compares clocks when no step is due. By a clock that is behind, no step ever
	// is.
	compareEvery = time.Hour
	// SettingTime is how long time synchronization needs to correct a clock after a start.
	SettingTime = time.Minute
)

// Offset returns how far another clock is ahead of ours (negative: behind), given its reading and our time before and
// after asking. An offset within that interval cannot be distinguished from latency.
func Offset(reported, before, after time.Time) time.Duration {
	switch {
	case reported.After(after):
		return reported.Sub(after)
	case reported.Before(before):
		return reported.Sub(before)
	}
	return 0
}

// Comparison holds how far the clock of each member that answered is ahead of this member's.
type Comparison struct {
	self   string
	off    map[string]time.Duration
	voters []string      // all of them, sorted
	jumped time.Duration // how far this member knows its own clock to have jumped
}

// Compare computes the offsets from a poll that ended at now and lasted took.
func (s *Service) Compare(all []peers.MemberHealth, now time.Time, took time.Duration) Comparison {
	c := Comparison{self: s.cfg.MemberID, off: map[string]time.Duration{s.cfg.MemberID: 0}, jumped: s.jumped()}
	for _, h := range all {
		if h.Voter {
			c.voters = append(c.voters, h.ID)
		}
		info, err := peers.ParseMemberInfo(h.Info)
		if err == nil && h.Reachable && h.ID != s.cfg.MemberID && !info.Now.IsZero() {
			c.off[h.ID] = Offset(info.Now, now.Add(-took), now)
		}
	}
	slices.Sort(c.voters)
	return c
}

// agreeingWith returns the voters whose clocks agree with a member's.
func (c *Comparison) agreeingWith(id string) (out []string) {
	off, ok := c.off[id]
	for _, v := range c.voters {
		if o, reported := c.off[v]; ok && reported && (o-off).Abs() <= Tolerance {
			out = append(out, v)
		}
	}
	return out
}

// trustedVoters returns a majority of voters whose clocks agree. Failing that, if this member's clock has jumped, it
// returns the voters that agree with its time before the jump. nil: no clock can be trusted.
func (c *Comparison) trustedVoters() []string {
	for _, v := range c.voters {
		if with := c.agreeingWith(v); len(with) >= peers.Quorum(len(c.voters)) {
			return with
		}
	}
	if c.jumped == 0 {
		return nil
	}
	var out []string
	for _, v := range c.voters {
		if off, reported := c.off[v]; reported && v != c.self && (off+c.jumped).Abs() <= Tolerance {
			out = append(out, v)
		}
	}
	return out
}

// explainOffset describes how a member's clock differs from the majority's or, without a majority, from this member's;
// empty: no difference is known.
func (c *Comparison) explainOffset(id string) string {
	off, reported := c.off[id]
	right := c.trustedVoters()
	if !reported || len(c.agreeingWith(id)) >= peers.Quorum(len(c.voters)) || slices.Contains(right, id) {
		return ""
	}
	than, more := c.self, ", and no majority of the members agrees on the time"
	if right != nil {
		than, more = right[0], ""
	}
	d := off - c.off[than]
	if d.Abs() <= Tolerance {
		return ""
	}
	return fmt.Sprintf("its clock is %v %s that of %s%s", d.Abs().Round(time.Second), aheadOf(d), than, more)
}

// ExplainWrongClock describes what is wrong with a member's clock. For this member it includes the timekeeper's doubts.
func (s *Service) ExplainWrongClock(c *Comparison, id string) string {
	if why := c.explainOffset(id); why != "" || id != s.cfg.MemberID || c.jumped == 0 {
		return why
	}
	return strings.Join(s.Doubts(), "; ")
}

func aheadOf(d time.Duration) string {
	if d < 0 {
		return "behind"
	}
	return "ahead of"
}

// outvoted is the error of a member whose clock the trusted voters contradict.
type outvoted struct {
	error
	by    []string
	ahead time.Duration // how far their clocks are ahead of this one
}

func (o *outvoted) Unwrap() error { return o.error }

// checkMajority returns nil if a majority agrees with this member. differs distinguishes disagreeing clocks from
// missing answers.
func (c *Comparison) checkMajority() (differs bool, err error) {
	if len(c.agreeingWith(c.self)) >= peers.Quorum(len(c.voters)) {
		return false, nil
	}
	var all []string
	for _, id := range slices.Sorted(maps.Keys(c.off)) {
		if why := c.explainOffset(id); why != "" {
			all = append(all, id+": "+why)
		}
	}
	if len(all) == 0 {
		return false, task.Reported("members", fmt.Errorf(
			"%w: cannot confirm the time, because too few voting members reported their clocks. Scheduled rotations "+
				"and the removal of expired records wait until a majority is reachable",
			identity.ErrUnavailable))
	}
	err = fmt.Errorf("%w: the members' clocks disagree (%s). Correct them with NTP. Until then, scheduled rotations "+
		"and the removal of expired records are paused",
		identity.ErrUnavailable, strings.Join(all, "; "))
	if by := c.trustedVoters(); by != nil {
		err = &outvoted{err, by, c.ahead()}
	}
	return true, task.Reported("clock", err)
}

// Alone reports whether this member is the only voter, so that no other clock counts.
func (s *Service) Alone() bool {
	voters, self := 0, false
	for _, m := range s.cfg.Cluster.Members() {
		if m.Voter {
			voters++
			self = self || m.ID == s.cfg.MemberID
		}
	}
	return voters == 1 && self
}

// KnownTime returns the time if it is certain enough for a step that cannot be undone. It polls the other members, so
// call it only when such a step is due, and use the returned time for the step.
func (s *Service) KnownTime(ctx context.Context) (time.Time, error) {
	if s.Alone() {
		return s.trustedNow()
	}
	k := s.timekeeper
	select {
	case k.asking <- struct{}{}:
		defer func() { <-k.asking }()
	case <-ctx.Done():
		return k.now(), fmt.Errorf("asking the members for the time: %w", ctx.Err())
	}
	if now, err, ok := k.recentPoll(); ok {
		return now, err
	}
	c, now, err := s.compareClocks(ctx)
	if err != nil {
		return now, err
	}
	differs, err := c.checkMajority()
	if err == nil {
		k.trustClock()
	}
	k.setPoll(poll{now: now, at: k.uptime(), err: err, differs: differs, ahead: c.ahead()})
	return now, err
}

// compareClocks asks the members for the time. Once a majority agrees with this member, further answers change nothing,
// so a member that hangs delays no revocation.
func (s *Service) compareClocks(ctx context.Context) (_ Comparison, now time.Time, err error) {
	began := s.uptime()
	all, err := s.cfg.Cluster.HealthUntil(ctx, func(got []peers.MemberHealth) bool {
		c := s.Compare(got, s.now(), s.uptime()-began)
		return len(c.agreeingWith(c.self)) >= peers.Quorum(len(c.voters))
	})
	now = s.now()
	if err != nil {
		return Comparison{}, now, fmt.Errorf("asking the members for the time: %w", err)
	}
	return s.Compare(all, now, s.uptime()-began), now, nil
}

// TimeToAdd is KnownTime for steps that remove nothing. A single member takes those by its own clock, once time
// synchronization has had SettingTime to correct it.
func (s *Service) TimeToAdd(ctx context.Context) (time.Time, error) {
	now, err := s.KnownTime(ctx)
	if err != nil && s.Alone() && s.steadyFor() >= SettingTime {
		return now, nil
	}
	return now, err
}

// ahead returns how far the trusted clocks are ahead of this member's. If none is trusted it uses the latest clock,
// which is safe: waits get longer, and EventTime recognizes a date in the future.
func (c *Comparison) ahead() (most time.Duration) {
	if len(c.agreeingWith(c.self)) >= peers.Quorum(len(c.voters)) {
		return 0
	}
	if right := c.trustedVoters(); right != nil {
		return c.off[right[0]]
	}
	for _, v := range c.voters {
		most = max(most, c.off[v])
	}
	return most
}

// TimeOnRecord returns the time for a record from which other members measure waits. An operator may have asked a
// member whose clock is days behind, and the leader would take a new wait for long over.
func (s *Service) TimeOnRecord(ctx context.Context) time.Time {
	now, _ := s.KnownTime(ctx)
	if _, _, fresh := s.recentPoll(); fresh && !s.Alone() {
		now = now.Add(s.lastPoll().ahead)
	}
	return now
}

// recentPoll returns the last poll's result if it is recent and the clock was not set since.
func (k *timekeeper) recentPoll() (now time.Time, err error, ok bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now, passed := k.now(), k.uptime()-k.poll.at
	jump := now.Sub(k.poll.now) - passed
	return now, k.poll.err, !k.poll.now.IsZero() && passed < askTimeAgain && jump.Abs() < time.Second
}

func (k *timekeeper) lastPoll() poll {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.poll
}

func (k *timekeeper) setPoll(a poll) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.poll = a
}

// Doubts describes the known problems with the time. It asks no other member.
func (s *Service) Doubts() []string {
	k := s.timekeeper
	alone := s.Alone()
	k.mu.Lock()
	defer k.mu.Unlock()
	switch _, doubt := k.checkDrift(); {
	case !alone && k.poll.differs:
		return []string{checks.Reason(k.poll.err)}
	case doubt:
		return []string{checks.Reason(k.doubtError(alone))}
	}
	return nil
}

// TimeInDoubt reports whether this member's clock may be wrong, as far as is known without asking anybody.
func (s *Service) TimeInDoubt() bool { return len(s.Doubts()) > 0 }

// Run watches this member's clock until ctx ends, and asks the other members when it is in doubt.
func (s *Service) Run(ctx context.Context) error {
	var doubts string
	var unsaved error
	task.Task{
		Name: "save the time for the next start",
		Log:  s.cfg.Log, Message: "cannot save the time for the next start; retrying",
		Backoff: retry.Backoff{Min: checkInterval, Max: checkInterval},
	}.Every(ctx, checkInterval, func(ctx context.Context) error {
		unsaved = s.checkpoint(unsaved != nil) // after a failure, it does not wait until the next save is due
		s.watchResumption()
		s.resolveDoubt(ctx)
		s.reportJump()
		// A doubt is something that this task has found out, and not a failure of it.
		before := doubts
		doubts = strings.Join(s.Doubts(), "; ")
		if doubts != before && doubts != "" {
			s.cfg.Log.Warn("this member's clock may be wrong; check NTP", "problem", doubts)
		}
		return unsaved
	})
	_ = s.checkpoint(true) // if saving fails, the time from a few minutes ago is on disk
	return nil
}

// reportJump calls Config.Jumped after the clock was set. At the new time, signing may need a new authority.
func (s *Service) reportJump() {
	if s.steadyFor() < checkInterval {
		s.cfg.Jumped()
	}
}

// resolveDoubt polls the members if this clock has jumped or they disagreed last time. Only they can confirm that it
// was corrected.
func (s *Service) resolveDoubt(ctx context.Context) {
	if (s.jumped() != 0 || s.lastPoll().differs) && !s.Alone() {
		_, _ = s.KnownTime(ctx)
	}
}

// RunLeader compares clocks while this member leads, rarely if they agree. A leader with a wrong clock hands over to a
// member with a right one, because others cannot connect to it, and by a clock that is behind no step is ever due.
func (s *Service) RunLeader(ctx context.Context) {
	defer s.setPoll(poll{}) // a former leader must not report an old poll
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { s.leadSequence(ctx) })
	if !retry.Sleep(ctx, checkInterval) {
		return
	}
	task.Task{
		Name: "compare the members' clocks",
		// The task fails only while this member's clock is far from the others'.
		ReportedBy: "clock",
		Log:        s.cfg.Log, Message: "this member's clock is wrong, and transferring leadership failed; retrying",
		Backoff: retry.Backoff{Min: checkInterval, Max: checkInterval},
	}.Every(ctx, checkInterval, s.CompareTime)
}

// CompareTime is one step of RunLeader.
func (s *Service) CompareTime(ctx context.Context) error {
	if s.Alone() {
		return nil
	}
	last := s.lastPoll()
	err, lasts := last.err, compareEvery
	if err != nil {
		lasts = peers.IdleInterval
	}
	if last.now.IsZero() || s.uptime()-last.at >= lasts || s.jumped() != 0 {
		_, err = s.KnownTime(ctx)
	}
	var o *outvoted
	if !errors.As(err, &o) {
		return nil
	}
	s.cfg.Log.Warn("this member's clock is wrong; transferring leadership to another member",
		"member", o.by[0], "error", err)
	return s.cfg.Cluster.TransferLeader(ctx, o.by[0])
}

// Sweep drops expired records, as of a known time. A delay is harmless, because an expired entry grants nothing.
func (s *Service) Sweep(ctx context.Context) error {
	if !s.cfg.State.SweepDue(s.cfg.Now()) {
		return nil
	}
	now, err := s.KnownTime(ctx)
	if err != nil {
		return err
	}
	return s.cfg.State.Sweep(ctx, now)
}

// EntryTime is the time at which an entry is written. One that gives power goes by the majority's clock: by a clock
// that is behind, SVIDs that other members issued earlier would gain the power. Without a majority that agrees on the
// time, such an entry is not written. A sole voter refuses if it knows that its clock was set back. A clock that is
// ahead only delays the power.
func (s *Service) EntryTime(ctx context.Context, e *identity.Entry) (time.Time, error) {
	if !e.Powerful() {
		return s.cfg.Now(), nil
	}
	if last := s.lastPoll(); last.err != nil && !last.differs {
		s.setPoll(poll{}) // members that were silent a moment ago may answer now
	}
	now, err := s.KnownTime(ctx)
	if o, ok := errors.AsType[*outvoted](err); ok {
		return now.Add(o.ahead), nil
	}
	if err != nil && (!s.Alone() || s.behind()) {
		return time.Time{}, fmt.Errorf("cannot save this privileged registration entry until this member's clock is "+
			"verified: %w", err)
	}
	return now, nil
}
