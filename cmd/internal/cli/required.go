package cli

import (
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"countersign.io/countersign/internal/text/prose"
)

// conflictingFlags finds the names in Cobra's error about flags that exclude each other.
var conflictingFlags = regexp.MustCompile(`\[([^]]+)\] were all set$`)

// checkFlags finds missing required flags and violated flag groups. Cobra would find them later, but its errors cannot
// be told from those of the command, so the exit code would be 1.
func checkFlags(c *cobra.Command, _ []string) error {
	var missing []string
	c.Flags().VisitAll(func(f *pflag.Flag) {
		if slices.Contains(f.Annotations[cobra.BashCompOneRequiredFlag], "true") && !f.Changed {
			missing = append(missing, "--"+f.Name)
		}
	})
	if len(missing) > 0 {
		verb := prose.Plural(len(missing), "is", "are")
		return usage(c, fmt.Errorf("%s %s required", strings.Join(missing, " and "), verb))
	}
	err := c.ValidateFlagGroups()
	if err == nil {
		return nil
	}
	if names := conflictingFlags.FindStringSubmatch(err.Error()); names != nil {
		err = fmt.Errorf("--%s cannot be combined", strings.ReplaceAll(names[1], " ", " and --"))
	}
	return usage(c, err)
}
