package failures

import (
	"maps"
	"time"
)

const (
	// A caller is reported after minRefusals that are some time apart, so that a short burst counts once. That time is
	// minSpacing for attestations, which can cause a warning, and noticeSpacing for everything else.
	minRefusals, minSpacing, noticeSpacing = 3, 15 * time.Second, 4 * time.Second
	// A streak has ended if the caller stays away for minQuiet, and for twice its longest pause so far.
	minQuiet = time.Minute
	// maxPause is the longest pause in a streak. A pod that restarts every five minutes may ask three members in turn.
	maxPause = 16 * time.Minute
	// maxCallers is the size of each table.
	maxCallers = 1024
)

// streak is the timing of a run of refusals. Its times are uptimes.
type streak struct {
	last, counted time.Duration // the last refusal, and the last that was counted
	pause         time.Duration // the longest so far
	count         int
}

// add notes one more refusal.
func (s *streak) add(now, spacing time.Duration) {
	if s.count > 0 {
		s.pause = max(s.pause, now-s.last)
	}
	if s.count == 0 || now-s.counted >= spacing {
		s.count, s.counted = s.count+1, now
	}
	s.last = now
}

func (s *streak) reportable() bool { return s.count >= minRefusals }

func (s *streak) ended(now time.Duration) bool { return now-s.last > max(minQuiet, 2*s.pause) }

// continues reports whether the caller keeps being refused.
func (s *streak) continues(now time.Duration) bool { return s.reportable() && !s.ended(now) }

// lapsed reports whether a refusal now begins a new streak.
func (s *streak) lapsed(now time.Duration) bool {
	return now-s.last > maxPause || (s.ended(now) && s.reportable())
}

// makeRoom keeps the running streaks. If new callers replaced them, none of a large fleet would last to be reported.
func makeRoom[K comparable, S interface{ ended(time.Duration) bool }](callers map[K]S, now time.Duration) {
	if len(callers) < maxCallers {
		return
	}
	maps.DeleteFunc(callers, func(_ K, s S) bool { return s.ended(now) })
}
