package cli

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/parse/duration"
	"countersign.io/countersign/internal/parse/typed"
)

// respell turns what was typed into the spelling that the flag's own parser reads.
type respell func(string) (string, error)

// typedValues makes a command read its flags and arguments with package typed. A flag's type and name select the
// reader, and an argument's name in Use does, so that a new command gets them without asking.
func typedValues(cmd *cobra.Command) {
	cmd.InheritedFlags() // merges the parents' flags into cmd.Flags
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		list, isList := f.Value.(pflag.SliceValue)
		switch read := readerOf(f.Name, f.Value.Type()); {
		case read == nil:
			return
		case isList:
			f.Value = &typedList{f.Value, list, read}
		default:
			f.Value = &typedValue{f.Value, read}
		}
		if f.DefValue == "0s" || f.DefValue == "[]" {
			f.DefValue = "" // which help leaves out, for values that the library does not know
		}
	})
	names, run := strings.Fields(cmd.Use)[1:], cmd.RunE
	if run == nil || len(names) == 0 {
		return
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 {
			args = slices.Clone(args)
			args[0] = argument(strings.Trim(names[0], "[]"), args[0])
		}
		return run(cmd, args)
	}
}

// argument refuses nothing, because the command knows better what else its argument may be.
func argument(name, s string) string {
	switch name {
	case "SPIFFE-ID", "ENTRY-ID", "ENTRY", "ID": // each selects among what exists
		return typed.ID(s)
	case "TRUST-DOMAIN":
		return typed.TrustDomain(s)
	case "LEVEL":
		return level(s)
	}
	return s
}

// level returns an unknown level unchanged.
func level(s string) string {
	if known, err := typed.Level(s); err == nil {
		return known
	}
	return s
}

func readerOf(name, kind string) respell {
	always := func(f func(string) string) respell { return func(s string) (string, error) { return f(s), nil } }
	switch {
	case kind == "duration":
		return readWith(duration.Parse)
	case kind == "bool":
		return readWith(typed.Bool)
	case name == "lines": // scripts may pass what only Go's own parser reads, such as 010
		return nil
	case strings.Contains(kind, "int") && !strings.HasSuffix(kind, "Slice"):
		return numberOf(kind, strings.HasSuffix(name, "bytes"))
	case (name == "server" || name == "servers") && kind == "stringSlice":
		return func(s string) (string, error) { return s, typed.Address(s, config.DefaultPort) }
	case name == "id" && kind == "string", name == "as":
		// The member refuses another trust domain, or the ID selects one of the caller's own.
		return always(typed.ID)
	}
	switch name {
	case "id", "from", "to", "metrics-reader", "endpoint-id":
		return always(typed.WholeID)
	case "trust-domain", "federates-with":
		return always(typed.TrustDomain)
	case "selector":
		return always(typed.Selector)
	case "admin-role", "ca-pin", "can", "dns", "engine", "format", "keep-default", "key-type", "kind", "log-format",
		"outcome", "output", "platform", "preset", "profile", "type":
		return always(typed.Word)
	case "log", "log-level": // an unknown one must not keep a pod from starting: LogSwitch warns of it
		return always(level)
	case "endpoint":
		return always(func(s string) string {
			if strings.HasPrefix(s, "/") {
				return "unix://" + s
			}
			return s
		})
	}
	return nil
}

func readWith[T any](read func(string) (T, error)) respell {
	return func(s string) (string, error) {
		v, err := read(s)
		return fmt.Sprint(v), err
	}
}

// numberOf returns the reader for one of Go's integer types.
func numberOf(kind string, isSize bool) respell {
	return func(s string) (string, error) {
		read := typed.Number
		if isSize {
			read = typed.Bytes
		}
		n, err := read(s)
		bits, _ := strconv.Atoi(strings.TrimLeft(kind, "uint"))
		unsigned := kind[0] == 'u'
		if !unsigned {
			bits--
		}
		switch {
		case err != nil:
			return "", err
		case unsigned && n < 0:
			return "", errors.New("the number must not be negative")
		case bits > 0 && bits < 63 && n >= 1<<bits:
			return "", fmt.Errorf("the number must be at most %d", int64(1)<<bits-1)
		}
		return strconv.FormatInt(n, 10), nil
	}
}

type typedValue struct {
	pflag.Value
	read respell
}

func (v *typedValue) Set(text string) error {
	text, err := v.read(text)
	if err != nil {
		return err
	}
	return v.Value.Set(text)
}

// typedList respells each item after the flag's own parser has split the text.
type typedList struct {
	pflag.Value
	pflag.SliceValue
	read respell
}

func (l *typedList) Set(text string) error {
	if err := l.Value.Set(text); err != nil {
		return err
	}
	items := l.GetSlice()
	for i, item := range items {
		var err error
		if items[i], err = l.read(item); err != nil {
			return err
		}
	}
	return l.Replace(items)
}
