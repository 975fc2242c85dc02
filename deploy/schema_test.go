package deploy_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/santhosh-tekuri/jsonschema/v6"
	yamlv3 "go.yaml.in/yaml/v3"

	"countersign.io/countersign/config"
	"countersign.io/countersign/deploy"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/duration"
)

// choices are the settings of server.yaml and agent.yaml that have few values; empty is the default.
var choices = map[string][]string{
	"ca.algorithm": {"ec-p256", "ec-p384", "ml-dsa-65"}, "ca.jwt_algorithm": {"ES256", "ES384", "ML-DSA-65", "RS256"},
	"ca.rotation": {"auto", "manual"},
	"log.level":   {"debug", "info", "warn", "error"}, "log.format": {"text", "json"},
	"key_type": {"ec-p256", "ec-p384", "ed25519", "rsa-2048", "ml-dsa-65"},
}

// durationPattern matches what package duration reads: the durations of Go, and those that begin with weeks or days.
const durationPattern = `^[-+]?(0|(([0-9]+\.?[0-9]*|\.[0-9]+)(ns|us|µs|μs|ms|s|m|h))+)$|` +
	`^-?([0-9]+w([0-9]+d)?|[0-9]+d)([0-9]+h)?([0-9]+m)?([0-9]+s)?([0-9]+ms)?$`

// TestDurationPattern compares the pattern with the parser. If Helm accepted more, an upgrade would replace running
// pods with ones that cannot start.
func TestDurationPattern(t *testing.T) {
	pattern := regexp.MustCompile(durationPattern)
	parts := []string{"", "0", "2", "1w", "30d", "1.5d", "12h", "1.5h", "5m", ".5s", "7s", "20ms", "3us", "1y"}
	for _, sign := range []string{"", "-", "+"} {
		for _, a := range parts {
			for _, b := range parts {
				for _, c := range parts {
					text := sign + a + b + c
					if _, err := duration.Parse(text); pattern.MatchString(text) != (err == nil) {
						t.Errorf("%q: the pattern disagrees with the parser, whose error is %v", text, err)
					}
				}
			}
		}
	}
}

// settings is the JSON schema of a configuration file's part. It refuses the settings whose name or type the pods would
// refuse, and the looser spellings of package typed. A scalar may be written in any way that YAML turns into its type.
func settings(t reflect.Type, path string) map[string]any {
	switch {
	case t == reflect.TypeFor[time.Duration]():
		pattern := durationPattern
		if path == "cluster.remove_dead_after" || path == "cluster.forget_agents_after" {
			pattern += "|^never$"
		}
		return map[string]any{"type": []string{"string", "null"}, "pattern": pattern}
	case t.Kind() == reflect.Int64: // a size
		return map[string]any{"type": []string{"number", "string", "null"}, "pattern": `^[0-9]+[KMGT]iB?$`}
	case t.Kind() == reflect.Pointer:
		return settings(t.Elem(), path)
	case t.Kind() == reflect.Slice:
		return map[string]any{"type": []string{"array", "null"}, "items": settings(t.Elem(), path+"[]")}
	case t.Kind() == reflect.Map:
		return map[string]any{"type": []string{"object", "null"}, "additionalProperties": settings(t.Elem(), path+"[]")}
	case t.Kind() == reflect.Bool:
		return map[string]any{"type": []string{"boolean", "string", "null"}}
	case t.Kind() == reflect.String:
		if c, ok := choices[path]; ok {
			out := []any{nil, ""}
			for _, v := range c {
				out = append(out, v)
			}
			return map[string]any{"enum": out}
		}
		return map[string]any{"type": []string{"string", "number", "boolean", "null"}}
	case t.Kind() != reflect.Struct:
		return map[string]any{"type": []string{"number", "null"}}
	}
	properties := map[string]any{}
	var add func(t reflect.Type)
	add = func(t reflect.Type) {
		for i := range t.NumField() {
			f := t.Field(i)
			if !f.IsExported() {
				continue
			}
			name, inline, _ := strings.Cut(f.Tag.Get("yaml"), ",")
			if inline == "inline" {
				add(f.Type)
				continue
			}
			properties[name] = settings(f.Type, strings.TrimPrefix(path+"."+name, "."))
		}
	}
	add(t)
	return map[string]any{"type": []string{"object", "null"}, "additionalProperties": false, "properties": properties}
}

