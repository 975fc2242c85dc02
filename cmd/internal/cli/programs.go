package cli

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// otherCommands lists, for a group of one program, the commands that only the other program has in that group. Neither
// program links the other's commands, so TestEachProgramNamesTheOther compares this table with both.
var otherCommands = map[string]struct{ group, names string }{
	"countersign": {"countersign-agent",
		"cloud envoy exec explain fetch files gateway health kms log-level proxy run sidecar tpm-key watch"},
	"countersign secret":  {"countersign-agent secret", "watch"},
	"countersign transit": {"countersign-agent transit", "decrypt encrypt hmac random sign verify"},

	"countersign-agent": {"countersign",
		"acme agent apply audit authority backup bundle check cluster console context controller database dev diff " +
			"entry export federation identity idp import init inject install intention jwt kube login logout mesh " +
			"migrate revocation role scope seal search server status token uninstall whoami x509"},
	"countersign-agent secret":  {"countersign secret", "delete destroy import policy rollback show uses versions"},
	"countersign-agent transit": {"countersign transit", "create delete list rotate show update"},
}

// inOtherProgram returns the other program's command for a word that this group does not know, if there is one.
func inOtherProgram(group *cobra.Command, word string) []string {
	other := otherCommands[group.CommandPath()]
	names := strings.Fields(other.names)
	if i := slices.IndexFunc(names, func(name string) bool { return singular(name) == singular(word) }); i >= 0 {
		return []string{other.group + " " + names[i]}
	}
	return nil
}
