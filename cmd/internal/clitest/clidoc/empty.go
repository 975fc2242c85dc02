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

// CheckEmptyValues gives an empty value to each filter and comma list of a program, which must refuse it. harmless
// names the lists in which an item less widens nothing.
func CheckEmptyValues(t *testing.T, newRoot func() *cobra.Command, harmless string) {
	t.Helper()
	for i, leaf := range Leaves(newRoot()) {
		leaf.LocalFlags().VisitAll(func(f *pflag.Flag) {
			filter := f.Value.Type() == "string" && strings.HasPrefix(f.Usage, "only ")
			list := f.Value.Type() == "stringSlice" && !slices.Contains(strings.Fields(harmless), f.Name)
			if !filter && !list {
				return
			}
			root, path := newRoot(), strings.Fields(leaf.CommandPath())[1:]
			Leaves(root)[i].RunE = func(*cobra.Command, []string) error { return nil }
			if list {
				path = append(path, "--"+f.Name, "a")
			}
			var out strings.Builder
			cli.Execute(root, append(path, "--"+f.Name, ""), io.Discard, &out)
			if !strings.Contains(out.String(), "--"+f.Name) || !strings.Contains(out.String(), " is empty") {
				t.Errorf("%s --%s '' printed %q, want a refusal", leaf.CommandPath(), f.Name, &out)
			}
		})
	}
}
