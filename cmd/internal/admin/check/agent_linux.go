package check

import (
	"fmt"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/cmd/internal/admin/setup"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/network/peercred"
)

// examineAgent reports an agent that runs beside the member and could read its keys. It looks at the running process,
// because a drop-in or a pending restart can make that differ from the package's unit.
func examineAgent(r *Report, c *config.Server) {
	socket := config.DefaultAgentSocket
	if agent, err := config.LoadAgent(setup.AgentFile); err == nil {
		socket = agent.Socket
	}
	conn, err := net.DialTimeout("unix", socket, time.Second)
	if err != nil {
		return // no agent runs here
	}
	defer conn.Close()
	var data unix.Stat_t
	agent, err := peercred.Of(conn)
	if err != nil || unix.Stat(c.DataDir, &data) != nil {
		return
	}
	status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", agent.Pid))
	if err != nil {
		return // it runs in another PID namespace, or this user may not see it
	}
	r.Examined = append(r.Examined, "agent-here")
	if severity, why := agentReach(agent.Uid, data.Uid, string(status)); why != "" {
		r.Add(severity, "agent-here", socket, "the agent on this machine "+why+", so an attacker who controls "+
			"the agent can read the CA's keys",
			"restrict the agent's privileges (docs/reference/linux-services.md), or run the member on a "+
				"separate machine")
	}
}

// agentReach says how a process with this user and /proc/PID/status can read the member's files or memory.
func agentReach(agentUID, memberUID uint32, status string) (severity, why string) {
	field := func(name string) uint64 {
		_, rest, _ := strings.Cut(status, "\n"+name+":\t")
		rest, _, _ = strings.Cut(rest, "\n")
		n, _ := strconv.ParseUint(rest, 16, 64) // a missing field counts as 0
		return n
	}
	const harmless = 1<<unix.CAP_SYS_PTRACE | 1<<unix.CAP_NET_BIND_SERVICE
	switch capabilities := field("CapPrm"); {
	case agentUID == 0: // no package runs it so: somebody chose that, for a trial or for the CSI driver
		return Notice, "runs as root"
	case agentUID == memberUID:
		return Warning, "runs as the member's user"
	case capabilities&(1<<unix.CAP_DAC_READ_SEARCH) != 0:
		return Warning, "has CAP_DAC_READ_SEARCH (read access to every file)"
	case capabilities&^harmless != 0:
		return Warning, fmt.Sprintf("has capabilities that it does not need (%#x)", capabilities&^harmless)
	case capabilities&(1<<unix.CAP_SYS_PTRACE) != 0 && field("Seccomp") == 0:
		return Warning, "has CAP_SYS_PTRACE without a system call filter"
	}
	return "", ""
}
