// Package cli holds the user interface that both commands share: output formats, exit codes, logs and signals.
package cli

import (
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"

	"github.com/spf13/cobra"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/cmd/internal/exit"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/loglevel"
	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/internal/text/prose"
)

// Logger writes to w as the configuration says.
func Logger(w io.Writer, c config.Log) *slog.Logger { return LogSwitch(w, c).Log }

// LogSwitch is like Logger for a process whose level an operator may change.
func LogSwitch(w io.Writer, c config.Log) *loglevel.Switch {
	var level slog.Level
	unknown := level.UnmarshalText([]byte(c.Level)) != nil // which leaves it at info
	stream, ok := w.(*errorStream)
	if ok {
		w = stream.startQueue()
	}
	s := loglevel.New(w, c.Format == "json", level)
	if ok {
		stream.logHangups(s.Log)
	}
	if unknown && c.Level != "" {
		s.Log.Warn("unknown log level, using info (expected debug, info, warn or error)", "given", c.Level)
	}
	if c.Format != "" && c.Format != "text" && c.Format != "json" {
		s.Log.Warn("unknown log format, using text (expected text or json)", "given", c.Format)
	}
	return s
}

// Exit codes, stable for scripts. Package clidoc describes them for the manual.
const (
	ExitOK          = 0
	ExitFailure     = 1
	ExitUsage       = 2 // the command line or input is wrong
	ExitNotFound    = 3
	ExitDenied      = 4 // not authenticated or not permitted
	ExitUnavailable = 5 // try again
	ExitCallDenied  = 6 // the answer of intention check
	ExitDiffers     = 7 // the answer of diff
)

// ErrCallDenied is the answer "no" to whether one service may call another. The command itself was permitted.
var ErrCallDenied = errors.New("the call is denied")

// ExitCode maps an error to a stable exit code.
func ExitCode(err error) int {
	switch {
	case err == nil:
		return ExitOK
	case errors.Is(err, identity.ErrInvalid):
		return ExitUsage
	case errors.Is(err, identity.ErrNotFound):
		return ExitNotFound
	case errors.Is(err, identity.ErrDenied), errors.Is(err, identity.ErrUnauthenticated):
		return ExitDenied
	case errors.Is(err, identity.ErrUnavailable):
		return ExitUnavailable
	case errors.Is(err, ErrCallDenied):
		return ExitCallDenied
	}
	return ExitFailure
}

// Execute runs a root command and prints the error as one line with the next step.
func Execute(root *cobra.Command, args []string, stdout, stderr io.Writer) int {
	return execute(root, args, stdout, &errorStream{to: stderr})
}

func execute(root *cobra.Command, args []string, stdout io.Writer, stderr *errorStream) int {
	stderr.catchHangups(root, args)
	defer stderr.flush()
	root.SetArgs(args)
	root.SetOut(stdout)
	root.SetErr(stderr)
	root.SilenceErrors = true
	root.SilenceUsage = true
	root.SetFlagErrorFunc(flagError)
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd(args...)
	strict(root)
	settleFormats(root) // before anything wraps the value of -o
	wholeLists(root)
	lenient(root, args)
	plainSwitches(root)
	foldGlobalFlags(root)
	err := root.Execute()
	if e, ok := errors.AsType[*exit.Error](err); ok {
		if e.Err != nil {
			printError(stderr, root, args, e.Err)
		}
		return e.Code
	}
	if err != nil {
		printError(stderr, root, args, err)
	}
	return ExitCode(err)
}

// printError keeps an error from driving the terminal or reordering a line. It may quote an argument, a file or a peer.
//
// It finds the faults and their kind in the text, because that is all that a member sends of them. Line breaks in that
// text are not trusted, so api.ErrorFromWire has already joined it into one line.
func printError(w io.Writer, root *cobra.Command, args []string, err error) {
	text := redact.String(err.Error())
	text = flattenArguments(text, args)
	text = errtext.SplitFaults(text)
	text = strings.ReplaceAll(text, "\t", " ") // Printable would show a tab as "?"

	var lines []string
	for line := range strings.SplitSeq(text, "\n") {
		line = identity.Printable(errtext.OnePrefix(line))
		lines = append(lines, prose.Lines(line)...)
	}
	fmt.Fprintf(w, "%s: %s\n", root.Name(), strings.Join(lines, "\n"))
}

// flattenArguments keeps an argument from adding a line to an error that repeats it. Errors of the operating system and
// of libraries repeat their input without quotes, so we can only search their text for it.
func flattenArguments(text string, args []string) string {
	for _, arg := range args {
		firstLine, _, hasBreak := strings.Cut(arg, "\n")
		if !hasBreak {
			continue
		}

		if strings.HasPrefix(arg, "-") { // an error repeats only the value of --flag=value
			arg = arg[strings.Index(firstLine, "=")+1:]
		}
		if strings.TrimSpace(arg) != "" { // a blank argument would match the error's own line breaks
			text = strings.ReplaceAll(text, arg, identity.Printable(arg))
		}
	}
	return text
}

func usage(c *cobra.Command, err error) error {
	return fmt.Errorf("%w: %v. For help, run: `%s --help`", identity.ErrInvalid, err, c.CommandPath())
}

// strict makes every mistake in the command line a usage error. By default Cobra answers a mistyped subcommand with the
// group's help and exit code 0, which a script would read as success.
func strict(c *cobra.Command) {
	if c.HasSubCommands() && !c.Runnable() {
		c.Args, c.DisableFlagsInUseLine, c.SuggestionsMinimumDistance = cobra.ArbitraryArgs, true, 2
		c.RunE = func(c *cobra.Command, args []string) error {
			if len(args) == 0 {
				return introduce(c)
			}
			return usage(c, unknownCommand(c, args))
		}
	}
	if check := c.Args; check != nil {
		c.Args = func(c *cobra.Command, args []string) error {
			if err := refuseEmpty(c, args, check); err != nil {
				return usage(c, err)
			}
			if err := check(c, args); err != nil {
				return argsError(c, args, err)
			}
			return checkFlags(c, args)
		}
	} else {
		c.Args = func(c *cobra.Command, args []string) error {
			if err := refuseEmptyFlags(c); err != nil {
				return usage(c, err)
			}
			return checkFlags(c, args)
		}
	}
	for _, sub := range c.Commands() {
		strict(sub)
	}
}

// AdviseMissingSecret adds a next step to the error for a secret that does not exist, and returns other errors as they
// are. That error cannot change at its source, because released programs match it.
func AdviseMissingSecret(err error, program string) error {
	if !errors.Is(err, errcode.ErrNoSecret) {
		return err
	}
	return fmt.Errorf("%w. To list the secrets, run: `%s secret list`", err, program)
}
