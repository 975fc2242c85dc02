package clock

import (
	"testing"
	"time"
)

func TestOnlyATrustedClockMaySkipAWeek(t *testing.T) {
	const week = 7 * 24 * time.Hour
	for _, trusted := range []bool{true, false} {
		now := time.Now()
		k := newTimekeeper(Source{Seen: now.Add(-week), Trusted: trusted}, func() time.Time { return now })
		for _, when := range []string{"while the member was off", "while its virtual machine was paused"} {
			if _, err := k.trustedNow(); (err == nil) != trusted {
				t.Errorf("a week passed %s: error = %v, want the clock accepted: %v", when, err, trusted)
			}
			now = now.Add(week)
		}
	}
}
