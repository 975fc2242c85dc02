package rulefile

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// parse expands WEB to the two names of a rule.
func parse(text string) (*File, error) {
	text = strings.ReplaceAll(text, "WEB", `"from": "spiffe://example.org/web", "to": "spiffe://example.org/db"`)
	return Parse(spiffeid.RequireTrustDomainFromString("example.org"), "f", []byte(text))
}

func mustParse(t testing.TB, text string) *File {
	t.Helper()
	f, err := parse(text)
	if err != nil {
		t.Fatalf("%s: %v", text, err)
	}
	return f
}

func (f *File) intentions() []*identity.Intention {
	out := []*identity.Intention{}
	for _, r := range f.Rules {
		out = append(out, &r.Intention)
	}
	return out
}

func (f *File) json() string {
	raw, _ := json.Marshal(f.intentions())
	return string(raw)
}

func sample(t testing.TB) string {
	raw, err := os.ReadFile("testdata/rules.yaml")
	if err != nil {
		t.Fatal(err)
	}
	return string(raw)
}

func TestRuleFileSample(t *testing.T) {
	const want = `[{"id":"web-db","from":"spiffe://example.org/web","to":"spiffe://example.org/db","action":"allow",` +
		`"ports":[5432],"note":"orders","revision":7},{"id":"","from":"spiffe://example.org/*",` +
		`"to":"spiffe://example.org/api/*","action":"deny","http":[{"method":"POST","path":"/orders",` +
		`"headers":[{"name":"x-tenant","value":"blue"}]},{"method":"DELETE","path":"/orders/*"}],"shadow":true,` +
		`"expires_at":"2099-01-31T12:00:00Z","managed_by":"terraform"}]`
	for _, text := range []string{
		sample(t), strings.ReplaceAll(sample(t), "T12:00:00Z", " 13:00:00+0100"),
		"\ufeff" + strings.ReplaceAll(sample(t), "\n", "\r\n"),
	} {
		if f := mustParse(t, text); f.json() != want || f.Delete[0].ID != "old" || f.Rules[1].Place != "f:10:5" {
			t.Errorf("got %+v", f)
		}
	}
}

func TestSpellings(t *testing.T) {
	want := mustParse(t, `{WEB, action: allow, ports: [443], note: '😀/\/'}`).json()
	for _, text := range []string{
		"\t" + `[{WEB, "action": "allow", "ports": ["443"], "note": "\ud83d\ude00\/\\/"}]`,
		"---\n# nothing\n---\n" + `- {WEB, action: Allow, ports: 0443, note: '😀/\/'}` + "\n---\n",
		`intentions: [{WEB, action: allow, ports: [&p 443, *p], note: '😀/\/', shadow: False}]`,
	} {
		if got := mustParse(t, text).json(); got != want {
			t.Errorf("%s gives %s", text, got)
		}
	}
}

func TestBadFiles(t *testing.T) {
	for text, want := range map[string]string{
		"# nothing":                          "f: the file is empty",
		"a: [":                               "f: not YAML or JSON: line 1",
		"a:\n\tb: c":                         "indented with a tab",
		"[] []":                              "not YAML",
		"rules: []":                          `f:1:1: unknown field "rules"`,
		"apiVersion: v1":                     "Kubernetes resource",
		"&a [*a]":                            "expected a mapping",
		"[]\n---\n{WEB}":                     "f:3:1: intention: action",
		"{WEB, action: deny, action: allow}": "given twice",
		"{WEB, ports: }":                     "list is empty",
		"{WEB, http: []}":                    "list is empty",
		"{WEB, http: {path: ''}}":            "value is empty",
		"{WEB, http: GET /a/../b}":           "path",
		"{WEB, ports: [65616]}":              "expected a port",
		"{WEB, shadow: maybe}":               "true or false",
		"{WEB, expires_at: 2099-01-02}":      "with its zone",
		"{WEB, action: allow, id: a b}":      "intention ID",
		"{from: [a, b]}":                     "one value",
		"{from: spiffe://a, to: spiffe://b}": "outside trust domain example.org",
		strings.Repeat("- 1\n", 1000):        "f:20:3",
	} {
		if _, err := parse(text); !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) ||
			strings.Count(err.Error(), "\n") >= maxFaults {
			t.Errorf("%.60q: %v, want %q", text, err, want)
		}
	}
}