// TestConfigSchema: values.schema.json knows every setting that members.config and agent.config may have, so that Helm
// refuses one that is misspelt, by its name, before any pod has read it.
func TestConfigSchema(t *testing.T) {
	const file = "chart/values.schema.json"
	old := mustRead(t, file)
	got := old
	for part, c := range map[string]any{"members": config.Server{}, "agent": config.Agent{}} {
		s := settings(reflect.TypeOf(c), "")
		s["type"] = "object"
		for _, set := range []string{"trust_domain", "name"} { // the chart and the pods set these
			if p := s["properties"].(map[string]any); p[set] != nil {
				p[set] = false
			}
		}
		raw, err := json.MarshalIndent(s, "        ", "  ")
		if err != nil {
			t.Fatal(err)
		}
		from := bytes.Index(got, []byte("\n    \""+part+"\": {"))
		at := from + bytes.Index(got[from:], []byte("\n        \"config\": ")) + len("\n        \"config\": ")
		end := at + bytes.Index(got[at:], []byte("\n        }")) + len("\n        }")
		got = append(append(append([]byte{}, got[:at]...), raw...), got[end:]...)
	}
	if bytes.Equal(got, old) {
		return
	}
	if !*update {
		t.Fatalf("%s does not know the settings as they are: go test ./deploy -update", file)
	}
	if err := os.WriteFile(file, got, 0o644); err != nil {
		t.Fatal(err)
	}
}

// TestConfigSchemaIsNoStricter: for every setting, Helm accepts each value that YAML's own decoder reads.
func TestConfigSchemaIsNoStricter(t *testing.T) {
	doc, err := jsonschema.UnmarshalJSON(bytes.NewReader(mustRead(t, "chart/values.schema.json")))
	if err != nil {
		t.Fatal(err)
	}
	c := jsonschema.NewCompiler()
	if err := c.AddResource("values.schema.json", doc); err != nil {
		t.Fatal(err)
	}
	schema := c.MustCompile("values.schema.json")
	samples := []string{
		`true`, `0`, `7`, `1.5`, `6.7108864e7`, `-1`, `"x"`, `""`, `"yes"`, `"off"`, `"1h30m"`, `"-1s"`, `"7"`, `null`,
		`[]`, `["a"]`, `[7, true]`, `[{}]`, `{}`, `{"x": 1}`, `"0"`, `"1.5h"`, `".5s"`, `"+1m"`, `"auto"`,
	}
	taken, refused := 0, 0
	for part, typ := range map[string]reflect.Type{
		"members": reflect.TypeFor[config.Server](), "agent": reflect.TypeFor[config.Agent](),
	} {
		for _, path := range places(typ, nil) {
			if path[0] == "trust_domain" || path[0] == "name" {
				continue
			}
			for _, sample := range samples {
				text := sample
				for _, key := range slices.Backward(path) {
					text = fmt.Sprintf("{%q: %s}", key, text)
				}
				dec := yamlv3.NewDecoder(strings.NewReader(text))
				dec.KnownFields(true)
				if dec.Decode(reflect.New(typ).Interface()) != nil ||
					len(choices[strings.Join(path, ".")]) > 0 && sample != `""` && sample != `null` {
					refused++
					continue
				}
				taken++
				values, err := jsonschema.UnmarshalJSON(strings.NewReader(fmt.Sprintf(
					`{"trustDomain": "example.org", %q: {"config": %s}}`, part, text)))
				if err != nil {
					t.Fatal(err)
				}
				if err := schema.Validate(values); err != nil {
					t.Errorf("%s.config %s: %v", part, text, err)
				}
			}
		}
	}
	if taken < 1000 || refused < 1000 {
		t.Errorf("%d were taken and %d refused: this shows little", taken, refused)
	}
}

