package admin

import (
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/clitest/clidoc"
)

func TestNoListDropsAnEmptyValue(t *testing.T) {
	harmless := strings.Fields("admin-id agent-account claim dns federates-with ignore ip member remove-selector " +
		"secrets server subjects")
	for _, leaf := range clidoc.Leaves(newRoot()) {
		leaf.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if f.Value.Type() != "stringSlice" || slices.Contains(harmless, f.Name) {
				return
			}
			root, path := newRoot(), strings.Fields(leaf.CommandPath())[1:]
			subcommand(root, strings.Join(path, " ")).RunE = func(*cobra.Command, []string) error { return nil }
			var out strings.Builder
			cli.Execute(root, append(path, "--"+f.Name, "a", "--"+f.Name, ""), io.Discard, &out)
			if !strings.Contains(out.String(), "--"+f.Name+" is empty") {
				t.Errorf("%s --%s '' printed %q, want a refusal", leaf.CommandPath(), f.Name, &out)
			}
		})
	}
}
