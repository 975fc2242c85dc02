package admin

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
)

// confirmations say what a command has changed, with NAME for its argument. A command that needs more than its argument
// to say so calls confirm instead.
var confirmations = map[string]string{
	"acme account create":  "Created ACME account NAME",
	"acme account delete":  "Deleted ACME account NAME",
	"acme account rekey":   "Replaced the binding key of ACME account NAME",
	"acme account update":  "Updated ACME account NAME",
	"acme client delete":   "Deleted ACME client NAME",
	"agent ban":            "Banned agent NAME",
	"agent evict":          "Evicted agent NAME",
	"cluster remove":       "Removed member NAME from the cluster. Stop that member, and empty its data_dir",
	"context delete":       "Deleted context NAME",
	"context unset":        "Cleared the selected context",
	"context use":          "Selected context NAME",
	"database add":         "Saved the settings of database NAME",
	"database delete":      "Started deleting database NAME. It stays listed until all its logins are revoked",
	"database resume":      "Resumed database NAME",
	"database rotate":      "Rotated the management account's password for database NAME",
	"database update":      "Updated database NAME",
	"federation create":    "Created the federation with NAME",
	"federation refresh":   "Fetched the bundle of NAME",
	"federation update":    "Updated the federation with NAME",
	"idp add":              "Registered identity provider NAME",
	"idp delete":           "Deleted identity provider NAME",
	"intention delete":     "Deleted intention NAME",
	"intention update":     "Updated intention NAME",
	"kube add":             "Registered Kubernetes cluster NAME",
	"kube delete":          "Unregistered Kubernetes cluster NAME",
	"kube join":            "Joined Kubernetes cluster NAME",
	"kube leave":           "Unregistered Kubernetes cluster NAME",
	"kube update":          "Updated Kubernetes cluster NAME",
	"migrate spire abort":  "Aborted the migration from SPIRE",
	"migrate spire finish": "Finished the migration from SPIRE",
	"migrate spire start":  "Started exchanging keys with SPIRE",
	"revocation delete":    "Deleted the revocation of NAME",
	"role bind":            "Saved role binding NAME",
	"role unbind":          "Deleted role binding NAME",
	"scope create":         "Created scope NAME",
	"scope delete":         "Deleted scope NAME",
	"scope update":         "Updated scope NAME",
	"seal rewrap":          "Rewrapped this member's data keys",
	"seal rotate":          "Rotated the data key",
	"token revoke":         "Revoked join token NAME",
	"transit create":       "Created transit key NAME",
	"transit rotate":       "Rotated transit key NAME",
	"transit update":       "Updated transit key NAME",
}

// confirm sets the running command's confirmation, which is printed only if the command then succeeds.
func (a *admin) confirm(format string, args ...any) { a.confirmation = fmt.Sprintf(format, args...) }

// addConfirmations makes the commands below c print their confirmations. These go to standard error, because standard
// output may carry a value for a script. Call it before allowPrefixes and allowAgentNames, so that a confirmation has
// the whole name.
func addConfirmations(c *cobra.Command, a *admin) {
	for _, sub := range c.Commands() {
		addConfirmations(sub, a)
	}
	run := c.RunE
	if run == nil {
		return
	}
	_, path, _ := strings.Cut(c.CommandPath(), " ")
	c.RunE = func(cmd *cobra.Command, args []string) error {
		if err := run(cmd, args); err != nil {
			return err
		}
		text := cmp.Or(a.confirmation, strings.ReplaceAll(confirmations[path], "NAME", strings.Join(args, " ")))
		if text != "" && a.confirms(cmd) {
			cli.Messagef(cmd.ErrOrStderr(), "%s", text)
		}
		return nil
	}
}

// confirms is false for a dry run, and if the output is for a program.
func (a *admin) confirms(cmd *cobra.Command) bool {
	return !isDryRun(cmd) && !a.out.JSON() && !a.out.Names()
}
