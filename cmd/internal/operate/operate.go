// Package operate is what a group of operator commands needs to live outside package main: the connection to a member,
// output, completion and confirmation. A group exports one function that takes an Admin and returns its command.
package operate

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

// Admin reaches a member as the common flags say.
type Admin struct {
	// Flags adds the common flags (--socket, --member, --timeout, -o and so on) to a group.
	Flags func(group *cobra.Command)
	// Out prints in the format that -o selects.
	Out *cli.Output
	// Connect runs f within --timeout. It converts the member's errors to sentinel errors.
	Connect func(cmd *cobra.Command, f func(context.Context, *grpc.ClientConn) error) error
	// ConnectForMany is like Connect for any number of calls. f limits each of them with OneCall.
	ConnectForMany func(cmd *cobra.Command, f func(context.Context, *grpc.ClientConn) error) error
	OneCall        func(context.Context) (context.Context, context.CancelFunc)
	// Complete asks a member for the values of a command's only argument, briefly and without reporting errors.
	Complete func(cmd *cobra.Command, args []string,
		f func(context.Context, *grpc.ClientConn) ([]string, error)) ([]string, cobra.ShellCompDirective)
}

// NothingChanged is the last line of a dry run.
const NothingChanged = "nothing was changed (--dry-run)"

// DryRun adds --dry-run to a command that changes whom the trust domain trusts.
func DryRun(cmd *cobra.Command) *bool {
	return cmd.Flags().Bool("dry-run", false, "check it, say what it would do, and change nothing")
}

// Confirmed requires the name of a kind of thing, given by --confirm or typed at the prompt.
func Confirmed(kind, name, given string, in io.Reader, out io.Writer) error {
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

// IsTerminal reports whether a command's input or output is a terminal.
func IsTerminal(stream any) bool {
	f, ok := stream.(*os.File)
	if !ok {
		return false
	}
	_, err := unix.IoctlGetTermios(int(f.Fd()), unix.TCGETS)
	return err == nil
}

// TimeCell formats a time for a table.
func TimeCell(t *timestamppb.Timestamp) string {
	if t == nil {
		return "-"
	}
	return t.AsTime().UTC().Format(time.RFC3339)
}

// OrDash fills an empty cell of a table.
func OrDash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}
