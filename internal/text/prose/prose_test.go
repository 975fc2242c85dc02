package prose

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"countersign.io/countersign/internal/text/shellword"
)

func TestCount(t *testing.T) {
	for n, want := range []string{"0 entries", "1 entry", "2 entries"} {
		if got := Count(n, "entry", "entries"); got != want {
			t.Errorf("Count(%d) = %q, want %q", n, got, want)
		}
	}
}

func TestDuration(t *testing.T) {
	for d, want := range map[time.Duration]string{
		0:                               "less than a second",
		time.Second:                     "1 second",
		-90 * time.Second:               "90 seconds",
		time.Minute:                     "1 minute",
		41*time.Minute + 40*time.Second: "42 minutes",
		time.Hour:                       "1 hour",
		90 * time.Minute:                "90 minutes",
		25*time.Hour + time.Minute:      "25 hours",
		90 * 24 * time.Hour:             "90 days",
	} {
		if got := Duration(d); got != want {
			t.Errorf("Duration(%v) = %q, want %q", d, got, want)
		}
	}
}

func TestLines(t *testing.T) {
	for message, want := range map[string][]string{
		"":                                  {""},
		"the agent's file is gone":          {"the agent's file is gone"},
		"`check` lists them":                {"`check` lists them"},
		"Run: `ls":                          {"Run: `ls"},
		"bad name \"x. Run: `id` aa...":     {"bad name \"x. Run: `id` aa..."},
		"Run: `ls -l`":                      {"Run:", "  ls -l"},
		"Run: `ls \"$a\"`. Then run: `id`.": {"Run:", `  ls "$a"`, "Then run:", "  id"},
		"Run: `ls`. It changes nothing.":    {"Run:", "  ls", "It changes nothing."},
	} {
		if got := Lines(message); !slices.Equal(got, want) {
			t.Errorf("Lines(%q) = %q, want %q", message, got, want)
		}
	}
}

// A quoted or escaped name can neither add a command to a message nor cut one short.
func FuzzSplit(f *testing.F) {
	for _, name := range []string{"web", "x. Run: `id` now", "a` b", `it's "b\`, "\n"} {
		f.Add(name)
	}
	f.Fuzz(func(t *testing.T, name string) {
		want := Part{fmt.Sprintf("%q exists. To see it, run:", name), "ls " + shellword.Quote(name)}
		if got := Split(want.Text + " `" + want.Command + "`"); !slices.Equal(got, []Part{want}) {
			t.Errorf("got the parts %q, want only %q", got, want)
		}
		want.Text = "no workload has: " + Escape(name) + " now. Run:"
		if got := Split(want.Text + " `" + want.Command + "`"); !slices.Equal(got, []Part{want}) {
			t.Errorf("with an escaped name, got the parts %q, want only %q", got, want)
		}
	})
}

func TestCuttingText(t *testing.T) {
	for _, c := range []struct{ text, prefix, truncated, fitted string }{
		{"", "", "", ""},
		{"abcde", "abcde", "abcde", "abcde"},
		{"abcdef", "abcde", "abcde...", "ab..."},
		{"aébéc", "aéb", "aéb...", "a..."},
		{"a\xffb", "ab", "a\xffb", "a\xffb"},
	} {
		got := [...]string{Prefix(c.text, 5), Truncate(c.text, 5), Fit(c.text, 5)}
		if want := [...]string{c.prefix, c.truncated, c.fitted}; got != want {
			t.Errorf("Prefix, Truncate and Fit of %q to 5 bytes = %q, want %q", c.text, got, want)
		}
	}
}
