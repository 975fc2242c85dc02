package adminapi

import (
	"regexp"
	"testing"
	"time"
)

func TestEntryIDsSortByTime(t *testing.T) {
	at, last, form := time.Unix(1.8e9, 0), "", regexp.MustCompile(`^[A-Z2-7]{26}$`)
	for step := 64 * time.Millisecond; step < 500_000*time.Hour; step += step / 8 {
		at = at.Add(step)
		id := newEntryID(at)
		if id <= last || !form.MatchString(id) || id == newEntryID(at) {
			t.Fatalf("%s at %v, after %s", id, at, last)
		}
		last = id
	}
}
