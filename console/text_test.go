package console

import (
	"os/exec"
	"strings"
	"testing"
	"time"
	"unicode/utf8"
)

func TestVisible(t *testing.T) {
	for in, want := range map[string]string{
		"größe 名前": "größe 名前", "a\u202eb\u200f": `a\u202eb\u200f`, "\x1b[2J\n": `\u001b[2J\u000a`, "\xff": `\xff`,
		"\u3164\U000e0041": `\u3164\U000e0041`,
	} {
		if got := visible(in); got != want {
			t.Errorf("%q: got %s, want %s", in, got, want)
		}
	}
}

func TestNumbersAndTimes(t *testing.T) {
	now := time.Now()
	for got, want := range map[string]string{
		number(-100): "-100", number(uint64(1234567)): "1,234,567", plural(uint32(1), "entry", "entries"): "1 entry",
		string(timeTag(now.Add(-3*time.Minute), now)): ">3 min ago<", string(timeTag(nil, now)): "–",
		string(timeTag(now.Add(72*time.Hour), now)): ">in 3 days<",
	} {
		if !strings.Contains(got, want) {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

var awkwardWords = []string{
	"", "spiffe://example.org/a", "a b", "it's", `a\`, "$(echo x)", "`echo x`", "*", "~",
	"a\nb", "\u202e\x1b\xff", "!'!",
}

func TestShellReadsQuotedWords(t *testing.T) {
	bash, err := exec.LookPath("bash")
	if err != nil {
		t.Skip(err)
	}
	line := `printf '%s|'`
	for _, w := range awkwardWords {
		line += " " + shellQuote(w)
	}
	got, err := exec.Command(bash, "-c", line).Output()
	if want := strings.Join(awkwardWords, "|") + "|"; err != nil || string(got) != want {
		t.Errorf("%s: got %q, %v", line, got, err)
	}
}

func FuzzQuoting(f *testing.F) {
	for _, w := range awkwardWords {
		f.Add(w)
	}
	f.Fuzz(func(t *testing.T, s string) {
		quoted := shellQuote(s)
		for _, out := range []string{visible(s), quoted} {
			if !utf8.ValidString(out) || strings.ContainsFunc(out, hidden) {
				t.Errorf("%q became %q", s, out)
			}
		}
		if quoted != s && strings.Count(quoted, "'") != 2 {
			t.Errorf("%q became %s", s, quoted)
		}
	})
}
