package admin

import "github.com/spf13/cobra"

const pinFlag = "pin-entries-to"

// addPinFlag adds --pin-entries-to to a command that registers a Kubernetes cluster.
func (a *admin) addPinFlag(cmd *cobra.Command) {
	cmd.Flags().String(pinFlag, "",
		"in the same change, limit the unmanaged entries without a cluster selector to this other `CLUSTER`")
	_ = cmd.RegisterFlagCompletionFunc(pinFlag,
		func(cmd *cobra.Command, _ []string, _ string) ([]string, cobra.ShellCompDirective) {
			return a.completeKube(cmd, nil, "")
		})
}
