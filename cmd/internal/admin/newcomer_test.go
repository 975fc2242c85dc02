package admin

import (
	"bytes"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/node"
)

var programs = map[string]func(version string) *cobra.Command{"countersign": Root, "countersign-agent": node.Root}

// typeLine runs a command line that begins with the name of either program.
func typeLine(line string) (code int, out, errOut string) {
	var o, e bytes.Buffer
	words := strings.Fields(line)
	code = cli.Execute(programs[words[0]]("dev"), words[1:], &o, &e)
	return code, o.String(), e.String()
}

func TestProgramAloneSaysWhereToStart(t *testing.T) {
	for name, root := range programs {
		code, out, errOut := typeLine(name)
		short := strings.Count(out, "\n") <= 20
		if code != cli.ExitOK || errOut != "" || !short || !strings.Contains(out, name+" --help") {
			t.Errorf("%s: got exit code %d and %q, want 0 and a short text that names --help", name, code, out+errOut)
		}

		listed := regexp.MustCompile(`(?m)^  (\S.*?)  `).FindAllStringSubmatch(out, -1)
		if len(listed) == 0 {
			t.Errorf("%s printed %q, want some commands to start with", name, out)
		}
		for _, row := range listed {
			if _, rest, err := root("dev").Find(strings.Fields(row[1])); err != nil || len(rest) > 0 {
				t.Errorf("%s lists %q, want only commands that it has", name, row[1])
			}
		}

		for _, line := range []string{name + " --help", name + " help", name + " secret"} {
			if _, out, _ := typeLine(line); !strings.Contains(out, "Usage:") {
				t.Errorf("%s printed %q, want the whole help", line, out)
			}
		}
	}
}

func TestEachProgramNamesTheOther(t *testing.T) {
	var compare func(group, other *cobra.Command)
	compare = func(group, other *cobra.Command) {
		for _, c := range other.Commands() {
			if same, _, _ := group.Find([]string{c.Name()}); same != group {
				compare(same, c)
				continue
			}
			if !c.IsAvailableCommand() {
				continue
			}

			line := group.CommandPath() + " " + c.Name()
			code, _, errOut := typeLine(line)
			if code != cli.ExitUsage || !strings.Contains(errOut, c.CommandPath()+"?") {
				t.Errorf("%s: got exit code %d and %q, want 2 and the suggestion %q (see otherCommands in package cli)",
					line, code, errOut, c.CommandPath())
			}
		}
	}
	compare(Root("dev"), node.Root("dev"))
	compare(node.Root("dev"), Root("dev"))
}

func TestUnknownCommandSuggestsOnlyWhatWasMeant(t *testing.T) {
	for line, want := range map[string]string{
		"countersign fetch jwt --audience me":       "countersign-agent fetch",
		"countersign run":                           "controller run, server run or countersign-agent run",
		"countersign-agent entries list -o json":    "countersign entry",
		"countersign-agent secret delete a":         "countersign secret delete",
		"countersign-agent secret show a":           "countersign secret show", // not get, which prints the value
		"countersign-agent secret set a --file b":   "put",
		"countersign secret set a --file b":         "put",
		"countersign secret add a":                  "put",
		"countersign secret read a":                 "get or show",
		"countersign secret policy put a":           "set",
		"countersign entry set a":                   "update",
		"countersign role add a":                    "bind",
		"countersign token rm a":                    "revoke",
		"countersign cluster ls":                    "members",
		"countersign context set a":                 "use", // not unset
		"countersign agent unban a":                 "",
		"countersign authority untaint a":           "",
		"countersign entry fetch":                   "",
		"countersign-agent nonsense --no-such-flag": "",
	} {
		code, _, errOut := typeLine(line)
		_, got, _ := strings.Cut(errOut, "(did you mean ")
		got, _, _ = strings.Cut(got, "?)")
		if code != cli.ExitUsage || !strings.Contains(errOut, "unknown command") || got != want {
			t.Errorf("%s: got exit code %d and %q, want 2 and the suggestion %q", line, code, errOut, want)
		}
	}
}

func TestHelpShowsASwitchByItsName(t *testing.T) {
	for _, line := range []string{"entry create --help", "help entry create"} {
		_, out, _ := runAlone(t, strings.Fields(line))
		if strings.Contains(out, "true|false") || !strings.Contains(out, "  -h, --help  ") {
			t.Errorf("%s prints\n%s\nwant --help, and no values after it", line, out)
		}
	}
}
