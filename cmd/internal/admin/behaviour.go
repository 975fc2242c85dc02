package admin

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/admin/client"
	"countersign.io/countersign/cmd/internal/cli"
)

// behaviour is what a command declares instead of implementing it. The fields are in the order in which they take
// effect. Before any of them does, package cli has rejected empty values.
type behaviour struct {
	// argument says how the first argument is read, if it is more than a text.
	argument cli.Syntax
	// shortNames lets the argument be a unique prefix. A command that changes an agent, a member or a cluster must not
	// have it: once the intended one is gone, the prefix could match another.
	shortNames nameKind
	// agentName lets each argument be an agent's name instead of its ID.
	agentName bool
	// ignore adds --ignore, and receives its values with the names of agents replaced by their IDs.
	ignore *[]string

	// prompt adds --confirm. Without that flag, the caller must type the argument again.
	prompt *namePrompt

	// dryRun adds --dry-run, with which the command runs in a client.Trial.
	dryRun bool
	// addToPreview completes the member's preview. What it adds does not stop --strict.
	addToPreview func(cmd *cobra.Command, args []string, preview *adminv1.PreviewResponse)

	// strict adds --strict, with which the member refuses a change that has a warning. A command that finds warnings
	// itself passes them to warnFirst.
	strict bool
	// accept adds --accept, for a change that the members may refuse for a side effect.
	accept bool

	// filters adds the flags that narrow a list.
	filters *filters
	// files says that the command opens a member's files, and so may have to run as the member's user.
	files fileUse

	// brief says that the saved record only repeats the command line, so a person sees it only with -o wide.
	brief bool
	// done is printed after a success, with NAME for the argument. A command that needs more than its argument to say
	// what it has changed calls confirm instead.
	done string
}

// fileUse says what a command does with a member's files.
type fileUse int

const (
	readsFiles fileUse = iota + 1
	changesFiles
	createsFiles
)

// declare gives a command a behaviour, and the flags that belong to it.
func (a *admin) declare(cmd *cobra.Command, b behaviour) *cobra.Command {
	a.behaviours[cmd] = b
	if b.argument != "" {
		cli.ReadArgument(b.argument, cmd)
	}
	if b.ignore != nil {
		cmd.Flags().StringSliceVar(b.ignore, "ignore", nil,
			"do not wait for this agent, member or downstream cluster (repeatable)")
	}
	if b.prompt != nil {
		b.prompt.addFlag(cmd)
	}
	if b.dryRun {
		cmd.Flags().Bool("dry-run", false, "show what the command would do, and change nothing")
	}
	if b.strict {
		cmd.Flags().Bool("strict", false, "if the change causes a warning, change nothing and exit with 1")
	}
	if b.accept {
		addAcceptFlag(cmd)
	}
	if b.filters != nil {
		b.filters.addFlags(cmd)
	}
	return cmd
}

type runFunc = func(cmd *cobra.Command, args []string) error

// wrap makes c and every command below it follow its behaviour.
func (a *admin) wrap(c *cobra.Command) {
	for _, sub := range c.Commands() {
		a.wrap(sub)
	}
	if c.RunE == nil {
		return
	}

	b, own := a.behaviours[c], c.RunE
	c.RunE = func(cmd *cobra.Command, args []string) error { return a.carryOut(cmd, args, b, own) }
	if b.shortNames.page != nil {
		c.RunE = b.shortNames.resolveFor(a, c.RunE)
	}
}

// carryOut runs a command whose argument is a whole name.
func (a *admin) carryOut(cmd *cobra.Command, args []string, b behaviour, own runFunc) (err error) {
	if err := checkAccepted(cmd); err != nil {
		return err
	}
	if b.agentName {
		for i, name := range args {
			if args[i], err = a.resolveAgent(cmd, name); err != nil {
				return err
			}
		}
	}
	if b.ignore != nil {
		if err := a.resolveIgnored(cmd, *b.ignore); err != nil {
			return err
		}
	}
	if b.prompt != nil {
		if err := b.prompt.ask(cmd, args[0]); err != nil {
			return err
		}
	}

	if b.strict && callsStrictly(cmd) {
		cmd.SetContext(client.Strictly(cmd.Context()))
	}
	call := func() error {
		if b.filters != nil {
			if err := b.filters.apply(cmd, &a.out); err != nil {
				return err
			}
		}
		return b.files.asOwner(cmd, func() error { return own(cmd, args) })
	}
	if isDryRun(cmd) {
		return a.try(cmd, args, b, call)
	}
	if err := call(); err != nil {
		return err
	}

	// This goes to standard error, because standard output may carry a value for a script.
	text := cmp.Or(a.confirmation, strings.ReplaceAll(b.done, "NAME", strings.Join(args, " ")))
	if text != "" && a.confirms(cmd) {
		cli.Messagef(cmd.ErrOrStderr(), "%s", text)
	}
	return nil
}

// confirm sets the running command's confirmation, which is printed only if the command then succeeds.
func (a *admin) confirm(format string, args ...any) { a.confirmation = fmt.Sprintf(format, args...) }

// confirms is false for a dry run, and if the output is for a program.
func (a *admin) confirms(cmd *cobra.Command) bool {
	return !isDryRun(cmd) && !a.out.JSON() && !a.out.Names()
}
