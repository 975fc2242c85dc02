package console

import (
	"net/http"
	"os/exec"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

func TestVisible(t *testing.T) {
	for in, want := range map[string]string{
		"größe 名前": "größe 名前", "a\u202eb\u200f": `a\u202eb\u200f`, "\x1b[2J\n": `\u001b[2J\u000a`, "\xff": `\xff`,
		"\u3164\U000e0041": `\u3164\U000e0041`, "ad\u200dmin\ufe0f\u200c": `ad\u200dmin\ufe0f\u200c`,
		"é\u200d\u200d": "é\u200d" + `\u200d`, "❤\ufe0f\ufe01": "❤\ufe0f" + `\ufe01`,
	} {
		if got := visible(in); got != want {
			t.Errorf("%q: got %s, want %s", in, got, want)
		}
	}
}

func TestOrdinaryTextStaysAsItIs(t *testing.T) {
	withRig(t, func(r *rig) {
		r.enter()
		for _, text := range []string{
			"本番\u3000環境", "می\u200cخواهم", "👩\u200d💻", "❤\ufe0f\u200d🔥", "1\ufe0f\u20e3", "10\u00a0kg",
		} {
			r.member.set("GetEntry", &adminv1.Entry{Hint: text})
			r.expect(http.StatusOK, "<dd>"+text+"</dd>", r.base+"entry?id=A")
			r.expect(http.StatusOK, `value="`+text+`"`, r.base+link("search", "q", text))
		}
	})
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
			if !utf8.ValidString(out) || visible(out) != out {
				t.Errorf("%q became %q", s, out)
			}
		}
		if quoted != s && strings.Count(quoted, "'") != 2 {
			t.Errorf("%q became %s", s, quoted)
		}
	})
}
