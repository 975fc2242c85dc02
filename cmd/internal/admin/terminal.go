package admin

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// confirmed requires the name of a kind of thing, given by --confirm or typed at the prompt.
func confirmed(kind, name, given string, in io.Reader, out io.Writer) error {
	if given == "" {
		fmt.Fprintf(out, "Type the %s's name (%s) to go on: ", kind, identity.Printable(name))
		line, err := bufio.NewReader(io.LimitReader(in, 4096)).ReadString('\n')
		fmt.Fprintln(out)
		if err != nil && !errors.Is(err, io.EOF) {
			return fmt.Errorf("reading the confirmation: %w", err)
		}
		given = strings.TrimSpace(line)
	}
	if given != name {
		return fmt.Errorf("%w: not confirmed: the %s is %s, not %q: nothing was changed",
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
func orDash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}

// oneLine puts untrusted text on one line, without terminal control characters. The result goes into a table, so quotes
// need no escaping.
func oneLine(s string) string {
	return identity.Printable(strings.ReplaceAll(s, "\n", "; "))
}

func warn(cmd *cobra.Command, warnings ...string) {
	for _, w := range warnings {
		cli.Messagef(cmd.ErrOrStderr(), "warning: %s", w)
	}
}

func lineTable(text string) func() cli.Table {
	return func() cli.Table { return cli.Table{Rows: [][]string{{text}}} }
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
