package server

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/identity"
)

// What time alone decides, such as that an authority has ended and its key can go, nobody can undo if the clock was wrong. So before
// such a step the leader asks the others for the time: it takes the step if a majority of the voting members, itself included,
// has clocks within minutes of its own. A member that has no others goes by its timekeeper, and by an operator's word.

const (
	// askTimeAgain is how long an answer counts, if the clock has run evenly since.
	askTimeAgain = 10 * time.Second
	// compareEvery is how often a leader compares clocks though nothing is due: by a clock that is behind, nothing ever is.
	compareEvery = time.Hour
	// settingTime is how long a clock that is wrong at a start takes to be set, where anything does that.
	settingTime = time.Minute
)

// ClockOff is how far a clock is ahead of ours (below 0: behind) that told its time while ours went from before to after. What lies
// between cannot be told apart from the time that the answer took.
func ClockOff(told, before, after time.Time) time.Duration {
	switch {
	case told.After(after):
		return told.Sub(after)
	case told.Before(before):
		return told.Sub(before)
	}
	return 0
}

// clocks is how far the members' clocks are ahead of that of the member that asked them; of those that told.
type clocks struct {
	self   string
	off    map[string]time.Duration
	voters []string      // all of them, sorted
	silent int           // voters that answer and do not tell their time: they run an older version
	jumped time.Duration // how far that member's clock has jumped, as it knows itself
}

// readClocks takes the answers of members that were asked until now, by this member's clock, which took a while.
func (s *Server) readClocks(all []MemberHealth, now time.Time, took time.Duration) clocks {
	c := clocks{self: s.cfg.MemberID, off: map[string]time.Duration{s.cfg.MemberID: 0}, jumped: s.clock.jumped()}
	for _, h := range all {
		if h.Voter {
			c.voters = append(c.voters, h.ID)
		}
		info, err := ParseMemberInfo(h.Info)
		switch {
		case err != nil || !h.Reachable || h.ID == s.cfg.MemberID:
		case !info.Now.IsZero():
			c.off[h.ID] = ClockOff(info.Now, now.Add(-took), now)
		case h.Voter:
			c.silent++
		}
	}
	slices.Sort(c.voters)
	return c
}

// with are the voters whose clocks agree with a member's.
func (c *clocks) with(id string) (out []string) {
	off, ok := c.off[id]
	for _, v := range c.voters {
		if o, told := c.off[v]; ok && told && (o-off).Abs() <= clocksApart {
			out = append(out, v)
		}
	}
	return out
}

// right are voters whose clocks are taken for right: a majority that agrees, or, if the clock of the member that asked has jumped,
// whoever has the time that it had before; nil: nobody can tell.
func (c *clocks) right() []string {
	for _, v := range c.voters {
		if with := c.with(v); len(with) >= quorum(len(c.voters)) {
			return with
		}
	}
	if c.jumped == 0 {
		return nil
	}
	var out []string
	for _, v := range c.voters {
		if off, told := c.off[v]; told && v != c.self && (off+c.jumped).Abs() <= clocksApart {
			out = append(out, v)
		}
	}
	return out
}

// wrong says how a member's clock differs from the majority's, or, where none agrees, from that of the member that asked; empty:
// it does not, or is not known.
func (c *clocks) wrong(id string) string {
	off, told := c.off[id]
	right := c.right()
	if !told || len(c.with(id)) >= quorum(len(c.voters)) || slices.Contains(right, id) {
		return ""
	}
	than, more := c.self, ", and no majority of the members agrees on the time"
	if right != nil {
		than, more = right[0], ""
	}
	d := off - c.off[than]
	if d.Abs() <= clocksApart {
		return ""
	}
	return fmt.Sprintf("its clock is %v %s that of %s%s", d.Abs().Round(time.Second), aheadOf(d), than, more)
}

// wrongClock is wrong, and of this member also what it knows of its clock by itself.
func (s *Server) wrongClock(c *clocks, id string) string {
	if why := c.wrong(id); why != "" || id != s.cfg.MemberID || c.jumped == 0 {
		return why
	}
	return strings.Join(s.timeInDoubt(), "; ")
}

