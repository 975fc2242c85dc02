package breadth

import (
	"strings"
	"testing"
	"time"
)

func TestBounds(t *testing.T) {
	const ms = time.Millisecond
	for name, c := range map[string]struct {
		bound        bound
		usual, large cost
		want         string
	}{
		"linear":                 {growthOnly, cost{100 * ms, 30 * ms}, cost{1400 * ms, 30 * ms}, ""},
		"quadratic":              {growthOnly, cost{100 * ms, 30 * ms}, cost{1600 * ms, 30 * ms}, "grows"},
		"quadratic in a command": {growthOnly, cost{0, 50 * ms}, cost{0, 400 * ms}, "grows"},
		"too small to tell":      {growthOnly, cost{ms, 30 * ms}, cost{200 * ms, 30 * ms}, ""},
		"one record":             {oneRecord, cost{50 * ms, 30 * ms}, cost{99 * ms, 200 * ms}, ""},
		"one slow record":        {oneRecord, cost{50 * ms, 30 * ms}, cost{101 * ms, 30 * ms}, "more than 100ms"},
		"few changes":            {fewChanges, cost{50 * ms, 80 * ms}, cost{500 * ms, 490 * ms}, ""},
		"few slow changes":       {fewChanges, cost{50 * ms, 80 * ms}, cost{500 * ms, 510 * ms}, "more than 1s"},
		"a day":                  {oneDay, cost{50 * ms, 30 * ms}, cost{240 * ms, 30 * ms}, ""},
		"more than a day":        {oneDay, cost{50 * ms, 30 * ms}, cost{260 * ms, 30 * ms}, "more than 25 %"},
	} {
		res := &result{row: command(c.bound, "status"), costs: [2]cost{c.usual, c.large}}
		res.whole = "audit query"
		whole := &result{row: all(res.whole), costs: [2]cost{{member: 100 * ms}, {member: time.Second}}}
		r := &Report{start: [2]time.Duration{30 * ms, 30 * ms}, results: []*result{res, whole}}

		if got := r.miss(res); !strings.HasPrefix(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s: the miss is %q, want %q", name, got, c.want)
		}
		want := "miss a bound: 0 of 2\n"
		if c.want != "" {
			want = "miss a bound: 1 of 2\n- `status`: " + c.want
		}
		if !strings.Contains(r.Table(), want) {
			t.Errorf("%s: the table lacks %q:\n%s", name, want, r.Table())
		}
	}
}
