package backups

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// delays runs a schedule with an interval of six hours, and returns the delay after each of its attempts.
func (s *scheduled) delays(t *testing.T) []time.Duration {
	t.Helper()
	s.every = 6 * time.Hour
	if err := s.Run(t.Context()); err != nil {
		t.Fatal(err)
	}
	return s.waits[1:]
}

func TestBackupFollowsARepairWithinMinutes(t *testing.T) {
	const failures = 150 // more than a night
	s := newScheduled(t, failures+1)
	s.fail = errors.New("no room")
	s.risksCredential = func(error) bool { return false }
	s.Schedule.record = func(string, error) {
		if len(s.waits) == failures {
			s.fail = nil
		}
	}

	delays := s.delays(t)
	if longest := slices.Max(delays[:failures]); longest > 5*time.Minute {
		t.Errorf("the longest delay after a failure is %v, want at most 5m", longest)
	}
	if err := s.Health(); err != nil || len(s.names(t)) != 1 || delays[failures] != s.every {
		t.Errorf("after the repair: health = %v, backups = %v, delay = %v, want one backup and the usual interval",
			err, s.names(t), delays[failures])
	}
}

var slowDelays = []time.Duration{time.Hour, 2 * time.Hour, 4 * time.Hour, 6 * time.Hour, 6 * time.Hour}

func TestRetriesSpareACredential(t *testing.T) {
	s := newScheduled(t, len(slowDelays))
	s.fail = errors.New("the login was rejected")
	s.risksCredential = func(err error) bool { return errors.Is(err, s.fail) }

	if got := s.delays(t); !slices.Equal(got, slowDelays) {
		t.Errorf("delays = %v, want %v", got, slowDelays)
	}
	if want := "the next attempt is at 2027-01-02T22:04:05Z"; !strings.Contains(fmt.Sprint(s.Health()), want) {
		t.Errorf("health = %v, want %q", s.Health(), want)
	}
}

// failingCommit reports a failure, after it has given the backup its name if stores is set.
type failingCommit struct {
	File
	stores bool
}

func (f failingCommit) Commit() error {
	if f.stores {
		f.File.Commit()
	}
	return errors.New("no answer")
}

func TestFailedCommitIsRepeatedSoonOnlyIfItStoredNothing(t *testing.T) {
	quick := []time.Duration{time.Minute, 2 * time.Minute, 4 * time.Minute, 5 * time.Minute, 5 * time.Minute}
	for stores, want := range map[bool][]time.Duration{false: quick, true: slowDelays} {
		s := newScheduled(t, len(want))
		s.create = func(ctx context.Context, name string, replace bool) (File, error) {
			f, err := s.at.Create(ctx, name, replace)
			return failingCommit{f, stores}, err
		}

		if got := s.delays(t); !slices.Equal(got, want) {
			t.Errorf("stored %t: delays = %v, want %v", stores, got, want)
		}
	}
}

// stalledCommit gets no answer until its context ends.
type stalledCommit struct {
	failingCommit
	done <-chan struct{}
}

func (f stalledCommit) Commit() error {
	err := f.failingCommit.Commit()
	<-f.done
	return err
}

// remote is a location that needs a live context for a listing, as a bucket does.
type remote struct{ Location }

func (r remote) list(ctx context.Context) ([]string, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	return r.Location.list(ctx)
}

func TestTimedOutCommitIsRepeatedSoonOnlyIfItStoredNothing(t *testing.T) {
	for stores, want := range map[bool]time.Duration{false: time.Minute, true: time.Hour} {
		synctest.Test(t, func(t *testing.T) {
			s := newScheduled(t, 1)
			s.at = remote{s.at}
			s.create = func(ctx context.Context, name string, replace bool) (File, error) {
				f, err := s.at.Create(ctx, name, replace)
				return stalledCommit{failingCommit{f, stores}, ctx.Done()}, err
			}

			if got := s.delays(t)[0]; got != want {
				t.Errorf("stored %t: delay = %v, want %v", stores, got, want)
			}
		})
	}
}

// appendOnly is a location whose credentials may not delete.
type appendOnly struct{ Location }

func (appendOnly) remove(context.Context, string) error { return errors.New("access denied") }

func TestFailureToPruneCausesNoFurtherBackup(t *testing.T) {
	s := newScheduled(t, 5)
	s.at, s.keep = appendOnly{s.at}, 1
	s.Schedule.record = func(string, error) {
		if len(s.waits) == 3 {
			s.Require(7)
		}
	}

	// The only short delay is that before the backup which was required.
	want := []time.Duration{6 * time.Hour, 6 * time.Hour, time.Second, 6*time.Hour - time.Second, 6 * time.Hour}
	if got := s.delays(t); !slices.Equal(got, want) {
		t.Errorf("delays = %v, want %v", got, want)
	}
	if s.Covered() != 7 {
		t.Errorf("the backups cover revision %d, want 7", s.Covered())
	}
	if got := fmt.Sprint(s.Health()); !strings.Contains(got, "was stored, but old backups could not be removed") {
		t.Errorf("health = %s, want the failure to prune", got)
	}
}