func FuzzRuleFile(f *testing.F) {
	f.Add(sample(f))
	f.Add(`{WEB, action: deny, http: '*', note: "\uFFFE\u2028"}`)
	f.Fuzz(func(t *testing.T, text string) {
		if file, err := parse(text); err == nil && !strings.Contains(file.json(), "WEB") {
			if again := mustParse(t, file.json()).json(); again != file.json() {
				t.Errorf("%s became %s", file.json(), again)
			}
		}
	})
}

func TestPlan(t *testing.T) {
	current := mustParse(t, `[{id: a, WEB, action: allow, revision: 5, note: kept}, {id: d, WEB, action: deny, revision: 6},
 {id: m, WEB, action: allow, managed_by: tool, revision: 7},
 {id: x, WEB, action: allow, ports: 9, expires_at: "2001-01-01T00:00:00Z", revision: 8}]`)
	for _, row := range []struct {
		file, want string
		all        bool
	}{
		{current.json(), "", true},
		{`{WEB, action: allow}`, "", false},
		{`{WEB, action: allow}`, "-d -m -x", true},
		{`{WEB, action: allow, ports: 9, revision: 3}`, "+new@0", false},
		{`{id: m, WEB, action: allow}`, "", false},
		{`[{WEB, action: allow}, {id: a, WEB, action: allow, ports: 1}]`, "+new@0 +a@5", false},
		{`{delete: a, intentions: [{id: d, WEB, action: deny, ports: 1}]}`, "-a +d@6", false},
		{`{id: gone, WEB, action: allow, ports: 1, revision: 3}`, "!gone was deleted since", false},
		{`{delete: [d, a], intentions: [{id: b, WEB, action: allow, ports: 1}, {id: c, WEB, action: deny, ports: 2}]}`, "-d -a +b@0 +c@0", false},
		{`[{id: d, WEB, action: deny, ports: 1}, {WEB, action: deny, ports: 2}]`, "+d@6 +new@0", false},
		{`delete: gone`, `f:1:9: there is no intention "gone" to delete`, false},
		{`{id: a, WEB, action: allow, revision: 4}`, "!revision 5, not 4", false},
		{`{WEB, action: deny, expires_at: "2099-01-01T00:00:00Z"}`, "!duplicates the existing intention d", false},
		{`{WEB, action: deny, ports: 1, expires_at: "2001-01-01T00:00:00Z"}`, "!the intention expired", false},
		{`[{WEB, action: deny, ports: 1}, {WEB, action: deny, ports: [1, 1]}]`, "!f:1:2 defines the same", false},
		{`{delete: d, intentions: [{WEB, action: deny}]}`, "!also refers to intention d", false},
		{`{id: m, WEB, action: allow, managed_by: me}`, "!managed by tool", false},
	} {
		steps, got, err := mustParse(t, row.file).Plan(current.intentions(), row.all, time.Now())
		for _, s := range steps {
			if s.New == nil {
				got = append(got, "-"+s.Old.ID)
			} else {
				got = append(got, fmt.Sprintf("+%s@%d", cmp.Or(s.New.ID, "new"), s.New.Revision))
			}
		}
		fault, fails := strings.CutPrefix(row.want, "!")
		if fails != (err != nil) || fails && !strings.Contains(err.Error(), fault) ||
			!fails && strings.Join(got, " ") != row.want {
			t.Errorf("%s: %v, %v; want %s", row.file, got, err, row.want)
		}
	}
}
