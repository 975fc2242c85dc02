package secretfile

import (
	"errors"
	"fmt"
	"os"
	"reflect"
	"strings"
	"testing"

	"golang.org/x/text/encoding/unicode"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/secret"
)

const (
	head   = "kind: Secret\nmetadata: {name: a, namespace: n}\n"
	answer = `{"data": {"data": {"k": "s3cret"}, "metadata": {"version": 1, "created_time": ""}}}`
)

var samples = map[string]string{
	"manifests.yaml": "lab/pull/.dockerconfigjson={} shop/db/password=s3cret shop/db/port=05432 shop/db/user=shop 4",
	"list.json":      "shop/db/password=s3cret 0",
	"export.json": `shop/db={"id":12345678901234567890,"user":"a<b"} ` +
		`shop/plain={"data":"s3cret","metadata":[true,null]} 1`,
}

func sample(t testing.TB, name string) string {
	data, err := os.ReadFile("testdata/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

// summary lists the secrets and counts what was skipped.
func summary(text string, opts Options) (out string) {
	f, err := Parse("f", []byte(text), opts)
	if err != nil {
		return err.Error()
	}
	for _, s := range f.Secrets {
		out += fmt.Sprintf("%s=%s ", s.Name, s.Value)
	}
	return out + fmt.Sprint(len(f.Skipped))
}

func TestSamples(t *testing.T) {
	for name, want := range samples {
		text := sample(t, name)
		wide, _ := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(text)
		for i, text := range []string{text, "\ufeff" + text, strings.ReplaceAll(text, "\n", "\r\n"), wide} {
			if got := summary(text, Options{}); got != want {
				t.Errorf("%s, spelling %d: %s", name, i, got)
			}
		}
	}
}

func TestOptions(t *testing.T) {
	const bare = "{kind: Secret, metadata: {name: a}, stringData: {k: v}}"
	for _, c := range []struct {
		text string
		opts Options
		want string
	}{
		{answer, Options{Prefix: "p", Name: "a"}, `p/a={"k":"s3cret"} 0`},
		{bare, Options{Prefix: "p/", Namespace: "n"}, "p/n/a/k=v 0"},
		{bare, Options{}, "--namespace"},
		{`{"shop": {"db": {"k": "v"}, "pay": {"key": {"k": "v"}}}}`, Options{}, "--accept nested-secret"},
		{`{"shop": {"db": {"k": "v"}}}`, Options{Nested: true}, `shop={"db":{"k":"v"}} 0`},
		{`{"shop": {"db": {"k": "v"}, "port": 1}}`, Options{}, "--accept nested-secret"},
		{`{"/shop": {"db": {"k": "v"}, "port": 1}}`, Options{Prefix: "a/b"}, "--accept nested-secret"},
		{`{"kv/shop": {"db": {"k": "v"}}}`, Options{}, "--accept nested-secret"},
		{`{"kv/shop": {"db": {"k": "v"}, "port": 1}}`, Options{}, "--accept nested-secret"},
		{`{"kv/shop": {"hosts": [{"k": "v"}]}}`, Options{}, `kv/shop={"hosts":[{"k":"v"}]} 0`},
		{`{"shop/db": {"tls": {"k": "v"}, "port": 1}}`, Options{Nested: true}, `shop/db={"port":1,"tls":{"k":"v"}} 0`},
		{strings.Replace(answer, `"s3cret"`, "{}", 1), Options{Name: "a"}, `a={"k":{}} 0`},
		{bare, Options{Prefix: "../"}, "--prefix"},
		{bare, Options{Namespace: "n", Name: "a"}, "--name applies only"},
	} {
		if got := summary(c.text, c.opts); !strings.Contains(got, c.want) {
			t.Errorf("%+v: %s", c.opts, got)
		}
	}
}

// The path of a deleted secret is the only one that is shown without having been checked.
func TestSkippedPathIsNoCommand(t *testing.T) {
	deleted := strings.Replace(answer, `{"k": "s3cret"}`, "null", 1)
	f, err := Parse("f", []byte("{\"a, run: `id` now\": "+deleted+`, "b": {"k": "v"}}`), Options{})
	if err != nil || len(f.Skipped) != 1 {
		t.Fatalf("got %+v and the error %v, want one skipped secret", f, err)
	}
	if lines := prose.Lines(f.Skipped[0]); len(lines) != 1 || !strings.Contains(lines[0], "skipped a, run:") {
		t.Errorf("got the lines %q, want one that names the path", lines)
	}
}

var badFiles = map[string]string{
	"":                                        "holds no secrets",
	"s3cret":                                  "neither",
	"kind: SECRET":                            "no valid kind",
	"s3cret\xff":                              "not text",
	head + "data: {k: s3cret}":                "f:3: the value of n/a/k is not base64",
	head + "stringData: {k: *s3cret}":         "not valid YAML",
	head + "stringData:\n  k: \"s3cret":       "near line 4",
	head + "stringData: {k: a,s3cret}":        "is missing",
	head + "stringData: {k: !vault s3cret}":   "not text",
	head + "stringData: {k: {{ s3cret }}}":    "not text",
	head + "stringData: {s3cret!: a}":         "is not valid",
	head + "stringData: {b/c: s3cret}":        "is not valid",
	head + "stringData: {..: s3cret}":         "name is invalid",
	head + "stringData: {k: s3cret, k: b}":    "duplicate key",
	head + "stringData: {<<: s3cret}":         "merge",
	head + "stringData: s3cret":               "must be a mapping",
	head + "stringData:\ns3cret: a":           "unknown field",
	head + "stringData: {k: s3cret}\nsops: a": "SOPS",
	answer:                             "--name",
	`{"a": {"k": s3cret}}`:             "not valid JSON",
	`{"a": {"k": "s3cret"}`:            "cut off",
	`{"a": {"k": "s3cret"}}}`:          "not valid JSON",
	`{"a": {"k": "s3cret", "k": 1}}`:   "duplicate key",
	`{"a": {}} {"a": {"k": "s3cret"}}`: "also on line 1",
	`{"k": "s3cret"}`:                  "expected the output of",
	`{"a/b@c": {"k": "s3cret"}}`:       `"a/b@c": the resulting secret name is invalid`,
	`{"p\u0430y": {}}`:                 `"p\u0430y": the resulting secret name is invalid`,
	`{"transit/a": {}}`:                "transit/a: secret names under database/ and transit/ are reserved",
	strings.Repeat("[", 200):           "too deeply",

	head + "stringData: {k: " + strings.Repeat("s3cret", 11000) + "}": "the limit is 65536",
}

func TestBadFiles(t *testing.T) {
	for text, want := range badFiles {
		f, err := Parse("f", []byte(text), Options{})
		if f != nil || !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) ||
			strings.Contains(err.Error(), "s3cret") {
			t.Errorf("%.100q: %v, want %q", text, err, want)
		}
	}
}

func TestAliasesCannotMultiplyAFile(t *testing.T) {
	text := head + "stringData:\n  k: &v " + strings.Repeat("x", 60000) + "\n"
	for i := range 100 {
		text += fmt.Sprintf("  k%d: *v\n", i)
	}
	if got := summary(text, Options{}); !strings.Contains(got, "aliases expand to too much") {
		t.Errorf("%.100s", got)
	}
}

func FuzzParse(f *testing.F) {
	for name := range samples {
		f.Add([]byte(sample(f, name)))
	}
	for text := range badFiles {
		f.Add([]byte(text[:min(len(text), 300)]))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		file, err := Parse("f", data, Options{})
		if err != nil {
			if !errors.Is(err, identity.ErrInvalid) {
				t.Fatal(err)
			}
			return
		}
		for i, s := range file.Secrets {
			if secret.CheckName(s.Name) != nil || secret.Reserved(s.Name) ||
				secret.CheckValue(s.Name, len(s.Value)) != nil || i > 0 && file.Secrets[i-1].Name >= s.Name {
				t.Fatalf("accepted %q with %d bytes", s.Name, len(s.Value))
			}
		}
	})
}

func TestKubeNamesAreBounded(t *testing.T) {
	if name := strings.Repeat("a", 253); !isKubeName(name) || isKubeName(name+"a") {
		t.Error("the longest name does not have 253 characters")
	}
}

func TestMergedSecrets(t *testing.T) {
	const text = "kind: Secret\nmetadata: {<<: {namespace: a}, name: b}\ndata:\nstringData: {<<: {k: old, l: 2}, k: 1}"
	f, err := Parse("f", []byte(text), Options{})
	if err != nil {
		t.Fatal(err)
	}
	want := []Secret{{Name: "a/b/k", Value: []byte("1")}, {Name: "a/b/l", Value: []byte("2")}}
	if !reflect.DeepEqual(f.Secrets, want) {
		t.Errorf("got %+v, want %+v", f.Secrets, want)
	}
}
