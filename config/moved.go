package config

import "path"

// Release 0.10.0 kept these beside the Workload API socket, whose directory people mount into containers.
const (
	FormerAdminSocket = "/run/countersign/admin.sock"
	FormerStateDir    = "/run/countersign/agent"
	FormerCSIDir      = "/run/countersign/csi"
)

// OtherStateDir returns the directory whose state the agent takes over at its start, or "" if there is none.
func (c *Agent) OtherStateDir() string { return otherOf(c.StateDir, DefaultStateDir, FormerStateDir) }

// OtherDir returns the directory whose volumes the agent serves besides those in Dir, or "" if there is none.
func (c *AgentCSI) OtherDir() string { return otherOf(c.Dir, DefaultCSIDir, FormerCSIDir) }

// otherOf pairs a default with that of 0.10.0. It works in both directions, because an operator prepares a rollback by
// setting the former path. An agent with any other path leaves both alone, since they may belong to a second agent.
func otherOf(configured, current, former string) string {
	switch path.Clean(configured) {
	case current:
		return former
	case former:
		return current
	}
	return ""
}
