package config

import "path"

// The former defaults are beside the Workload API socket, whose directory people mount into containers.
const (
	FormerAdminSocket = "/run/countersign/admin.sock"
	FormerStateDir    = "/run/countersign/agent"
	FormerCSIDir      = "/run/countersign/csi"
)

// OtherStateDir returns the directory whose state the agent takes over at its start, or "" if there is none.
func (c *Agent) OtherStateDir() string { return otherOf(c.StateDir, DefaultStateDir, FormerStateDir) }

// OtherDir returns the directory whose volumes the agent serves besides those in Dir, or "" if there is none.
func (c *AgentCSI) OtherDir() string { return otherOf(c.Dir, DefaultCSIDir, FormerCSIDir) }

// otherOf pairs a default with the former one. It works in both directions, because settings may name the former path
// while running pods have volumes in the other. An agent with any other path leaves both alone, since they may belong
// to a second agent.
func otherOf(configured, current, former string) string {
	switch path.Clean(configured) {
	case current:
		return former
	case former:
		return current
	}
	return ""
}
