package yamlfile_test

import (
	"reflect"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/server/change/manifest"
)

const rule = "from: spiffe://a/web, to: spiffe://a/db, action: allow"

// readers holds each reader of files of rules. It returns the records without their places.
var readers = map[string]func(text string) ([]any, error){
	"manifest": func(text string) (all []any, _ error) {
		var in manifest.Input
		in.Read("f", []byte(text))
		for _, r := range in.Records {
			all = append(all, r.Value)
		}
		return all, in.Faults.Err()
	},
	"rulefile": func(text string) (all []any, _ error) {
		f, err := rulefile.Parse(spiffeid.RequireTrustDomainFromString("a"), "f", []byte(text))
		for i := 0; err == nil && i < len(f.Rules); i++ {
			all = append(all, f.Rules[i].Intention)
		}
		return all, err
	},
}

func TestSpellingsOfRules(t *testing.T) {
	for written, meant := range map[string]string{
		"intentions:":                         "intentions: []",
		"delete:\nintentions: {" + rule + "}": "{" + rule + "}",
		"{<<: {" + rule + "}}":                "{" + rule + "}",
		"# caf\xe9\n{" + rule + "}\n\x1a":     "{" + rule + "}",
		// An own key wins wherever it stands, and an earlier merge wins over a later one.
		"{ports: 1, <<: {" + rule + ", ports: [2, 3]}}":            "{" + rule + ", ports: 1}",
		"{<<: [{<<: {ports: 1}}, {" + rule + ", ports: 2}]}":       "{" + rule + ", ports: 1}",
		"{" + rule + ", http: {<<: {method: GET}, path: /a}}":      "{" + rule + ", http: GET /a}",
		"[&a {" + rule + "}, {<<: *a, ports: 2}]":                  "[{" + rule + "}, {" + rule + ", ports: 2}]",
		"<<: {intentions: [{" + rule + "}]}\ndelete: # none yet\n": "{" + rule + "}",
	} {
		for name, read := range readers {
			got, err := read(written)
			if want, _ := read(meant); err != nil || !reflect.DeepEqual(got, want) {
				t.Errorf("%s: %q: got %+v, %v; want %+v", name, written, got, err, want)
			}
		}
	}
}

func TestFaultsOfRules(t *testing.T) {
	for written, want := range map[string]string{
		"{<<: {" + rule + ", ports: 1}, ports: }":   "the list is empty", // it would match all ports
		"{<<: {" + rule + ", port: 1}}":             `unknown field "port"`,
		"{<<: {" + rule + ", ports: 1, ports: 2}}":  "ports is given twice",
		"{<<: {" + rule + "}, <<: {action: deny}}":  "<< is given twice",
		"{" + rule + ", <<: db}":                    "needs a mapping",
		"{" + rule + ", <<: }":                      "needs a mapping",
		"{" + rule + `, "<<": {ports: 1}}`:          `unknown field "<<"`,
		"&a {" + rule + ", <<: [*a, *a]}":           "too ",
		"intentions:\n-\n":                          "f:2:2: this item is empty",
		"{" + rule + ", note: caf\xe9}":             "not valid UTF-8",
		"```yaml\nintentions: []\n```\n":            "line 1: the line is a Markdown code fence",
		"intentions:\n- from: a\n\tto: b\n":         "line 3: the line is indented with a tab",
		"{" + rule + ", http: {headers: [~]}}":      "this item is empty",
		"{" + rule + ", http: {headers: , path: }}": "the list is empty",
	} {
		for name, read := range readers {
			if _, err := read(written); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("%s: %q: got %v, want %q", name, written, err, want)
			}
		}
	}
}

func TestSpellingsOfOtherRecords(t *testing.T) {
	const entry = "spiffe_id: spiffe://a/b, selectors: k8s:ns:a"
	for written, meant := range map[string]string{
		"entries:\nsecret_policies:\nfederations: ~":       "entries: []",
		"entries: {<<: {" + entry + "}, dns_names: }":      "entries: {" + entry + "}",
		"identity_providers:\n- name: a\n  login:\n":       "identity_providers: {name: a, login: {}}",
		"identity_providers: {name: a, login: {<<: {}}}\n": "identity_providers: {name: a, login: {}}",
	} {
		got, err := readers["manifest"](written)
		if want, _ := readers["manifest"](meant); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%q: got %+v, %v; want %+v", written, got, err, want)
		}
	}
}
