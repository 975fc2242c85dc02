//go:build linux && nocontroller

package admin

import "github.com/spf13/cobra"

// controllerCommand is a help topic in the build of make dev and make demo.
func controllerCommand(*admin) *cobra.Command {
	return &cobra.Command{Use: "controller", Short: "Not in this development build: use make build"}
}