func aheadOf(d time.Duration) string {
	if d < 0 {
		return "behind"
	}
	return "ahead of"
}

// outvoted is the error of a member whose clock is contradicted by those of members that are right.
type outvoted struct {
	error
	by    []string
	ahead time.Duration // how far their clocks are ahead of this one
}

func (o *outvoted) Unwrap() error { return o.error }

// errSilent: nobody contradicts this member's clock, and those that could confirm it run a version that does not tell the time.
var errSilent = fmt.Errorf("%w: fewer than half of the voting members tell their time, since they run an older version: what time alone takes away waits until they are upgraded", identity.ErrUnavailable)

// judge is nil if a majority agrees with the member that asked; differs says whether clocks are the reason, and not silence.
func (c *clocks) judge() (differs bool, err error) {
	if len(c.with(c.self)) >= quorum(len(c.voters)) {
		return false, nil
	}
	var all []string
	for _, id := range slices.Sorted(maps.Keys(c.off)) {
		if why := c.wrong(id); why != "" {
			all = append(all, id+": "+why)
		}
	}
	if len(all) == 0 && c.jumped == 0 && len(c.with(c.self))+c.silent >= quorum(len(c.voters)) {
		return false, errSilent
	}
	if len(all) == 0 {
		return false, fmt.Errorf("%w: fewer than half of the voting members tell their time: what time alone decides waits for them", identity.ErrUnavailable)
	}
	err = fmt.Errorf("%w: the members' clocks are apart: %s. Set the wrong ones right (NTP): no authority is replaced by age until then, and nothing that has ended is removed",
		identity.ErrUnavailable, strings.Join(all, "; "))
	if by := c.right(); by != nil {
		err = &outvoted{err, by, c.ahead()}
	}
	return true, err
}

// alone reports whether this member is the only one with a vote: there is nobody whose clock counts beside its own.
func (s *Server) alone() bool {
	voters, self := 0, false
	for _, m := range s.cfg.Cluster.Members() {
		if m.Voter {
			voters++
			self = self || m.ID == s.cfg.MemberID
		}
	}
	return voters == 1 && self
}

// knownTime is the time, if it may decide alone what cannot be undone. It asks the other members, so call it only when such a
// step is due, and take the step as of the time that it returns.
func (s *Server) knownTime(ctx context.Context) (time.Time, error) {
	if s.alone() {
		return s.clock.sure()
	}
	k := s.clock
	k.asking.Lock()
	defer k.asking.Unlock()
	if now, err, ok := k.lastAsked(); ok {
		return now, err
	}
	began := k.uptime()
	all, err := s.cfg.Cluster.Health(ctx)
	now, took := k.now(), k.uptime()-began
	if err != nil {
		return now, fmt.Errorf("asking the members for the time: %w", err)
	}
	c := s.readClocks(all, now, took)
	differs, err := c.judge()
	if err == nil {
		k.believe()
	}
	k.note(asked{now: now, at: k.uptime(), err: err, differs: differs, ahead: c.ahead()})
	return now, err
}

// timeToAdd is knownTime for steps that take nothing away: a member without others that could tell the time takes those by its own clock,
// once that has had the time to be set right after a start.
func (s *Server) timeToAdd(ctx context.Context) (time.Time, error) {
	now, err := s.knownTime(ctx)
	if err != nil && s.byItself(err) && s.clock.evenFor() >= settingTime {
		return now, nil
	}
	return now, err
}

// byItself reports whether knownTime failed, with err, though there is nobody whom this member could wait for: an authority must not end
// for want of others that tell the time.
func (s *Server) byItself(err error) bool { return s.alone() || errors.Is(err, errSilent) }

// ahead is how far the clocks that are right are ahead of that of the member that asked. Where nobody can tell which are, it is how far
// the latest is: what counts from then takes longer, and a date that is yet to come is known for what it is (see happened).
func (c *clocks) ahead() (most time.Duration) {
	if len(c.with(c.self)) >= quorum(len(c.voters)) {
		return 0
	}
	if right := c.right(); right != nil {
		return c.off[right[0]]
	}
	for _, v := range c.voters {
		most = max(most, c.off[v])
	}
	return most
}

