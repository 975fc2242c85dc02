package setup

import (
	"os"
	"reflect"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/parse/input"
)

// MemberConfigured reports whether somebody has set a member up in a configuration file: the file exists, and is not
// the one that the package installs. A file that the caller cannot read counts as set up.
func MemberConfigured(file string) bool {
	if _, err := os.Stat(file); err != nil {
		return false
	}
	text, err := input.ReadFile(file, 1<<20)
	return err != nil || string(text) != defaultServer
}

// AgentFile is the configuration that the package's unit of the agent reads.
const AgentFile = "/etc/countersign/agent.yaml"

// AgentConfigured reports whether somebody has set an agent up in a configuration file. The package installs that file
// on members too, so it counts only if a setting differs, or if the join token that it names is there. A file that the
// caller cannot load counts as set up.
func AgentConfigured(file string) bool { return agentDiffers(file, defaultAgent) }

func agentDiffers(file, installed string) bool {
	if _, err := os.Stat(file); err != nil {
		return false
	}
	c, err := config.LoadAgent(file)
	packaged, _ := config.ParseAgent(file, []byte(installed)) // the package's own file is valid
	if err != nil || !reflect.DeepEqual(c, packaged) {
		return true
	}

	hasToken, _ := exists(c.Attest.JoinTokenFile) // a token that the caller cannot see proves nothing
	return hasToken
}
