package secrettemplate

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

// renderWith gives every placeholder the same value.
func renderWith(t *Template, value string) (string, bool) {
	values := map[string][]byte{}
	for _, p := range t.Placeholders {
		values[p.Key] = []byte(value)
	}
	out, complete := t.Render(values)
	return string(out), complete
}

func mustParse(t *testing.T, text string) *Template {
	t.Helper()
	parsed, err := Parse("out", text, MaxFile)
	if err != nil {
		t.Fatal(err)
	}
	return parsed
}

func TestRender(t *testing.T) {
	const others = "\ufeff$ $$ $a ${A} ${secret:-x} ${COUNTERSIGN:-x} ${countersign} {{ .a | b }} } \\ \xe4\r\n${ $"
	for _, c := range []struct{ text, value, want string }{
		{`{"a":${countersign:a|json}}`, `x"`, `{"a":"x\""}`},
		{"${ countersign: a/b#c d | url }${countersign:a|base64}\n", "x y", "x%20yeCB5\n"},
		{others + "${countersign:a|json}" + others, "", others + `""` + others},
		{"${countersign:a|raw}", "${countersign:a|json}", "${countersign:a|json}"},
	} {
		if got, _ := renderWith(mustParse(t, c.text), c.value); got != c.want {
			t.Errorf("%q with %q gives %q, want %q", c.text, c.value, got, c.want)
		}
	}
}

func TestQuotedValueMustStandAlone(t *testing.T) {
	placeholders := strings.NewReplacer("JSON", "${countersign:a|json}", "YAML", "${countersign:a#it's|yaml}",
		"URL", "${countersign:a|url}")
	for text, allowed := range map[string]bool{
		`{"it's": JSON, "\"": JSON, "c": "URL", "d\\":[JSON,JSON]}`:     true,
		"# a \" b\nit's: YAML # c\r\nd:\n- YAML\n- &e YAML\nf:\n  YAML": true,
		`{'it''s': YAML, "b":YAML, YAML: [YAML]}`:                       true,
		"password=JSON;": true,

		`{"a": 1, JSON: JSON, JSON: ["b: c", {"d": 1}, JSON]}`: true,
		"- a: YAML # was YAML\n#YAML\n- {'b':YAML, c: JSON}":   true,
		"a = JSON # it's\r\nb = ['c:\\', JSON]":                true,
		`a = f("${b["c"]}", JSON)`:                             true,
		"requirepass JSON":                                     true,

		"{url: db://u:JSON@h}":    false,
		"args: [--password=JSON]": false,
		"env: [PW=JSON]":          false,
		"{a: -Dpw=JSON}":          false,
		"- --password=JSON":       false,
		"a: ${HOST}:JSON":         false,
		"{a: é JSON}":             false,
		"{a: Password = JSON}":    false,
		"a: it's JSON":            false,
		"header: Bearer JSON":     false,
		"- PASSWORD=JSON":         false,
		"a: b,YAML":               false,
		"{a: ' #', b: c - YAML}":  false,
		`a = f"b JSON c"`:         false,

		`{"db": "Server=h;Password=JSON;Pooling=true"}`: false,
		`{"db": "URL:JSON@h"}`:                          false,
		`{"a": "\" JSON b"}`:                            false,
		`a: ['b, YAML, c']`:                             false,
		"url: db://u:YAML@h":                            false,
		"header: Bearer YAML":                           false,
		"a: YAML b":                                     false,
	} {
		if _, err := Parse("out", placeholders.Replace(text), MaxFile); (err == nil) != allowed {
			t.Errorf("%q: got the error %v, want allowed = %v", text, err, allowed)
		}
	}
}

func TestOutputHasALimit(t *testing.T) {
	parsed := mustParse(t, "ab${countersign:a|raw}${countersign:b|raw}cd")
	largest := strings.Repeat("x", (MaxFile-4)/2)
	if got, _ := renderWith(parsed, largest); len(got) != MaxFile {
		t.Errorf("got %d bytes, want %d", len(got), MaxFile)
	}
	if got, complete := renderWith(parsed, largest+"x"); complete || got != "" {
		t.Errorf("got %d bytes, want no output above the limit", len(got))
	}
}

var badTemplates = map[string]string{
	"":                                 "no placeholder",
	"a\r\n${countersign:a|json s3cret": "line 2: the placeholder has no closing brace",
	"{${countersign:a|json\ns3cret}":   "line 1: the placeholder has no closing brace",
	"${countersign:a#${s3cret|url}}":   "line 1: the placeholder has no closing brace",
	"${countersign:a|s3cret}":          "line 1: the placeholder's encoding",
	"${countersign:a|base64|json}":     "line 1: the placeholder's encoding",
	"${countersign:../s3cret|url}":     "line 1: the placeholder has an invalid secret name",
	"${countersign:a#\u20c1|url}":      "line 1: the placeholder has an invalid secret name", // after Unicode 15
	"${countersign:a#|url}":            "line 1: the placeholder has an invalid secret name",
	`"Bearer ${countersign:a|json}"`:   "line 1: the placeholder is in quotes",
	`'${countersign:a|yaml} s3cret'`:   "line 1: the placeholder is in quotes",
	"\xff\xfe$\x00{\x00":               "line 1: the template has a NUL byte",

	"\n${countersign:a|url}\n\n${countersign:a}": "line 4: the placeholder's encoding",
	strings.Repeat("${countersign:a|url}\n", 65): "line 65: the template has too many placeholders",
	strings.Repeat("x", MaxBytes+1):              "too large",
}

func TestBadTemplates(t *testing.T) {
	for text, want := range badTemplates {
		_, err := Parse("out", text, MaxFile)
		got := fmt.Sprint(err)
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(got, want) || strings.Contains(got, "s3cret") {
			t.Errorf("%.60q: got %v, want %q and no part of the text", text, err, want)
		}
	}
}

func FuzzParse(f *testing.F) {
	for text := range badTemplates {
		f.Add(text[:min(len(text), 2000)])
	}
	f.Add("a: ${countersign:shop/a#b|yaml}\nb: $${ countersign:c | url } ${HOME}}\n")
	f.Fuzz(func(t *testing.T, text string) {
		parsed, err := Parse("out", text, MaxVariable)
		if err != nil {
			if !errors.Is(err, identity.ErrInvalid) {
				t.Errorf("got %v, want ErrInvalid", err)
			}
			return
		}
		again := ""
		for _, p := range parsed.Placeholders {
			selector := p.Name
			if p.Field != "" {
				selector += "#" + p.Field
			}
			again += p.before
			if want := 1 + strings.Count(again, "\n"); p.Line != want {
				t.Errorf("%s is on line %d, want %d", selector, p.Line, want)
			}
			again += fmt.Sprintf("${countersign:%s|%s}", selector, p.Encoding)
		}
		again += parsed.tail
		if strings.Join(strings.Fields(again), "") != strings.Join(strings.Fields(text), "") {
			t.Errorf("the parts give %q, want %q apart from white space", again, text)
		}
		if out, complete := renderWith(parsed, "\t"); !complete || opening.MatchString(out) {
			t.Errorf("got %q, want an output without placeholders", out)
		}
	})
}
