package node

import (
	"bytes"
	"context"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest"
)

func newRoot() *cobra.Command { return Root("dev") }

// each calls f for c and every command below it.
func each(c *cobra.Command, f func(*cobra.Command)) {
	f(c)
	for _, sub := range c.Commands() {
		each(sub, f)
	}
}

func command(args ...string) (code int, out, errOut string) {
	var o, e bytes.Buffer
	code = clitest.InProcess(newRoot)(context.Background(), args, nil, &o, &e)
	return code, o.String(), e.String()
}

// TestCommands checks that every command has a description and an example, and that a mistyped command line is a usage
// error.
func TestCommands(t *testing.T) {
	n := 0
	each(newRoot(), func(c *cobra.Command) {
		n++
		path := c.CommandPath()
		args := strings.Fields(path)[1:]
		with := func(more ...string) []string { return append(append([]string{}, args...), more...) }
		if c.Short == "" || strings.HasSuffix(c.Short, ".") {
			t.Errorf("%s: Short %q: want a phrase", path, c.Short)
		}
		if c.Runnable() && !strings.Contains(c.Example, path) {
			t.Errorf("%s: its example does not show it: %q", path, c.Example)
		}
		code, out, errOut := command(with("--help")...)
		if code != cli.ExitOK || !strings.Contains(out, "Usage:") ||
			c.Example != "" && !strings.Contains(out, c.Example) || errOut != "" {
			t.Errorf("%s --help: exit code %d: %s%s", path, code, out, errOut)
		}
		help := ". For help, run:\n  " + path + " --help\n"
		usage := func(why string, args ...string) {
			if code, out, errOut := command(args...); code != cli.ExitUsage || !strings.Contains(errOut, why) ||
				out != "" || strings.Count(errOut, "\n") != 2 {
				t.Errorf("%v: exit code %d: %s%s", args, code, out, errOut)
			}
		}
		usage(help, with("--no-such-flag")...)
		if c.HasSubCommands() {
			usage(`unknown command "bogus"`+help, with("bogus")...)
		} else if !strings.HasSuffix(c.Use, "NAME...") {
			usage(help, with("too", "many", "words")...)
		}
		if f := c.Flags().Lookup("output"); f != nil || c.InheritedFlags().Lookup("output") != nil {
			usage("expected table, wide, name, json or yaml", with("-o", "xml")...)
		}
	})
	if n < 8 {
		t.Errorf("found only %d commands", n)
	}
}
