package admin

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/internal/text/shellword"
)

// namePrompt makes a command that cannot be undone ask for the name in its argument.
type namePrompt struct {
	kind string
	// before runs first, even if nobody is asked. It says what would be lost, or rejects the command line.
	before func(cmd *cobra.Command, name string, asks bool) error
	given  string
}

func (p *namePrompt) addFlag(cmd *cobra.Command) {
	cmd.Flags().StringVar(&p.given, "confirm", "", "the "+p.kind+"'s name, to confirm without a prompt")
}

func (p *namePrompt) ask(cmd *cobra.Command, name string) error {
	if isDryRun(cmd) && !cmd.Flags().Changed("confirm") { // there is nothing to confirm
		p.given = name
	}
	if err := p.before(cmd, name, p.given == ""); err != nil {
		return err
	}
	return confirmed(p.kind, name, p.given, cmd.InOrStdin(), cmd.ErrOrStderr())
}

// confirmed requires the name of a kind of thing, given by --confirm or typed at the prompt.
func confirmed(kind, name, given string, in io.Reader, out io.Writer) error {
	if given == "" {
		fmt.Fprintf(out, "Type the %s's name (%s) to continue: ", kind, identity.Printable(name))
		line, err := bufio.NewReader(io.LimitReader(in, 4096)).ReadString('\n')
		fmt.Fprintln(out)
		if err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("reading the confirmation: %w", err)
		}
		given = strings.TrimSpace(line)
	}
	if given != name {
		return fmt.Errorf("%w: nothing was changed, because the confirmation does not match the %s's name (expected "+
			"%s, got %q). Type the name at the prompt, or pass it with --confirm",
			identity.ErrPrecondition, kind, name, given)
	}
	return nil
}

func isTerminal(stream any) bool { return cli.IsTerminal(stream) }

// timeCell formats a time for a table.
func timeCell(t *timestamppb.Timestamp) string {
	if t == nil {
		return "-"
	}
	return t.AsTime().UTC().Format(time.RFC3339)
}

// orDash fills an empty cell of a table.
func orDash(s string) string { return cmp.Or(s, "-") }

// oneLine puts untrusted text on one line, without terminal control characters. The result goes into a table, so quotes
// need no escaping.
func oneLine(s string) string {
	return identity.Printable(strings.ReplaceAll(s, "\n", "; "))
}

func warn(cmd *cobra.Command, warnings ...string) {
	for _, w := range warnings {
		cli.Messagef(cmd.ErrOrStderr(), "warning: %s", errtext.Reword(w))
	}
}

func lineTable(text string) func() cli.Table {
	return func() cli.Table { return cli.Table{Rows: [][]string{{text}}, Messages: true} }
}

func number[N uint32 | uint64](n N) string {
	if n == 0 {
		return "-"
	}
	return strconv.FormatUint(uint64(n), 10)
}

func yesNo(b bool) string {
	if b {
		return "yes"
	}
	return "no"
}

// flagsFor returns those flags of this command line that another command of the group also has, each after a space. A
// suggested command needs them to reach the same cluster and to mean the same thing.
func flagsFor(cmd *cobra.Command, sibling string, except ...string) string {
	other, _, _ := cmd.Parent().Find([]string{sibling})
	var line strings.Builder
	cmd.Flags().Visit(func(f *pflag.Flag) {
		if other.Flag(f.Name) == nil || f.Name == "output" || slices.Contains(except, f.Name) {
			return
		}
		values, separator := []string{f.Value.String()}, " "
		if list, ok := f.Value.(pflag.SliceValue); ok {
			values = list.GetSlice()
		}
		if f.NoOptDefVal != "" {
			separator = "="
		}
		for _, value := range values {
			line.WriteString(" --" + f.Name + separator + shellword.Quote(value))
		}
	})
	return line.String()
}
