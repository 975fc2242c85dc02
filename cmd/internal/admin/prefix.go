package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/exit"
	"countersign.io/countersign/identity"
)

// nameKind is one kind of named things.
type nameKind struct {
	plural string
	// page returns those names of one page of the list that given may stand for, and the token of the next page.
	page func(ctx context.Context, conn *grpc.ClientConn, given, token string) (names []string, next string, _ error)
	// whole tells a whole name by its form. If it is nil, the command is tried first, and so must only read.
	whole func(given string) bool
	// short tells a short form by its look, so that the command is not tried with it. It may be nil.
	short func(given string) bool
	// shortest is the least length of a prefix.
	shortest int
	// certain reports whether given can only be a short form of name. If it is nil or says no, given may also be the
	// whole name of something that is not there, and a script that asks for that must hear so.
	certain func(given, name string) bool
}

// resolveFor returns a function that calls run with the whole name for which its argument stands.
func (k nameKind) resolveFor(a *admin, run runFunc) runFunc {
	return func(cmd *cobra.Command, args []string) error {
		// An empty name is probably an unset variable. --format makes a file of roots, which must be the right ones.
		if len(args) != 1 || args[0] == "" || cmd.Flags().Changed("format") || k.whole != nil && k.whole(args[0]) {
			return run(cmd, args)
		}
		var notFound error
		if k.whole == nil && (k.short == nil || !k.short(args[0])) {
			if notFound = run(cmd, args); !errors.Is(notFound, identity.ErrNotFound) {
				return notFound
			}
		}
		names, err := k.find(cmd, a, args[0])
		switch {
		case notFound != nil && (err != nil || len(names) == 0 || slices.Contains(names, args[0])):
			return notFound
		case err != nil:
			return err
		case len(names) == 0 || slices.Contains(names, args[0]):
			return run(cmd, args)
		case len(names) > 1:
			return ambiguous(k.plural, args[0], names, notFound)
		case len(args[0]) < k.shortest && !strings.Contains(args[0], "/"):
			return fmt.Errorf("%w: the ID prefix %q is too short for a command that makes a change. Give at least %d "+
				"characters of %s",
				identity.ErrInvalid, args[0], k.shortest, identity.Printable(names[0]))
		}
		certain := k.certain != nil && k.certain(args[0], names[0])
		if !certain && (a.out.JSON() || a.out.Names()) { // a program would take the answer for the name that it gave
			if notFound == nil {
				return run(cmd, args)
			}
			return fmt.Errorf("%w (did you mean %s?)", notFound, identity.Printable(names[0]))
		}
		cli.Linef(cmd.ErrOrStderr(), "Resolved %s to %s", args[0], names[0])
		if err := run(cmd, names); err != nil || certain || notFound == nil {
			return err
		}
		return &exit.Error{Code: cli.ExitNotFound}
	}
}

func (k nameKind) find(cmd *cobra.Command, a *admin, given string) (all []string, err error) {
	err = a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		for token, more := "", true; more; more = token != "" {
			ctx, cancel := a.oneCall(ctx)
			names, next, err := k.page(ctx, conn, given, token)
			if cancel(); err != nil {
				return err
			}
			all, token = append(all, names...), next
		}
		return nil
	})
	slices.Sort(all)
	return slices.Compact(all), err
}

// ambiguous keeps the exit code of notFound, the answer to given as a whole name, if there is one.
func ambiguous(plural, given string, names []string, notFound error) error {
	const shown = 5
	list := strings.Join(names[:min(len(names), shown)], ", ")
	if len(names) > shown {
		list += fmt.Sprintf(" and %d more", len(names)-shown)
	}
	return fmt.Errorf("%w: %q matches %d %s. Give one of %s",
		cmp.Or(notFound, identity.ErrInvalid), given, len(names), plural, identity.Printable(list))
}
