package files

import (
	"encoding/json"
	"fmt"
	"os"
	"reflect"
	"strings"
	"testing"

	"countersign.io/countersign/internal/parse/hclfile"
	"countersign.io/countersign/internal/parse/textfile"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestLoad(t *testing.T) {
	c, err := Load("testdata/files.yaml")
	must(t, err)
	if d := c.Folders[0]; d.Owner != "1234" || d.Files[0].mode != 0o640 || d.Files[1].mode != 0o440 {
		t.Errorf("%+v", d)
	}
	c, err = Load("testdata/helper.conf")
	must(t, err)
	got := fmt.Sprintf("%s %s %v %q\n", c.Endpoint, c.Health, *c.helper, c.Folders[0].child.args)
	for _, d := range c.Folders {
		for _, f := range d.Files {
			got += fmt.Sprintf("%s/%s %o %v %v %s %d\n", d.Path, f.Name, f.mode, f.Holds, f.Audience, d.Hint,
				len(d.Reload))
		}
	}
	if want := `unix:///run/agent.sock :8090 {/l /r} ["--name" "two words" "${HOME}"]
certs/svid.pem 444 [leaf] [] web 1
certs/private/key.pem 440 [key] [] web 1
certs/bundle.pem 444 [bundle intermediates federated] [] web 1
certs/bundle.json 644 [] [] web 0
certs/a.token 640 [] [a b c] web 0
`; got != want {
		t.Errorf("got\n%s", got)
	}
}

func TestYAMLFaults(t *testing.T) {
	for item, says := range map[string]string{
		`files: [{name: a/b, holds: [key]}]`:                         "without a slash",
		`files: [{name: a}]`:                                         `"holds" is missing`,
		`files: [{name: a, holds: [key], mode: 0644}]`:               "every user",
		`files: [{name: a, holds: [key], mode: 0680}]`:               "octal",
		`files: [{name: a, holds: [key], format: jwks}]`:             `repeated value "key"`,
		`files: [{name: a, holds: [key, chain], format: jks}]`:       "password_file is required",
		`files: [{name: a, holds: [chain], key_form: sec1}]`:         "can only be used with",
		`files: [{name: a, format: jwt}]`:                            "audience",
		`files: [{name: a, format: jwks}, {name: a, format: jwks}]`:  "twice",
		`files: [{name: a, password: x}]`:                            "password_file",
		`owner: -1`:                                                  "must be a name, or a numeric ID",
		`group: 4294967296`:                                          "must be a name, or a numeric ID",
		`hint: ""`:                                                   "hint is empty",
		`identity: web`:                                              "SPIFFE ID",
		`reload: [{signal: HUP}]`:                                    "pid_file",
		`reload: [{signal: HUP, pid_file: /p, url: "http://x/"}]`:    "exactly one",
		`reload: [{url: "file:///x"}, {command: [x], timeout: -1s}]`: "reload[1]: timeout",
	} {
		_, err := parseYAML([]byte("version: 1\nfolders: [{path: /x, " + item + "}]"))
		if err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: %v", item, err)
		}
	}
}

func TestHelperFaults(t *testing.T) {
	for text, says := range map[string]string{
		``:                                    "no output file",
		`svid_file_name = "a"`:                "all or none",
		`certDir = "a"`:                       "not a known spiffe-helper setting",
		`jwt_svids = [{jwt_audience = "a"}]`:  "needs jwt_audience and",
		`pid_file_name = "a"`:                 "needs renew_signal",
		`key_file_mode = 600`:                 "leading 0",
		`daemon_mode = yes`:                   "true or false",
		`log_level = "loud"`:                  "log_level must be",
		`cmd = # none`:                        "value is missing",
		`cmd = "\777"`:                        "malformed",
		`cmd = "C:\Users"`:                    "backslash",
		`{"cmd": "a"`:                         "unexpected end",
		`health_checks {`:                     "is missing at the end",
		`health_checks { bind_port }`:         "line ",
		`{"cmd": "a"}, "hint": "b"}`:          "after top-level value",
		`{"cmd": "a" "hint": "b"}`:            "line 1",
		`cmd = "a" }`:                         "no matching opening bracket",
		`secret.token`:                        "expected key = value",
		`cmd = web`:                           "double quotes",
		"\ncmd = \"web\n":                     "line 2",
		`a = ` + strings.Repeat("[", 100_000): "too deeply",
	} {
		if _, err := parseHelper([]byte(text)); err == nil || !strings.Contains(err.Error(), says) ||
			strings.Contains(err.Error(), "secret") {
			t.Errorf("%.40s: %v", text, err)
		}
	}
}

func TestHelperLogLevel(t *testing.T) {
	for level, want := range map[string]string{"": "", "trace": "debug", "WARNING": "warn", "panic": "error"} {
		c, err := parseHelper([]byte(`jwt_bundle_file_name = "a" log_level = "` + level + `"`))
		if err != nil || c.LogLevel != want {
			t.Errorf("log_level %q: got %+v and the error %v, want the level %q", level, c, err, want)
		}
	}
}

func TestHCLSpellings(t *testing.T) {
	want := hclfile.Block{"a": "x\n", "b": []any{hclfile.Block{"c": hclfile.Word("1")}, hclfile.Block{}}}
	for _, text := range []string{
		"# old Mac\r" + `a = "x\n" b { c = 1 } b {}`, "\ufeffA = <<-E\r\n  x\r\n  E\r\n\"b\" = [{c=1}, {},]",
		`{"a": "\u0078\n", "b": [{"c": 1}, {}]}`, `{"a": "x\n", "b": {"c": 1,}, "b": [{}],}`,
		"a = 1 b { c = 1 } b {} a = <<E\nx\nE",
	} {
		plain, _ := textfile.Decode([]byte(text)) // as Load does
		if got, err := hclfile.Parse(plain); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%q: %v, %v", text, got, err)
		}
	}
}

func TestHelperTakesLooseSpellings(t *testing.T) {
	for _, text := range []string{
		`daemon_mode = False jwt_bundle_file_name = "a//#,]01" jwt_bundle_file_mode = 0o640`,
		`// a "comment
{"daemon_mode": false, /* another */ "jwt_bundle_file_name": "a\//#,]01", "jwt_bundle_file_mode": 0640, # last
}`,
	} {
		c, err := parseHelper([]byte(text))
		must(t, err)
		if f := c.Folders[0].Files[0]; !c.Once || f.Name != "a//#,]01" || f.mode != 0o640 {
			t.Errorf("%s: once %v, %+v", text, c.Once, f)
		}
	}
}

// FuzzConfig wants no panic, and any text to survive quoting.
func FuzzConfig(f *testing.F) {
	for _, name := range []string{"testdata/files.yaml", "testdata/helper.conf"} {
		data, err := os.ReadFile(name)
		must(f, err)
		f.Add(data)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		_, _ = parseYAML(data)
		_, _ = parseHelper(data)
		text := strings.ToValidUTF8(strings.ReplaceAll(string(data), "${", ""), "")
		asJSON, _ := json.Marshal(map[string]string{"a": text})
		for _, quoted := range []string{fmt.Sprintf("a = %q", text), string(asJSON)} {
			got, err := hclfile.Parse([]byte(quoted))
			if !strings.Contains(text, "${") && (err != nil || got["a"] != text) {
				t.Errorf("%s: %v, %v", quoted, got, err)
			}
		}
	})
}
