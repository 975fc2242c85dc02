package times

import (
	"testing"
	"time"
)

func TestOrder(t *testing.T) {
	var zero time.Time
	one, two := time.Unix(1, 0).UTC(), time.Unix(2, 0).UTC()
	oneElsewhere := one.In(time.FixedZone("east", 3600))
	for _, c := range []struct{ a, b, earlier, nonZero, later time.Time }{
		{one, two, one, one, two},
		{two, one, one, one, two},
		{zero, one, zero, one, one},
		{one, zero, zero, one, one},
		{zero, zero, zero, zero, zero},
		{one, oneElsewhere, one, one, one}, // the store encodes the zone, so it matters which of two equal times wins
	} {
		got := [...]time.Time{Earlier(c.a, c.b), EarlierNonZero(c.a, c.b), Later(c.a, c.b)}
		if want := [...]time.Time{c.earlier, c.nonZero, c.later}; got != want {
			t.Errorf("Earlier, EarlierNonZero and Later of %v and %v = %v, want %v", c.a, c.b, got, want)
		}
	}
}
