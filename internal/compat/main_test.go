package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/tools/txtar"
)

// tree writes the miniature release to a folder, with the first occurrence of from replaced.
func tree(t *testing.T, from, to string) string {
	t.Helper()
	text, err := os.ReadFile("testdata/release.txtar")
	if err != nil || !strings.Contains(string(text), from) {
		t.Fatalf("the release lacks %q: %v", from, err)
	}
	files, err := txtar.FS(txtar.Parse([]byte(strings.Replace(string(text), from, to, 1))))
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if err := os.CopyFS(dir, files); err != nil {
		t.Fatal(err)
	}
	return dir
}

// compare runs one check with a list of accepted findings.
func compare(t *testing.T, check, accepted, released, current string, out io.Writer) error {
	t.Helper()
	file := filepath.Join(t.TempDir(), "accepted.txt")
	if err := os.WriteFile(file, []byte(accepted), 0o600); err != nil {
		t.Fatal(err)
	}
	return run([]string{"-only", check, "-accepted", file, released, current}, out)
}

func TestChanges(t *testing.T) {
	released := tree(t, "", "")
	const compatible = ""
	for _, c := range []struct{ check, from, to, want string }{
		{"go", "func Dial", "func Listen() {}\nfunc Dial", compatible},
		{"go", "func Private", "func Other", compatible},
		{"go", "func Open", "func Other", compatible},
		{"go", "Attest()", "Attest(); Renew()", compatible},
		{"go", "Attest()", "Join()", "NodeClient.Attest: removed"},
		{"go", "Token string", "Name string", "Request.Token: removed"},
		{"go", "type Intention", "type Rule", "Intention: removed"},
		{"go", "func Dial", "func Connect", "Dial: removed"},
		{"go", "address string", "address []byte", "Dial: changed"},
		{"go", "Close()", "Close(); Open()", "Open: added"},
		{"go", "sdk/sdk.go", "client/sdk.go", "sdk: removed"},

		{"protobuf", "token = 1;", "token = 1; string name = 2;", compatible},
		{"protobuf", "token = 1", "token = 2", "protobuf: api/node/v1/node.proto: Previously present"},
		{"protobuf", "string token", "int64 token", "changed type"},
		{"protobuf", "rpc Attest", "rpc Join", "Attest"},

		{"flags", "do not ask the leader", "read locally\n      --all   list all", compatible},
		{"flags", "entry list", "entry ls", "countersign entry list: removed"},
		{"flags", "--stale", "--local", "list --stale: removed"},
		{"flags", "-o, ", "    ", "--output as -o"},
		{"flags", "timeout duration", "timeout int", "--timeout duration"},
		{"flags", "15s", "5s", "(default 15s)"},

		{"settings", "the TLS port |", "the port |\n| `new` | `1` | more |", compatible},
		{"settings", "`trust_domain`", "`domain`", "countersign: trust_domain"},
		{"settings", ":8443", ":443", "listen (default 0.0.0.0:8443)"},

		{"metrics", "x509, jwt", "x509, wit, jwt", compatible},
		{"metrics", "issued_total", "signed_total", "countersign_issued_total"},
		{"metrics", "| counter |", "| gauge |", "total counter"},
		{"metrics", "; `peer`", "", "{peer}"},
		{"metrics", "x509, jwt", "x509", "{kind=jwt}"},

		{"resources", "shadow: {type: boolean}", "shadow: {type: boolean}, note: {type: string}", compatible},
		{"resources", "shadow: {", "dryRun: {", "intentions.countersign.io/v1alpha1.spec.shadow: removed"},
		{"resources", "served: true", "served: false", "intentions.countersign.io/v1alpha1: removed"},
		{"resources", "required: [action]", "required: [action, shadow]", "spec: required changed"},

		{"chart", `"type": "string"}`, `"type": ["string", "null"]}, "new": {"required": ["a"]}`, compatible},
		{"chart", `"pullPolicy"`, `"pull"`, "values.image.pullPolicy: removed"},
		{"chart", `, "Never"`, ``, "pullPolicy: enum"},
		{"chart", `["cluster"]`, `["cluster", "image"]`, "values: required"},
		{"chart", `"string"`, `"string", "pattern": "^a"`, "cluster: pattern"},
		{"chart", `"image": {`, `"image": {"additionalProperties": false, `, "image.*: removed"},
		{"chart", `65535`, `1024`, "ports.*: maximum"},
		{"chart-defaults", "replicas: 3", "replicas: 3, new: true", compatible},
		{"chart-defaults", "replicas: 3", "replicas: 1", "members.replicas (default 3)"},
	} {
		t.Run(c.check+"/"+c.from, func(t *testing.T) {
			t.Parallel()
			var out strings.Builder
			err := compare(t, c.check, "", released, tree(t, c.from, c.to), &out)
			if (err == nil) != (c.want == compatible) || !strings.Contains(out.String(), c.want) {
				t.Errorf("after a change to %q: got %q and error %v, want %q", c.to, &out, err, c.want)
			}
		})
	}
}

func TestAcceptedFindings(t *testing.T) {
	const (
		finding = "chart: values.ports.*: maximum changed from 65535 to 1024\n"
		gain    = "# Break: Only root can listen there.\n"
		step    = "# Step: a port below 1024\n"
		passes  = ""
	)
	released := tree(t, "", "")
	for name, c := range map[string]struct{ accepted, maximum, want string }{
		"a break with its step":   {"# A title.\n\n" + gain + step + finding, "1024", passes},
		"a harmless finding":      {"# Harmless: Higher ports never worked.\n" + finding, "1024", passes},
		"an unlisted finding":     {"", "1024", finding},
		"another change":          {gain + step + finding, "1", "from 65535 to 1\n"},
		"a finding that has gone": {gain + step + finding, "65535", "no longer found"},
		"no reason":               {"# Accepted.\n" + finding, "1024", "needs either"},
		"another group's reason":  {gain + step + "\n" + finding, "1024", "needs either"},
		"a break without a step":  {gain + finding, "1024", "is a break, so it needs"},
		"a step not in the notes": {gain + "# Step: any port\n" + finding, "1024", "which is not in"},
	} {
		t.Run(name, func(t *testing.T) {
			var out strings.Builder
			err := compare(t, "chart", c.accepted, released, tree(t, "65535", c.maximum), &out)
			if (err == nil) != (c.want == passes) || !strings.Contains(fmt.Sprint(&out, err), c.want) {
				t.Errorf("got %q and error %v, want %q", &out, err, c.want)
			}
		})
	}
}

func TestNothingToCompareFails(t *testing.T) {
	current := tree(t, "", "")
	for _, c := range checks {
		if compare(t, c.name, "", t.TempDir(), current, io.Discard) == nil {
			t.Errorf("%s passes against an empty folder", c.name)
		}
	}
	if compare(t, "metrics", "", tree(t, "| metric |", "| name |"), current, io.Discard) == nil {
		t.Error("a table that was not recognised passes")
	}
	if compare(t, "metric", "", current, current, io.Discard) == nil {
		t.Error("a misspelt check passes")
	}
}
