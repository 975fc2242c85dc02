package cli

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/config"
)

// typedLine runs a command line, whose words are separated by |. It returns what the command got, or the error.
func typedLine(line string) string {
	var out bytes.Buffer
	root, group := &cobra.Command{Use: "tool"}, &cobra.Command{Use: "entry"}
	group.PersistentFlags().Duration("timeout", 0, "")
	show := &cobra.Command{
		Use: "show [SPIFFE-ID]", Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			fmt.Fprint(&out, args)
			cmd.Flags().Visit(func(f *pflag.Flag) { fmt.Fprintf(&out, " %s=%s", f.Name, f.Value) })
			return nil
		},
	}
	f := show.Flags()
	f.Uint16("port", 0, "")
	f.Uint32("lines", 0, "")
	f.Int("max-bytes", 0, "")
	f.Bool("deny", false, "")
	f.StringSlice("dns", nil, "")
	for _, name := range []string{"id", "from", "trust-domain", "log", "log-format", "note", "to"} {
		f.String(name, "", "")
	}
	ReadArgument(AsID, show)
	for name, syntax := range map[string]Syntax{
		"lines": Verbatim, "max-bytes": AsBytes, "dns": AsWord, "id": AsID, "from": AsWholeID,
		"trust-domain": AsTrustDomain, "log": AsLevel, "log-format": AsWord,
	} {
		ReadFlags(f, syntax, name)
	}
	policy := &cobra.Command{Use: "policy", Args: cobra.NoArgs, RunE: show.RunE}
	policy.Flags().StringArray("id", nil, "")
	ReadFlags(policy.Flags(), AsWholeID, "id")
	group.AddCommand(show, policy)
	root.AddCommand(group)
	Execute(root, strings.Split(line, "|"), &out, &out)
	return out.String()
}

func TestTypedCommandLines(t *testing.T) {
	for line, want := range map[string]string{
		"Entries|SHOW|Example.org/Web":                         "[spiffe://example.org/Web]",
		"entry|show|entries":                                   "[entries]",
		"entry|--timeout|1d|show":                              "[] timeout=24h0m0s",
		"entry|show|--Max_Bytes|4KiB|--deny=yes":               "[] deny=true max-bytes=4096",
		"entry|show|--deny|--note|Mixed Case":                  "[] deny=true note=Mixed Case",
		"entry|show|--dns|A.org, B.org|--dns|{k8s:x:App}.org":  "[] dns=[a.org,b.org,{k8s:x:App}.org]",
		"entry|show|--id|a.org/x|--trust-domain|spiffe://A.io": "[] id=spiffe://a.org/x trust-domain=a.io",
		"entry|show|--log|WARNING":                             "[] log=warn",
		"entry|show|--log|trace|--log-format|logfmt":           "[] log=trace log-format=logfmt",
		"entry|show|--lines|010":                               "[] lines=8",
		// A flag's name alone decides nothing.
		"entry|show|--to|SPIFFE://A.org": "[] to=SPIFFE://A.org",
		// A rule or a policy never gets a guessed scheme.
		"entry|show|--from|a.org/x":                     "[] from=a.org/x",
		"entry|policy|--id|a.org/*|--id|SPIFFE://A.org": "[] id=[a.org/*,spiffe://a.org]",
	} {
		if got := typedLine(line); got != want {
			t.Errorf("%s: %q, want %q", line, got, want)
		}
	}
	for line, want := range map[string]string{
		"entry|show|--timeout|60":     "the unit is missing",
		"entry|show|--port|0443":      "Write 443",
		"entry|show|--port|65536":     "at most 65535",
		"entry|show|--port|-1":        "must not be negative",
		"entry|show|--deny=":          "true or false",
		"entry|show|--trustdomain|a":  "did you mean --trust-domain",
		"entry|show|-timeout|1s":      "did you mean --timeout",
		"entry|show|—port|1":          "typographic dash",
		"entry|policy|x":              "takes only flags",
		"entry|shwo":                  "did you mean show",
		"entry|describe":              "did you mean show",
		"show|entries":                "did you mean entry show",
		"entry|show|a|b":              `The usage is "tool entry show [SPIFFE-ID]"`,
		"entry|show|--zzz|--port|443": "unknown flag: --zzz. For help",
	} {
		if got := typedLine(line); !strings.HasPrefix(got, "tool: invalid input: ") || !strings.Contains(got, want) {
			t.Errorf("%s: %q, want %q", line, got, want)
		}
	}
	if help := typedLine("entry|show|--help"); strings.Contains(help, "(default") {
		t.Errorf("the help names an empty default: %s", help)
	}
}

func TestUnknownLogSettingsOnlyWarn(t *testing.T) {
	var b bytes.Buffer
	Logger(&b, config.Log{Level: "trace", Format: "logfmt"}).Info("started")
	for _, want := range []string{"given=trace", "given=logfmt", "msg=started"} {
		if !strings.Contains(b.String(), want) {
			t.Errorf("%q lacks %s", &b, want)
		}
	}
}
