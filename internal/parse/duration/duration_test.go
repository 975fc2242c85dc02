package duration

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/internal/parse/typed"
)

const day = 24 * time.Hour

func TestParse(t *testing.T) {
	for text, want := range map[string]time.Duration{
		// These are the forms in docs/reference/settings.md.
		"90s": 90 * time.Second, "15m": 15 * time.Minute, "1h30m": 90 * time.Minute, "7d": 7 * day, "2w": 14 * day,

		"0": 0, "-1s": -time.Second, "-1d": -day, "1.5h": 90 * time.Minute, " 1d12h ": 36 * time.Hour,
		"500ms": time.Second / 2,
	} {
		if got, err := Parse(text); err != nil || got != want {
			t.Errorf("Parse(%q) = %v, %v, want %v", text, got, err, want)
		}
	}
}

func TestParseRejects(t *testing.T) {
	for says, texts := range map[string][]string{
		"Write 3600s (1h) if you mean seconds": {"3600"},
		"Write 30s if":                         {"30"},
		"Use days":                             {"1y", "1y2d"},
		"expected a duration, such as": {
			"", "-", "h", "1M", "1d1M", "1 month", "1 hour", "1H", "1.5d", "1h30", "1,5h", "1h1d", "1:30", "never",
			"106752d", "106751d24h", "99999999999999999999w",
		},
	} {
		for _, text := range texts {
			if got, err := Parse(text); err == nil || !strings.Contains(err.Error(), says) {
				t.Errorf("Parse(%q) = %v, %v, want an error with %q", text, got, err, says)
			}
		}
	}
}

func FuzzParse(f *testing.F) {
	for _, s := range []string{"1h30m", "1.5d", "3600", "2w", "106751d23h"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		d, err := Parse(s)
		if want, notGo := time.ParseDuration(s); notGo == nil && (err != nil || d != want) {
			t.Errorf("%q: %v, %v; Go reads %v", s, d, err, want)
		}
		if again, err := Parse(typed.Format(d)); err != nil || again != d {
			t.Errorf("%v reads back as %v, %v", d, again, err)
		}
	})
}
