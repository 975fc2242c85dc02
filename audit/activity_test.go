package audit

import (
	"sync/atomic"
	"testing"
	"time"
)

func TestActivityCoversAnHour(t *testing.T) {
	var minute atomic.Int64
	l := start(t, t.TempDir()+"/audit", func(c *Config) {
		c.Now = func() time.Time { return time.Unix(1_800_000_000+60*minute.Load(), 0) }
	})
	record := func(events ...Event) {
		if err := l.Record(t.Context(), events...); err != nil {
			t.Fatal(err)
		}
	}
	record(event(1), event(2))
	minute.Store(1)
	record(event(3), Event{Action: IssueJWT, Outcome: Refused, Count: 7}, Event{Action: IssueJWT, Outcome: Failed},
		Event{Action: Connect, Outcome: OK})
	if got := l.Activity(); got[58].Issued != 2 || got[59].Issued != 1 || got[59].Refused != 7 || got[0].Issued != 0 {
		t.Errorf("after a minute: %+v", got)
	}
	minute.Store(ActivityMinutes) // it has the first minute's slot
	if got := l.Activity(); got[0].Refused != 7 || got[59].Issued != 0 {
		t.Errorf("after an hour: %+v", got)
	}
	record(event(4))
	if got := l.Activity(); got[59].Issued != 1 {
		t.Errorf("in a slot that is used again: %+v", got[59])
	}
}

func TestActivityCountsEachDeniedCall(t *testing.T) {
	l := start(t, t.TempDir()+"/audit", func(c *Config) {
		c.Now = func() time.Time { return time.Unix(1_800_000_000, 0) }
	})
	err := l.Record(t.Context(), Event{Action: Connect, Outcome: Refused, Count: 205},
		Event{Action: Connect, Outcome: Refused}, Event{Action: Connect, Outcome: OK, Count: 9})
	if err != nil {
		t.Fatal(err)
	}

	if got := l.Activity()[59].Refused; got != 206 {
		t.Errorf("the activity has %d denied calls, want 206", got)
	}
	if got := l.Stats().Events[Count{Connect, Refused}]; got != 2 {
		t.Errorf("the metric is %d, want the 2 records", got)
	}
}

func TestActivitySaysThatItBeginsWithARestart(t *testing.T) {
	var minute atomic.Int64
	clock := func(c *Config) { c.Now = func() time.Time { return time.Unix(1_800_000_000+60*minute.Load(), 0) } }
	dir := t.TempDir() + "/audit"
	first := start(t, dir, clock)
	if err := first.Record(t.Context(), event(1)); err != nil {
		t.Fatal(err)
	}
	if got := first.ActivitySince(); !got.IsZero() {
		t.Errorf("a new log lacks the events before %v, want no gap", got)
	}
	first.stop()

	second := start(t, dir, clock)
	if got := second.ActivitySince(); got.Unix() != 1_800_000_000 {
		t.Errorf("after a restart the activity begins at %v, want the time of the restart", got)
	}
	minute.Store(ActivityMinutes)
	if got := second.ActivitySince(); !got.IsZero() {
		t.Errorf("an hour later the activity begins at %v, want no gap", got)
	}
}
