package admin

import (
	"bytes"
	"context"
	"io"
	"net"
	"path/filepath"
	"regexp"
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
// error that contacts no member.
func TestCommands(t *testing.T) {
	sock := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", sock)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	t.Setenv("COUNTERSIGN_ADMIN_SOCKET", sock)
	n := 0
	each(newRoot(), func(c *cobra.Command) {
		n++
		path := c.CommandPath()
		args := strings.Fields(path)[1:]
		with := func(more ...string) []string { return append(append([]string{}, args...), more...) }
		if c.Short == "" || strings.HasSuffix(c.Short, ".") {
			t.Errorf("%s: Short %q: want a phrase", path, c.Short)
		}
		if c.Runnable() && !strings.Contains(c.Example, "  "+path) {
			t.Errorf("%s: its example does not show it: %q", path, c.Example)
		}
		code, out, errOut := command(with("--help")...)
		if code != cli.ExitOK || !strings.Contains(out, "Usage:") ||
			c.Example != "" && !strings.Contains(out, c.Example) || errOut != "" {
			t.Errorf("%s --help: exit code %d: %s%s", path, code, out, errOut)
		}
		usage := func(why string, args ...string) {
			if code, out, errOut := command(args...); code != cli.ExitUsage || !strings.Contains(errOut, why) ||
				out != "" || strings.Count(errOut, "\n") != 2 {
				t.Errorf("%v: exit code %d: %s%s", args, code, out, errOut)
			}
		}
		usage("run:\n  "+path+" --help", with("--no-such-flag")...)
		if c.HasSubCommands() {
			usage("unknown command \"bogus\". For help, run:\n  "+path+" --help", with("bogus")...)
		} else if path != "countersign agent evict" { // it takes any number of agents
			usage("run:\n  "+path+" --help",
				with(strings.Fields("these are too many words even for a search")...)...)
		}
		if f := c.Flags().Lookup("output"); f != nil || c.InheritedFlags().Lookup("output") != nil {
			usage("expected table, wide, name, json or yaml", with("-o", "xml")...)
		}
	})
	if n < 20 {
		t.Errorf("found only %d commands", n)
	}
	// If no command connected, the first accepted connection is this marker.
	marker, err := net.Dial("unix", sock)
	if err != nil {
		t.Fatal(err)
	}
	defer marker.Close()
	if _, err := marker.Write([]byte("marker")); err != nil {
		t.Fatal(err)
	}
	first, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer first.Close()
	got := make([]byte, 6)
	if _, err := io.ReadFull(first, got); err != nil || string(got) != "marker" {
		t.Errorf("a refused command line asked the member: %q, %v", got, err)
	}
}

// The help lists every command under a task, except those about the program itself.
func TestHelpGroupsCommands(t *testing.T) {
	_, out, _ := command("--help")
	for _, want := range []string{
		`\nManage secrets:\n  database .*\n  secret .*\n  transit .*\n\n`,
		`\nAdditional Commands:\n  completion .*\n  help .*\n  version .*\n\n`,
	} {
		if !regexp.MustCompile(want).MatchString(out) {
			t.Errorf("no match for %s in:\n%s", want, out)
		}
	}
}
