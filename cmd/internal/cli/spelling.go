package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/internal/parse/typed"
)

// lenient makes root accept the spellings of a command line that have only one meaning. It only suggests what needs a
// guess, because a guess might run a command that changes something.
func lenient(root *cobra.Command, args []string) {
	acceptNames(root, args)
	if cmd, _, err := root.Find(args); err == nil {
		cmd.SetGlobalNormalizationFunc(func(_ *pflag.FlagSet, name string) pflag.NormalizedName {
			return pflag.NormalizedName(strings.ReplaceAll(typed.Word(name), "_", "-"))
		})
		typedValues(cmd)
	}
}

// acceptNames adds a typed word as an alias of the one command whose name it is in another case or in the plural.
func acceptNames(group *cobra.Command, args []string) {
	for _, word := range args {
		var same []*cobra.Command
		for _, c := range group.Commands() {
			if c.Name() == word || c.HasAlias(word) {
				same = []*cobra.Command{c}
				break
			}
			if singular(c.Name()) == singular(word) && !strings.HasPrefix(word, "-") {
				same = append(same, c)
			}
		}
		if len(same) != 1 {
			continue
		}
		if c := same[0]; c.Name() != word && !c.HasAlias(word) {
			c.Aliases = append(c.Aliases, word)
		}
		acceptNames(same[0], args)
	}
}

func singular(word string) string {
	if stem, ok := strings.CutSuffix(typed.Fold(word), "ies"); ok {
		return stem + "y"
	}
	return strings.TrimSuffix(typed.Fold(word), "s")
}

// unknownCommand names the commands that may be meant. args are the unknown word and those after it.
func unknownCommand(group *cobra.Command, args []string) error {
	word := args[0]
	var names, near, below, preferred []string
	for _, c := range group.Commands() {
		if !c.IsAvailableCommand() {
			continue
		}
		names = append(names, c.Name())
		// The words may be in the wrong order, or the first may be missing.
		for _, sub := range c.Commands() {
			if sub.Name() == word && (len(args) == 1 || singular(args[1]) == singular(c.Name())) {
				below = append(below, c.Name()+" "+sub.Name())
			}
			if slices.Contains(sub.SuggestFor, word) {
				preferred = append(preferred, c.Name()+" "+sub.Name())
			}
		}
	}

	for _, verb := range synonyms(word) {
		if c, _, err := group.Find([]string{verb}); err == nil && c != group && !slices.Contains(near, c.Name()) {
			near = append(near, c.Name())
		}
	}
	if len(near) == 0 && len(below) <= 3 {
		near = below
	}
	// A command that asks for the word goes first, unless the next word has named the group of another.
	if namesGroup := len(args) > 1 && len(below) > 0; !namesGroup {
		near = append(preferred, near...)
	}
	near = append(near, inOtherProgram(group, word)...)

	if len(near) == 0 {
		near = typed.Nearest(word, names)
	}
	if len(near) == 0 {
		near = group.SuggestionsFor(word)
	}
	// A similar spelling can mean the opposite. Someone who types "agent unban" must not be advised to ban.
	near = slices.DeleteFunc(near, func(name string) bool { return typed.Fold(word) == "un"+name })
	return fmt.Errorf("unknown command %q%s", word, perhaps(near))
}

// synonyms returns our verbs, or their aliases, for those of other tools and of our other groups.
func synonyms(word string) []string {
	switch word {
	case "ls":
		return []string{"list"}
	case "get", "describe", "inspect":
		return []string{"show", "list"}
	case "read":
		return []string{"get", "show"}
	case "add", "new", "create", "generate":
		return []string{"create", "add", "put"}
	case "rm", "del", "remove", "delete":
		return []string{"delete", "remove", "evict"}
	case "set":
		return []string{"update", "put", "use"}
	case "edit", "update", "put", "write":
		return []string{"update", "put", "set"}
	case "start", "serve":
		return []string{"run"}
	}
	return nil
}

func perhaps(names []string) string {
	if len(names) == 0 {
		return ""
	}
	return " (did you mean " + typed.Or(names) + "?)"
}

// flagError adds the nearest names to the error for an unknown flag.
func flagError(c *cobra.Command, err error) error {
	if words := c.Flags().Args(); c.HasSubCommands() && len(words) > 0 {
		return usage(c, unknownCommand(c, words)) // the flag may be right for the command that was meant
	}

	if unknown, ok := errors.AsType[*pflag.NotExistError](err); ok {
		name := unknown.GetSpecifiedName()
		if letters := unknown.GetSpecifiedShortnames(); letters != "" { // a long name after one dash
			name, _, _ = strings.Cut(letters, "=")
		}
		var names []string
		c.Flags().VisitAll(func(f *pflag.Flag) {
			if !f.Hidden {
				names = append(names, "--"+f.Name)
			}
		})
		if near := typed.Nearest(name, names); len(name) > 1 {
			err = fmt.Errorf("%w%s", err, perhaps(near))
		}
		if subs := subcommandsWithFlag(c, name); len(subs) > 0 {
			err = fmt.Errorf("%w. This flag needs a subcommand of %q: %s", err, c.CommandPath(), typed.Or(subs))
		}
	}
	return usage(c, err)
}

// argsError says what Cobra's errors about the number of arguments leave open. It calls an argument an unknown command
// even where no command can follow.
func argsError(c *cobra.Command, args []string, err error) error {
	switch text := err.Error(); {
	case len(args) > 0 && (strings.HasPrefix(args[0], "–") || strings.HasPrefix(args[0], "—")):
		err = errors.New("a flag begins with a typographic dash, perhaps copied from a web page. Type two hyphens " +
			"(--) instead")
	case strings.HasPrefix(text, "unknown command") && !c.HasSubCommands():
		err = fmt.Errorf("the command takes only flags, but got %q", args[0])
		if _, notBool := typed.Bool(args[0]); notBool == nil {
			err = fmt.Errorf("%w (to give a boolean flag a value, write --NAME=%s)", err, args[0])
		}
	case strings.Contains(text, " arg(s)") && c.HasParent():
		err = fmt.Errorf("wrong number of arguments (got %d). The usage is \"%s %s\"",
			len(args), c.Parent().CommandPath(), c.Use)
	}
	return usage(c, err)
}

// subcommandsWithFlag returns the commands directly below c that have a flag with this name or letter.
func subcommandsWithFlag(c *cobra.Command, name string) (subs []string) {
	if !c.HasParent() { // the root also gets here when a command is mistyped
		return nil
	}
	for _, sub := range c.Commands() {
		sub.Flags().VisitAll(func(f *pflag.Flag) {
			if !sub.Hidden && !f.Hidden && (f.Name == name || f.Shorthand == name) {
				subs = append(subs, sub.Name())
			}
		})
	}
	return subs
}
