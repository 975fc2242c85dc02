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

// Syntax says what kind of value a flag or an argument has, and so which other spellings it accepts. Durations,
// booleans and numbers need none, because the flag's type says it.
type Syntax string

const (
	// AsID is a SPIFFE ID that may lack its scheme. Use it only where a wrong guess fails: where the member refuses
	// another trust domain, or the ID selects among those that exist.
	AsID Syntax = "ID"
	// AsWholeID is a SPIFFE ID or a pattern that must have its scheme, as in an intention or a policy.
	AsWholeID Syntax = "whole ID"
	// AsTrustDomain is the name of a trust domain, or its SPIFFE ID.
	AsTrustDomain Syntax = "trust domain"
	// AsSelector is type:name:value.
	AsSelector Syntax = "selector"
	// AsWord is a value in which case does not matter, such as one of a few choices or a DNS name.
	AsWord Syntax = "word"
	// AsLevel is a log level. An unknown one passes, because it must not keep a pod from starting.
	AsLevel Syntax = "log level"
	// AsEndpoint is the address of the Workload API, or the path of its socket.
	AsEndpoint Syntax = "endpoint"
	// AsAddress is the host:port of a member.
	AsAddress Syntax = "address"
	// AsBytes is a number of bytes, which may have a unit.
	AsBytes Syntax = "bytes"
	// Verbatim leaves a number to Go's own parser, which also reads forms such as 010.
	Verbatim Syntax = "verbatim"
)

// syntaxKey is the annotation that has the Syntax of a flag, or of a command's first argument.
const syntaxKey = "syntax"

// ReadFlags declares the syntax of flags that the set already has.
func ReadFlags(flags *pflag.FlagSet, syntax Syntax, names ...string) {
	for _, name := range names {
		if err := flags.SetAnnotation(name, syntaxKey, []string{string(syntax)}); err != nil {
			panic(err) // a misspelled name, which any test of the program finds
		}
	}
}

// ReadArgument declares the syntax of a command's first argument.
func ReadArgument(syntax Syntax, cmd *cobra.Command) *cobra.Command {
	annotate(cmd, syntaxKey, string(syntax))
	return cmd
}

// FlagSyntax returns what ReadFlags has declared, or nothing.
func FlagSyntax(f *pflag.Flag) Syntax { return Syntax(strings.Join(f.Annotations[syntaxKey], "")) }

// ArgumentSyntax returns what ReadArgument has declared, or nothing.
func ArgumentSyntax(cmd *cobra.Command) Syntax { return Syntax(cmd.Annotations[syntaxKey]) }

// typedValues makes a command read its flags and its first argument as they have declared.
func typedValues(cmd *cobra.Command) {
	cmd.InheritedFlags() // merges the parents' flags into cmd.Flags
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		list, isList := f.Value.(pflag.SliceValue)
		switch read := flagReader(f); {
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

	read, run := ArgumentSyntax(cmd).reader(), cmd.RunE
	if read == nil || run == nil {
		return
	}
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) == 0 {
			return run(cmd, args)
		}
		first, err := read(args[0])
		if err != nil {
			return usage(cmd, err)
		}
		return run(cmd, slices.Concat([]string{first}, args[1:]))
	}
}

// level returns an unknown level unchanged.
func level(s string) string {
	if known, err := typed.Level(s); err == nil {
		return known
	}
	return s
}

// flagReader returns nil for a flag whose text goes to its own parser unchanged.
func flagReader(f *pflag.Flag) respell {
	kind, syntax := f.Value.Type(), FlagSyntax(f)
	isNumber := strings.Contains(kind, "int") && !strings.HasSuffix(kind, "Slice")
	switch {
	case syntax == Verbatim:
		return nil
	case kind == "duration":
		return readWith(duration.Parse)
	case kind == "bool":
		return readWith(typed.Bool)
	case isNumber:
		return numberOf(kind, syntax == AsBytes)
	}
	return syntax.reader()
}

// reader returns nil unless the syntax is that of a text.
func (s Syntax) reader() respell {
	switch s {
	case AsID:
		return always(typed.ID)
	case AsWholeID:
		return always(typed.WholeID)
	case AsTrustDomain:
		return always(typed.TrustDomain)
	case AsSelector:
		return always(typed.Selector)
	case AsWord:
		return always(typed.Word)
	case AsLevel:
		return always(level)
	case AsEndpoint:
		return always(endpoint)
	case AsAddress:
		return func(s string) (string, error) { return s, typed.Address(s, config.DefaultPort) }
	default:
		return nil
	}
}

// always is for a spelling that refuses nothing, because the command knows better what else the value may be.
func always(spell func(string) string) respell {
	return func(s string) (string, error) { return spell(s), nil }
}

func endpoint(s string) string {
	if strings.HasPrefix(s, "/") {
		return "unix://" + s
	}
	return s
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