// places are the paths of all settings below a type.
func places(t reflect.Type, at []string) (out [][]string) {
	if t.Kind() == reflect.Pointer {
		t = t.Elem()
	}
	if t.Kind() != reflect.Struct {
		return nil
	}
	for i := range t.NumField() {
		f := t.Field(i)
		if !f.IsExported() {
			continue
		}
		name, inline, _ := strings.Cut(f.Tag.Get("yaml"), ",")
		if inline == "inline" {
			out = append(out, places(f.Type, at)...)
			continue
		}
		path := append(slices.Clone(at), name)
		out = append(append(out, path), places(f.Type, path)...)
	}
	return out
}

// TestConfigTypos: a misspelt setting or an invalid choice is refused with its path in the values.
func TestConfigTypos(t *testing.T) {
	for _, c := range []struct{ values, want string }{
		{"members: {config: {x509_tll: 1h}}", "members.config: additional properties 'x509_tll' not allowed"},
		{
			"members: {config: {seal: {vault: {adress: x}}}}",
			"members.config.seal.vault: additional properties 'adress' not allowed",
		},
		{"members: {config: {x509_ttl: 30}}", "members.config.x509_ttl"},
		{"members: {config: {x509_ttl: 30 min}}", "members.config.x509_ttl"},
		{"members: {config: {x509_ttl: 1.5d}}", "members.config.x509_ttl"},
		{"members: {config: {ca: {rotation: atuo}}}", "members.config.ca.rotation"},
		{"members: {config: {audit: {file: {max_size: big}}}}", "members.config.audit.file.max_size"},
		{"members: {config: {admin: {ids: [{id: x, rolle: reader}]}}}", "members.config.admin.ids.0"},
		{"agent: {config: {key_typ: ed25519}}", "agent.config: additional properties 'key_typ' not allowed"},
		{"agent: {config: {key_type: rsa}}", "agent.config.key_type"},
	} {
		_, err := deploy.Render(deploy.Options{Values: values(t, required+c.values)})
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), c.want) {
			t.Errorf("values %s: %v; want one about %q", c.values, err, c.want)
		}
	}
}

// TestConfigFormsStay: the values accept the notations of docs/reference/settings.md, and the pods read them.
func TestConfigFormsStay(t *testing.T) {
	for _, text := range []string{
		"members: {config: {x509_ttl: 1.5h, max_staleness: 1h30m, cluster: {remove_dead_after: -1s}, audit: {stdout: " +
			"yes, file: {max_size: 67108864, keep: 0s}}}}",
		"members: {config: {ca: {upstream: {vault: {address: 'https://v:8200', token_file: /t, pki: p}}}, seal: " +
			"null, kubernetes: {agent_accounts: null}}}",
		"members: {config: {x509_ttl: 1d, cluster: {remove_dead_after: never}, audit: {file: {max_size: 64MiB}}}}",
		"members: {config: {backup: {dir: /b, keep: 3.0}, log: {level: '', format: text}, audit: {stdout: 'on'}}}",
		"agent: {config: {workload: {sha256: true}, attest: {kube: {token_path: /t}}, log: {level: debug}}}",
	} {
		got := render(t, deploy.Options{Values: values(t, required+text)})
		conf := into[struct {
			APIVersion string            `json:"apiVersion"`
			Kind       string            `json:"kind"`
			Metadata   json.RawMessage   `json:"metadata"`
			Data       map[string]string `json:"data"`
		}](t, got["ConfigMap/countersign"]).Data["server.yaml"]
		if _, err := config.ParseServer("server.yaml", []byte(conf+"\nname: countersign-0\n")); err != nil {
			t.Errorf("values %s: a member does not take it: %v", text, err)
		}
	}
}
