package admin

import "github.com/spf13/cobra"

// judgedChanges are the commands, beside those with changeFlags, whose change a member judges before it writes.
var judgedChanges = []string{
	"acme account create", "acme account update", "acme account delete",
	"idp add", "idp delete", "kube add", "kube delete", "revocation create", "revocation delete",
	"role bind", "role unbind", "scope create", "scope update", "scope delete",
}

// strictCalls is the annotation of a command whose --strict applies to all of its calls.
const strictCalls = "strict-calls"

// addStrict gives --strict to judgedChanges.
func addStrict(root *cobra.Command) {
	for _, path := range judgedChanges {
		cmd := subcommand(root, path)
		if cmd.Annotations == nil {
			cmd.Annotations = map[string]string{}
		}
		cmd.Annotations[strictCalls] = "true"
		cmd.Flags().Bool("strict", false, strictUsage)
	}
}

// callsStrictly reports whether a command got the flag of addStrict.
func callsStrictly(cmd *cobra.Command) bool {
	return cmd.Annotations[strictCalls] != "" && cmd.Flag("strict").Value.String() == "true"
}
