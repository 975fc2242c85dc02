// Package secretcmd holds the commands "countersign secret" and "countersign transit".
package secretcmd

import (
	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/operate"
)

// Secret returns the group "secret".
func Secret(a operate.Admin) *cobra.Command {
	cmd := &cobra.Command{Use: "secret", Short: "Keep secrets, and say which workloads may have them"}
	a.Flags(cmd)
	return cmd
}
