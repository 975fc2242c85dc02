package epoch

import (
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

func TestJudge(t *testing.T) {
	h := History{Now: Position{2001, 90}, Epochs: []Epoch{
		{Cause: First, Previous: Position{5, 9}, Start: Position{5, 10}},
		{Cause: Restart, Previous: Position{7, 20}, Start: Position{1000, 22}},
		{Cause: Restore, Previous: Position{1000, 30}, Start: Position{2000, 80}},
	}}
	for name, c := range map[string]struct {
		seen Position
		fate Fate
		by   Cause
	}{
		"nothing":                        {Position{}, Unknown, ""},
		"before the list":                {Position{4, 8}, Unknown, ""},
		"before the list, and beyond it": {Position{4, 11}, Lost, First},
		"the end of an epoch":            {Position{7, 20}, Kept, ""},
		"one more write":                 {Position{7, 21}, Lost, Restart},
		"one more bundle":                {Position{8, 0}, Lost, Restart},
		"a revision that was read early": {Position{1000, 20}, Kept, ""},
		"a whole lost epoch":             {Position{1500, 25}, Lost, Restore},
		"the present":                    {Position{2001, 90}, Kept, ""},
		"a later write":                  {Position{2001, 91}, Ahead, ""},
		"a later bundle":                 {Position{2002, 85}, Ahead, ""},
	} {
		if fate, next := h.Judge(c.seen); fate != c.fate || next.Cause != c.by {
			t.Errorf("%s: %s by %q, want %s by %q", name, fate, next.Cause, c.fate, c.by)
		}
	}
}

// 0.4.0 restores a backup with the time in microseconds as its sequence, and in seconds << 20 as its mark.
func TestRaiseKeepsTheScalesOfTheReleaseBefore(t *testing.T) {
	now := time.Date(2030, 1, 1, 0, 0, 0, 999_999_000, time.UTC)
	sequence, mark := Break{Cause: Restart, At: now}.Raise(3, 50)
	if sequence != uint64(now.UnixMicro()) || int64(mark>>20) != now.Unix() {
		t.Errorf("sequence %d and mark %d, want those of %v", sequence, mark, now)
	}
}

func TestRaiseWithoutTheRightTime(t *testing.T) {
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	for _, was := range []uint64{1, revocation.SequenceAt(now)} {
		for _, at := range []time.Time{{}, now.Add(-time.Hour)} {
			present := revocation.MarkOfSequence(revocation.SequenceAt(now))
			sequence, mark := Break{Cause: Restart, At: at}.Raise(was, present)
			if !identity.Recovered(was+100, sequence) || mark <= present+revocation.Max {
				t.Errorf("at %v: from %d and %d to %d and %d, want a jump of both", at, was, present, sequence, mark)
			}
		}
	}
}
