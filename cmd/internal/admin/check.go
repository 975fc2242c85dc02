package admin

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"countersign.io/countersign/cmd/internal/admin/check"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/exit"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/text/prose"
)

func checkCommand(a *admin) *cobra.Command {
	var file string
	var ignore []string
	cmd := &cobra.Command{
		Use: "check", Short: "Check a running installation for problems, and suggest fixes", Args: cobra.NoArgs,
		Long: `Check a running installation for problems: member health, clocks, versions, disks, expiry of authorities and roots,
encryption keys, backups, and agents that lag behind.

Every member checks the permissions of its files, and whether its certificates are damaged or expire soon. On a member's
own machine, the command reads the configuration (-c) and checks those files even if the member is down. It also checks
whether an agent on that machine could read the member's keys.

If an agent is set up on this machine, the command also examines the machine: the agent and its connection, the
Workload API's sockets, and the enabled services for proxies and files. That needs no admin role. With -c, those
findings are notices. If no member or login is configured there, only the machine is examined, and not the cluster.

A workload that has only failed for two minutes, without a deny or a revocation, gets a warning if the same thing
worked in the last day, or if its proxy, files or exec reports the failure. Notices name the other workloads and agents
that keep being refused. Anybody can cause such a refusal, and many are intended, so they do not change the exit code.

Every member also tries its dependencies, such as the upstream CA, its keys and the databases. A service that has been
failing for 30 seconds is a warning. With -o wide, the output lists every dependency and its last success.

Each finding has a severity (error, warning or notice), and says what is wrong and how to fix it. Findings with the same
cause are shown together. Use -o wide to see all their details and the checks that ran, or -o json for a flat list. To
hide findings that you accept, pass the name shown in brackets to --ignore.

The last line gives the verdict, and says what was examined. The exit code is 1 if there is an error or a warning, 5 if
a member should answer and none does, and otherwise 0. If this machine's server.yaml is not the one that the package
installed, the command never falls back to "countersign dev", so it fails while that member is down.`,
		Example: `  countersign check
  countersign check -c /etc/countersign/server.yaml -o json
  countersign check --member ca-1.example.org:8443 --ignore kek,backups`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			a.timeout = a.timeoutOr(cmd, time.Minute) // the check waits for members that are down, and for agents
			a.target.MemberFile = cmp.Or(file, config.DefaultServerFile)

			mode := check.MachineOnly
			if file != "" {
				mode = check.ClusterOnly
			} else if a.target.ExpectsMember() {
				mode = check.MachineAndCluster
			}

			r := &check.Report{Examined: []string{}, Findings: []check.Finding{}}
			r.ExamineMachine(cmd.Context(), mode)
			var asked error
			// An agent's machine has the package's server.yaml too, but that names no member whose files matter.
			if !r.ExaminedMachine || mode != check.MachineOnly {
				if err := r.ExamineLocal(file, len(a.target.Remote()) > 0); err != nil {
					return err
				}
				stop := cli.Working(cmd.ErrOrStderr(), "checking")
				asked = a.connect(cmd, func(ctx context.Context, c *grpc.ClientConn) error {
					return r.AskMember(ctx, c)
				})
				stop()
			}

			for _, name := range ignore {
				if !r.IsCheck(name) {
					cli.Messagef(cmd.ErrOrStderr(), "Note: --ignore %q has no effect, because no check has that name. "+
						"To list the checks, run: `countersign check -o wide`", name)
				}
			}
			r.SortAndFilter(ignore)
			table := func() cli.Table { return findingsTable(r, a.out.String() == "wide") }
			if err := a.out.Print(cmd.OutOrStdout(), r, table); err != nil {
				return err
			}
			if asked != nil {
				return asked
			}
			verdict := r.Verdict()
			if verdict != nil && !a.out.JSON() {
				return &exit.Error{Code: cli.ExitFailure} // the report has ended with the verdict
			}
			return verdict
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

// findingsTable shows each problem as a block, and then the verdict.
func findingsTable(r *check.Report, wide bool) (t cli.Table) {
	var lines []string
	for _, p := range r.Problems() {
		lines = slices.Concat(lines, findingLines(p.Finding), effectLines(p, wide), []string{""})
	}
	if wide && len(r.Examined) > 0 {
		lines = append(lines, dependencyLines(r.Dependencies)...)
		lines = append(lines, wrap("Checks run: ", "  ", strings.Join(r.Examined, ", "))...)
	}
	if last := r.LastLine(); last != "" {
		lines = append(lines, oneLine(last))
	}
	for _, line := range lines {
		t.Rows = append(t.Rows, []string{line})
	}
	return t
}

func findingLines(f check.Finding) []string {
	lines := wrap("", "    ", oneLine(fmt.Sprintf("%s [%s] %s", f.Severity, f.Check, f.Where)))
	lines = append(lines, sentenceLines("  ", "  ", f.What)...)
	if f.Todo != f.Command {
		lines = append(lines, sentenceLines("  To do: ", "  ", f.Todo)...)
	}
	command := "  " + commandPrompt + f.Command
	switch {
	case f.Command == "", slices.Contains(lines, command):
		return lines
	case f.HasUsualCommand():
		return append(lines, "  For details, run:", command)
	}
	return append(lines, "  Suggested command:", command)
}

// effectLines lists the other findings with a problem's cause. Those that only repeat the problem are just named,
// unless the output is wide.
func effectLines(p check.Problem, wide bool) (lines []string) {
	var names []string
	for _, f := range p.Effects {
		name := fmt.Sprintf("[%s] %s", f.Check, f.Where)
		if wide || !p.Explains(f) {
			lines = append(lines, sentenceLines("  Related: ", "  ", name+": "+f.What)...)
		} else if !slices.Contains(names, name) {
			names = append(names, name)
		}
	}
	if len(names) > 0 {
		lines = append(lines, wrap("  Also reported by: ", "    ", oneLine(strings.Join(names, "; ")))...)
	}
	return lines
}

const commandPrompt = "  $ "

// sentenceLines wraps a message as sentences. It never breaks a suggested command, which must survive being pasted.
func sentenceLines(first, rest, message string) (lines []string) {
	for _, part := range prose.Split(startSentence(strings.TrimSpace(oneLine(message)))) {
		if strings.TrimRight(part.Text, ".:?") == part.Text {
			part.Text += "."
		}
		lines = append(lines, wrap(first, rest, part.Text)...)
		if part.Command != "" {
			lines = append(lines, rest+commandPrompt+part.Command)
		}
		first = rest
	}
	return lines
}

// plainFirstWord matches a text that begins with an ordinary word, as opposed to a setting, a path or an ID.
var plainFirstWord = regexp.MustCompile(`^[a-z][a-z']*[,;:]?( |$)`)

// startSentence capitalizes a message, unless it begins with a name whose case matters.
func startSentence(message string) string {
	if !plainFirstWord.MatchString(message) || strings.HasPrefix(message, "countersign ") ||
		strings.HasPrefix(message, "jwt ") {
		return message
	}
	return strings.ToUpper(message[:1]) + message[1:]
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