// timeOnRecord is the time for a record that others count from: an operator may have asked a member whose clock is days behind, and
// what has just begun would be long over for the leader.
func (s *Server) timeOnRecord(ctx context.Context) time.Time {
	now, _ := s.knownTime(ctx)
	if _, _, fresh := s.clock.lastAsked(); fresh && !s.alone() {
		now = now.Add(s.clock.last().ahead)
	}
	return now
}

// lastAsked is what the members said a moment ago, unless this member's clock was set since.
func (k *timekeeper) lastAsked() (now time.Time, err error, ok bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now, passed := k.now(), k.uptime()-k.asked.at
	jump := now.Sub(k.asked.now) - passed
	return now, k.asked.err, !k.asked.now.IsZero() && passed < askTimeAgain && jump.Abs() < time.Second
}

func (k *timekeeper) last() asked {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.asked
}

func (k *timekeeper) note(a asked) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.asked = a
}

// timeInDoubt says what is wrong with the time, as far as this member knows without asking anybody.
func (s *Server) timeInDoubt() []string {
	k := s.clock
	alone := s.alone()
	k.mu.Lock()
	defer k.mu.Unlock()
	switch _, doubt := k.look(); {
	case !alone && k.asked.differs:
		return []string{reason(k.asked.err)}
	case doubt:
		return []string{reason(k.doubt(alone))}
	}
	return nil
}

// TimeInDoubt reports whether this member's clock may be wrong, as far as is known without asking anybody.
func (s *Server) TimeInDoubt() bool { return len(s.timeInDoubt()) > 0 }

// reason is an error's text without the sentinel's, for people.
func reason(err error) string {
	return strings.TrimPrefix(err.Error(), identity.ErrUnavailable.Error()+": ")
}

// tendClock watches this member's clock until ctx ends. What speaks against it the others may settle.
func (s *Server) tendClock(ctx context.Context) error {
	said := ""
	for {
		err := s.clock.tend(ctx.Err() != nil)
		if ctx.Err() != nil {
			return nil // what could not be kept was kept a few minutes ago
		}
		s.settleTime(ctx)
		s.lookAfterJump()
		text := strings.Join(s.timeInDoubt(), "; ")
		if err != nil {
			text = err.Error()
		}
		if text != said && text != "" {
			s.cfg.Log.Warn("this member's clock needs a look", "problem", text)
		}
		said = text
		sleep(ctx, clockLook)
	}
}

// lookAfterJump has rotations looked at once the clock was set: by the new time a new authority may be due, without which nobody signs.
func (s *Server) lookAfterJump() {
	if s.clock.evenFor() < clockLook {
		s.rotations.poke()
	}
}

// settleTime asks the others if something speaks against this member's clock, or they did when they were asked last: that it was set
// right since, they alone can say.
func (s *Server) settleTime(ctx context.Context) {
	if (s.clock.jumped() != 0 || s.clock.last().differs) && !s.alone() {
		_, _ = s.knownTime(ctx)
	}
}

// leadTime compares clocks for as long as this member leads, seldom while they agree. A leader whose clock is
// wrong lets a member lead that has the time: others cannot connect to it, and by a clock that is behind nothing is ever due.
func (s *Server) leadTime(ctx context.Context) {
	defer s.clock.note(asked{}) // what the next leader finds is not this one's to say
	for sleep(ctx, clockLook) {
		if err := s.compareTime(ctx); err != nil && ctx.Err() == nil {
			s.cfg.Log.Warn("this member's clock is wrong, and no other member leads: trying again", "error", err)
		}
	}
}

func (s *Server) compareTime(ctx context.Context) error {
	if s.alone() {
		return nil
	}
	last := s.clock.last()
	err, lasts := last.err, compareEvery
	if err != nil {
		lasts = sweepEvery
	}
	if last.now.IsZero() || s.clock.uptime()-last.at >= lasts || s.clock.jumped() != 0 {
		_, err = s.knownTime(ctx)
	}
	var o *outvoted
	if !errors.As(err, &o) {
		return nil
	}
	s.cfg.Log.Warn("this member's clock is wrong: letting another one lead", "member", o.by[0], "error", err)
	return s.cfg.Cluster.TransferLeader(ctx, o.by[0])
}
