package secrettemplate

import (
	"encoding/base64"
	"encoding/json"
	"encoding/xml"
	"net/url"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"
)

// FuzzValueStaysText gives each encoded value to a real parser, which must find that value and nothing else.
func FuzzValueStaysText(f *testing.F) {
	for _, value := range []string{
		"", "true", "007", `", "admin": "yes`, "a\nadmin: yes\r\n", `\`, " a+b &c=d#e@f:g/h?%41' ", "\x00\t\x7f\u0085",
		"\u2028\u2029\ufeff\ufffd\ufffe\uffff", "pä\U0001F600\U0010FFFF", "\xff", "*a #b",
	} {
		f.Add(value)
	}
	f.Fuzz(func(t *testing.T, value string) {
		for encoding, parse := range map[string]func([]byte, any) error{JSON: json.Unmarshal, YAML: yaml.Unmarshal} {
			text, err := Encode([]byte(value), encoding, 0)
			if (err == nil) != utf8.ValidString(value) {
				t.Fatalf("%s of %q: got the error %v, want one only for invalid UTF-8", encoding, value, err)
			}
			if err != nil {
				continue
			}
			var got map[string]any
			err = parse([]byte(`{"key": `+string(text)+`}`), &got)
			if err != nil || len(got) != 1 || got["key"] != value {
				t.Errorf("%s reads %s as %q (%v), want %q", encoding, text, got, err, value)
			}
		}
		encode := func(encoding string) string {
			text, err := Encode([]byte(value), encoding, 0)
			if err != nil {
				t.Fatal(err)
			}
			return string(text)
		}
		if text, err := Encode([]byte(value), XML, 0); err == nil {
			var got struct {
				Attribute string `xml:"b,attr"`
				Text      string `xml:",chardata"`
			}
			err := xml.Unmarshal([]byte("<a b='"+string(text)+"'>"+string(text)+"</a>"), &got)
			if err != nil || got.Attribute != value || got.Text != value {
				t.Errorf("XML reads %s as %q (%v), want %q", text, got, err, value)
			}
		}
		u, err := url.Parse(strings.ReplaceAll("db://V:pw@host/V?q=V", "V", encode(URL)))
		if err != nil || u.User.Username() != value || u.Path != "/"+value || u.Query().Get("q") != value {
			t.Errorf("got the URL %v (%v), want %q as its user, path and query", u, err, value)
		}
		if got, err := base64.StdEncoding.DecodeString(encode(Base64)); err != nil || string(got) != value {
			t.Errorf("base64 gives %q (%v), want %q", got, err, value)
		}
	})
}

func TestRubyValueHasNoDelimiter(t *testing.T) {
	harmless := regexp.MustCompile(`^"([[:alnum:]]|\\n|\\u00[[:xdigit:]]{2})"$`)
	for b := range byte(utf8.RuneSelf) {
		text, err := Encode([]byte{b}, rubyJSON, 0)
		if err != nil || !harmless.Match(text) {
			t.Errorf("%q becomes %s (%v), want a letter, a digit or an escape", b, text, err)
		}
		var got string
		if err := json.Unmarshal(text, &got); err != nil || got != string(b) {
			t.Errorf("JSON reads %s as %q (%v), want %q", text, got, err, b)
		}
	}
}

func TestShellExpandsNoPartOfAValue(t *testing.T) {
	const value = "$((6*7)) `expr 6 + 36` \\$((6*7)) \"; expr 6 + 36; : \" 'pä\xff\\\n!*\\"
	word, err := Encode([]byte(value), Shell, 0)
	if err != nil {
		t.Fatal(err)
	}
	run := func(script string) string {
		script = strings.Replace(script, "WORD", string(word), 1)
		out, err := exec.CommandContext(t.Context(), "sh", "-c", script).CombinedOutput()
		if err != nil {
			t.Errorf("the script %q failed with %v, want success: %s", script, err, out)
		}
		return string(out)
	}
	if got := run("printf %s WORD"); got != value {
		t.Errorf("the shell reads %q, want %q", got, value)
	}
	for _, misplaced := range []string{`printf %s "WORD"`, "cat <<E\nWORD\nE"} {
		if got := run(misplaced); strings.Contains(got, "42") {
			t.Errorf("in %q the shell ran a part of the value: %q", misplaced, got)
		}
	}
}

func TestValuesThatAFormatCannotHold(t *testing.T) {
	for encoding, values := range map[string][]string{
		XML: {"\x00", "\x1b", "\uffff", "\xff"}, Properties: {"\xff"}, Shell: {"\x00"}, rubyJSON: {"\xff"},
	} {
		for _, value := range values {
			if got, err := Encode([]byte(value), encoding, 0); err == nil {
				t.Errorf("%s writes %q as %q, want an error", encoding, value, got)
			}
		}
	}
}
