package clidoc

import (
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/cmd/internal/cli"
)

// CheckEmptyValues gives an empty value to each optional argument, prefix, filter and repeatable flag of a program,
// which must refuse it. harmless names the comma lists in which an item less widens nothing.
func CheckEmptyValues(t *testing.T, newRoot func() *cobra.Command, harmless string) {
	t.Helper()
	for i, leaf := range Leaves(newRoot()) {
		wantRefusal := func(what string, args ...string) {
			root := newRoot()
			Leaves(root)[i].RunE = func(*cobra.Command, []string) error { return nil }
			var out strings.Builder
			cli.Execute(root, append(strings.Fields(leaf.CommandPath())[1:], args...), io.Discard, &out)
			if !strings.Contains(out.String(), what) || !strings.Contains(out.String(), " is empty") {
				t.Errorf("%s %q printed %q, want a refusal", leaf.CommandPath(), args, &out)
			}
		}
		takes := func(n int) bool {
			return leaf.Name() != "exec" && leaf.ValidateArgs(slices.Repeat([]string{"a"}, n)) == nil
		}
		if takes(1) && (takes(0) || strings.Contains(leaf.Use, "PREFIX")) {
			wantRefusal("argument 1", "")
		}
		if takes(2) && takes(1) {
			wantRefusal("argument 2", "a", "")
		}
		leaf.LocalFlags().VisitAll(func(f *pflag.Flag) {
			flag := "--" + f.Name
			switch kind := f.Value.Type(); {
			case kind == "string" && strings.HasPrefix(f.Usage, "only "):
				wantRefusal(flag, flag, "")
			case kind == "stringSlice" && !slices.Contains(strings.Fields(harmless), f.Name):
				wantRefusal(flag, flag, "a", flag, "")
			case kind == "stringArray":
				wantRefusal(flag, flag, "a", flag, "")
				if !strings.Contains(f.Usage, "'' removes") {
					wantRefusal(flag, flag, "")
				}
			}
		})
	}
}
