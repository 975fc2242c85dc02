package cli

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/exit"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// TestExitCode: scripts rely on these numbers.
func TestExitCode(t *testing.T) {
	for err, want := range map[error]int{
		nil:                         0,
		errors.New("anything else"): 1,
		identity.ErrExists:          1,
		identity.ErrPrecondition:    1,
		identity.ErrExhausted:       1,
		identity.ErrInvalid:         2,
		identity.ErrNotFound:        3,
		identity.ErrDenied:          4,
		identity.ErrUnauthenticated: 4,
		identity.ErrUnavailable:     5,
	} {
		if got := ExitCode(err); got != want {
			t.Errorf("%v: %d, want %d", err, got, want)
		}
		if err != nil {
			if got := ExitCode(fmt.Errorf("doing something: %w", err)); got != want {
				t.Errorf("%v, wrapped: %d, want %d", err, got, want)
			}
		}
	}
}

func output(t *testing.T, format string, v any, table Table) string {
	t.Helper()
	var o Output
	o.Flag(&cobra.Command{})
	if err := o.Set(format); err != nil {
		t.Fatal(err)
	}
	var b strings.Builder
	if err := o.Print(&b, v, func() Table { return table }); err != nil {
		t.Fatal(err)
	}
	return b.String()
}

func TestOutput(t *testing.T) {
	// The YAML keeps the order of the fields, and strings that look like other types stay strings.
	e := &adminv1.Entry{
		Id: "7", SpiffeId: "spiffe://example.org/web", Selectors: []string{"k8s:ns:shop"},
		X509Ttl: durationpb.New(90e9), Hint: "2026-01-02T03:04:05Z", Admin: true,
	}
	table := Table{Header: []string{"ID", "SPIFFE ID"}, Rows: [][]string{{"7", "spiffe://example.org/web"}}}
	for format, want := range map[string]string{
		"table": "ID  SPIFFE ID\n7   spiffe://example.org/web\n",
		"json": `{
  "id": "7",
  "selectors": [
    "k8s:ns:shop"
  ],
  "spiffe_id": "spiffe://example.org/web",
  "x509_ttl": "90s",
  "dns_names": [],
  "hint": "2026-01-02T03:04:05Z",
  "federates_with": [],
  "admin": true,
  "downstream": false,
  "warnings": [],
  "ip_addresses": [],
  "allow_chosen_names": false,
  "jwt_claims": [],
  "jwt_unique": false
}
`,
		"yaml": `id: "7"
selectors:
    - k8s:ns:shop
spiffe_id: spiffe://example.org/web
x509_ttl: 90s
dns_names: []
hint: "2026-01-02T03:04:05Z"
federates_with: []
admin: true
downstream: false
warnings: []
ip_addresses: []
allow_chosen_names: false
jwt_claims: []
jwt_unique: false
`,
	} {
		if got := output(t, format, e, table); got != want {
			t.Errorf("%s:\n%s\nwant\n%s", format, got, want)
		}
	}
	if got := output(t, "yaml", []map[string]any{{"a": true, "b": "true", "c": nil}},
		Table{}); got != "- a: true\n  b: \"true\"\n  c: null\n" {
		t.Errorf("plain values: %s", got)
	}
	var o Output
	o.Flag(&cobra.Command{})
	if o.String() != "table" || o.JSON() {
		t.Errorf("the default is %s", o.String())
	}
	for _, bad := range []string{"", "xml", "json "} {
		if err := o.Set(bad); err == nil || o.String() != "table" {
			t.Errorf("%q: %v, %s", bad, err, o.String())
		}
	}
}

func TestExecute(t *testing.T) {
	ran := 0
	root := func() *cobra.Command {
		root := &cobra.Command{Use: "tool"}
		group := &cobra.Command{Use: "group"}
		group.AddCommand(&cobra.Command{
			Use: "do NAME", Args: cobra.ExactArgs(1),
			RunE: func(*cobra.Command, []string) error { ran++; return identity.ErrNotFound },
		})
		root.AddCommand(group)
		return root
	}
	for line, want := range map[string]struct {
		code int
		says string
	}{
		"":           {ExitOK, ""},
		"group":      {ExitOK, ""},
		"group do x": {ExitNotFound, "tool: not found\n"},
		"group do": {
			ExitUsage,
			"tool: invalid input: wrong number of arguments (got 0). The usage is \"tool group do NAME\". " +
				"For help, run:\n  tool group do --help\n",
		},
		"group dp x": {
			ExitUsage, "tool: invalid input: unknown command \"dp\" (did you mean do?). " +
				"For help, run:\n  tool group --help\n",
		},
		"grup": {
			ExitUsage, "tool: invalid input: unknown command \"grup\" (did you mean group?). " +
				"For help, run:\n  tool --help\n",
		},
		"group do x --loud": {ExitUsage, "tool: invalid input: unknown flag: --loud. " +
			"For help, run:\n  tool group do --help\n"},
		"completion nothing": {
			ExitUsage, "tool: invalid input: unknown command \"nothing\". " +
				"For help, run:\n  tool completion --help\n",
		},
	} {
		var out, errOut bytes.Buffer
		if got := Execute(root(), strings.Fields(line), &out, &errOut); got != want.code ||
			errOut.String() != want.says {
			t.Errorf("%q: %d %q, want %d %q", line, got, errOut.String(), want.code, want.says)
		}
	}
	if ran != 1 {
		t.Errorf("the command ran %d times", ran)
	}
}

func TestLogger(t *testing.T) {
	var b bytes.Buffer
	log := Logger(&b, config.Log{Level: "warn", Format: "json"})
	log.Info("not this")
	log.Warn("but this", "key", "value")
	if got := b.String(); strings.Contains(got, "not this") || !strings.HasPrefix(got, "{") ||
		!strings.Contains(got, `"msg":"but this","key":"value"`) {
		t.Error(got)
	}
}

func TestErrorsAreHarmless(t *testing.T) {
	hostile := errors.New("no entry a\u202eb\x1b[2J\r\x9b\n\tsee Zürich")
	for _, err := range []error{hostile, &exit.Error{Code: 7, Err: hostile}} {
		var stderr bytes.Buffer
		root := &cobra.Command{Use: "x", RunE: func(*cobra.Command, []string) error { return err }}
		Execute(root, []string{}, &stderr, &stderr)
		if got := stderr.String(); got != "x: no entry a?b?[2J??\n see Zürich\n" {
			t.Errorf("%q", got)
		}
	}
}

func TestNeedsLinux(t *testing.T) {
	for _, line := range []string{"dev", "dev --help", "dev run -c file --unknown"} {
		var out bytes.Buffer
		root := &cobra.Command{Use: "x"}
		root.AddCommand(NeedsLinux("dev"))
		code := Execute(root, strings.Fields(line), &out, &out)
		if code != ExitFailure || !strings.Contains(out.String(), "x dev needs Linux") {
			t.Errorf("%s: exit code %d: %s", line, code, &out)
		}
	}
}
