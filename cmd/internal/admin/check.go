package admin

import (
	"context"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"countersign.io/countersign/cmd/internal/admin/check"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
)

func checkCommand(a *admin) *cobra.Command {
	var file string
	var ignore []string
	cmd := &cobra.Command{
		Use: "check", Short: "Check a running installation for problems, and suggest fixes", Args: cobra.NoArgs,
		Long: `Check a running installation for problems: member health, clocks, versions, disks, expiry of authorities and roots,
encryption keys, backups, and agents that lag behind.

On a member's own machine, the command also reads its configuration (-c). It then checks the permissions of the member's
files, whether their certificates are damaged or expire soon, and whether an agent on that machine could read its keys.

Each finding has a severity (error, warning or notice), and says what is wrong and how to fix it. To hide a finding that
you accept, pass the name shown in brackets to --ignore. The exit code is 1 if there is an error or a warning, 5 if no
member answers, and otherwise 0.`,
		Example: `  countersign check
  countersign check -c /etc/countersign/server.yaml -o json
  countersign check --member ca-1.example.org:8443 --ignore kek,backups`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			r := &check.Report{Examined: []string{}, Findings: []check.Finding{}}
			if err := r.ExamineLocal(file, len(a.target.Remote()) > 0); err != nil {
				return err
			}
			if !cmd.Flag("timeout").Changed {
				a.timeout = time.Minute // the check waits for members that are down, and for agents
			}
			stop := working(cmd.ErrOrStderr(), "examining")
			asked := a.connect(cmd, func(ctx context.Context, c *grpc.ClientConn) error { return r.AskMember(ctx, c) })
			stop()
			r.SortAndFilter(ignore)
			if err := a.out.Print(cmd.OutOrStdout(), r, func() cli.Table { return findingsTable(r) }); err != nil {
				return err
			}
			if asked != nil {
				return asked
			}
			return r.Verdict()
		},
	}
	a.flags(cmd)
	cmd.Flags().StringVarP(&file, "config", "c", "",
		"configuration of the member on this machine, whose files are examined (default "+config.DefaultServerFile+
			" if it can be read)")
	cmd.Flags().StringSliceVar(&ignore, "ignore", nil, "hide the findings of this check, such as kek (repeatable)")
	return cmd
}

// reportWidth is the width of a terminal that nobody has enlarged.
const reportWidth = 80

// findingsTable shows each finding as a block. It never breaks a command, which must survive being pasted.
func findingsTable(r *check.Report) (t cli.Table) {
	add := func(first, rest, text string) {
		for _, line := range wrap(first, rest, oneLine(text)) {
			t.Rows = append(t.Rows, []string{line})
		}
	}
	for _, f := range r.Findings {
		add("", "    ", fmt.Sprintf("%s [%s] %s", f.Severity, f.Check, f.Where))
		add("  ", "  ", f.What)
		if f.Todo != f.Command {
			add("  to do: ", "         ", f.Todo)
		}
		if f.Command != "" {
			t.Rows = append(t.Rows, []string{"  $ " + f.Command})
		}
		t.Rows = append(t.Rows, nil)
	}
	if r.Member == "" && len(r.Findings) == 0 { // no member examined anything, and the error says why
		return t
	}
	summary := "nothing found"
	if len(r.Findings) > 0 {
		summary = r.Counts(check.Error, check.Warning, check.Notice)
	}
	if r.Ignored > 0 {
		summary += fmt.Sprintf(", %d ignored", r.Ignored)
	}
	add("", "  ", summary+"; examined: "+strings.Join(r.Examined, ", "))
	return t
}

// wrap breaks text between words. first begins the first line, and rest the others. A long name stays whole.
func wrap(first, rest, text string) (lines []string) {
	line := first
	for i, word := range strings.Fields(text) {
		switch {
		case i == 0:
			line += word
		case utf8.RuneCountInString(line+" "+word) > reportWidth:
			lines, line = append(lines, line), rest+word
		default:
			line += " " + word
		}
	}
	return append(lines, line)
}
