package check

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/cmd/internal/admin/setup"
	"countersign.io/countersign/cmd/internal/localsocket"
	"countersign.io/countersign/cmd/internal/service"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/text/errtext"
	"countersign.io/countersign/internal/text/shellword"
)

const (
	agentUnit        = "countersign-agent"
	endpointVariable = "SPIFFE_ENDPOINT_SOCKET"
)

// ExamineMachine examines the caller's machine if an agent is set up on it. It needs no privileges, because it only
// repeats what the agent's health endpoint and systemd say, and connects to sockets that every workload may use.
func (r *Report) ExamineMachine(ctx context.Context, mode Mode) {
	if !setup.AgentConfigured(setup.AgentFile) {
		return
	}
	m := machine{report: r, mode: mode, file: setup.AgentFile, endpoint: os.Getenv(endpointVariable)}
	m.units, m.unitsErr = service.States(ctx, agentUnit, "countersign-proxy@*", "countersign-files@*")
	m.examine(ctx)
}

// machine is one examination of a machine with an agent.
type machine struct {
	report   *Report
	mode     Mode
	file     string // the agent's configuration
	endpoint string // the value of endpointVariable
	units    []service.State
	unitsErr error // why systemd did not list the units
}

func (m *machine) add(severity, check, where, what, todo string) {
	if m.mode == ClusterOnly {
		severity = Notice
	}
	m.report.Add(severity, check, where, what, todo)
}

func (m *machine) examine(ctx context.Context) {
	m.report.ExaminedMachine = true
	m.report.Examined = append(m.report.Examined, "machine-agent", "machine-sockets")
	m.examineServices()

	c, err := config.LoadAgent(m.file)
	if err != nil {
		m.examineWithoutSettings(err)
		m.examineEndpoint(ctx, nil)
		return
	}

	sockets := append([]string{c.Socket}, c.MoreSockets...)
	if m.examineAgent(ctx, c.Health) { // the sockets of an agent that is down would only repeat that finding
		m.examineSockets(ctx, sockets)
	}
	m.examineEndpoint(ctx, sockets)
}

// agentService returns the agent's unit if systemd is meant to run it. The package's unit is also there if somebody
// starts the agent in another way.
func (m *machine) agentService() (service.State, bool) {
	i := slices.IndexFunc(m.units, func(u service.State) bool { return u.Name == agentUnit && shouldRun(u) })
	if i < 0 {
		return service.State{}, false
	}
	return m.units[i], true
}

// examineAgent reports what the agent says at its health address, and returns whether it answered.
func (m *machine) examineAgent(ctx context.Context, address string) bool {
	_, text, err := localsocket.AskReady(ctx, address)
	status := strings.ReplaceAll(text, "\n", "; ")
	if err == nil && isStatus(status) {
		m.reportStatus("machine-agent", agentUnit, status)
		return true
	}

	what := "another program answers at the agent's health address " + address
	if err != nil {
		what = fmt.Sprintf("the agent does not answer at its health address %s (%v)", address, rootCause(err))
	}
	todo := "start the agent. If it comes from the package, run: `systemctl enable --now " + agentUnit + "`"
	if u, ok := m.agentService(); ok && u.Active == "active" {
		what += ". Its service is running, so the agent is stuck, or has not loaded a change of " + m.file
		todo = "restart the agent: `systemctl restart " + agentUnit + "`"
	} else if ok {
		what, todo = what+". Its service "+whyInactive(u), adviseInactive(u)
	}
	m.add(Error, "machine-agent", agentUnit, what, todo)
	return false
}

// examineWithoutSettings reports a configuration that cannot be loaded. Only systemd can then say how the agent is.
func (m *machine) examineWithoutSettings(err error) {
	u, hasService := m.agentService()
	if hasService {
		m.reportService("machine-agent", u)
	}

	if !errors.Is(err, fs.ErrPermission) {
		m.add(Error, "machine-agent", m.file,
			"the agent cannot start with this configuration: "+quoted(errtext.OnePrefix(err.Error())),
			"correct the file, and then run: `countersign-agent config check`")
		return
	}
	severity, unexamined := Warning, "the agent and its sockets were"
	if hasService {
		severity, unexamined = Notice, "the agent's sockets were"
	}
	// An admin who is not root checks a cluster from such a machine, and has still had an answer about that cluster.
	if m.mode == MachineAndCluster {
		severity = Notice
	}
	m.add(severity, "machine-agent", m.file, "your user may not read this file, so "+unexamined+" not examined",
		"run this command with sudo")
}

func (m *machine) examineSockets(ctx context.Context, sockets []string) {
	for _, socket := range sockets {
		err := connect(ctx, "unix", socket)
		if err == nil {
			continue
		}
		todo := "if you have changed the path in " + m.file + ", restart the agent. Otherwise, see its log"
		if errors.Is(err, fs.ErrPermission) {
			todo = "let the workloads' users enter the directories above the socket, and write to the socket"
		}
		m.add(Error, "machine-sockets", socket,
			fmt.Sprintf("your user cannot connect to this socket of the agent (%v)", rootCause(err)), todo)
	}
}

// examineEndpoint examines the socket that programs use if they inherit the caller's environment. sockets are the
// agent's own, or nil if they are unknown.
func (m *machine) examineEndpoint(ctx context.Context, sockets []string) {
	if m.endpoint == "" {
		return
	}
	todo := "correct the variable"
	if len(sockets) > 0 {
		todo = "to use this machine's agent, set the variable to unix://" + sockets[0]
	}
	if err := localsocket.CheckEndpoint(m.endpoint); err != nil {
		m.add(Warning, "machine-sockets", endpointVariable,
			"programs reject the variable's value: "+quoted(errtext.OnePrefix(err.Error())), todo)
		return
	}

	u, _ := url.Parse(m.endpoint) // CheckEndpoint has parsed it
	if slices.ContainsFunc(sockets, func(socket string) bool { return sameFile(socket, u.Path) }) {
		return
	}
	if err := connect(ctx, u.Scheme, u.Host+u.Path); err != nil { // an endpoint has either a host or a path
		m.add(Warning, "machine-sockets", endpointVariable,
			fmt.Sprintf("programs with your environment cannot connect to %q (%v)", m.endpoint, rootCause(err)), todo)
	} else if len(sockets) > 0 {
		m.add(Notice, "machine-sockets", endpointVariable,
			fmt.Sprintf("programs with your environment use %q, which %s does not name", m.endpoint, m.file), todo)
	}
}

func (m *machine) examineServices() {
	switch {
	case errors.Is(m.unitsErr, service.ErrNoSystemd):
		return
	case m.unitsErr != nil:
		m.add(Notice, "machine-services", "systemd",
			fmt.Sprintf("the services for proxies and files were not examined (%v)", m.unitsErr),
			"run this command with sudo, because root can ask systemd even without D-Bus")
		return
	}

	m.report.Examined = append(m.report.Examined, "machine-services")
	for _, u := range m.units {
		if u.Name != agentUnit && shouldRun(u) {
			m.reportService("machine-services", u)
		}
	}
}

// shouldRun also counts a service that was started without being enabled, for example by a program that requires it.
func shouldRun(u service.State) bool {
	return u.Enabled || u.Active == "active" || u.Active == "activating"
}

// reportService goes by the status text first, because a unit stays active when its process stops being ready.
func (m *machine) reportService(check string, u service.State) {
	switch running := u.Active == "active" || u.Active == "reloading"; {
	case running, u.Active == "activating" && strings.HasPrefix(u.Status, notReady):
		m.reportStatus(check, u.Name, u.Status)
	default:
		m.add(Error, check, u.Name, "the service "+whyInactive(u), adviseInactive(u))
	}
}

// The forms of a status, as package health writes it.
const (
	notReady = "not ready: "
	degraded = "ready; degraded: "
)

func isStatus(text string) bool {
	return text == "ready" || strings.HasPrefix(text, degraded) || strings.HasPrefix(text, notReady)
}

// reportStatus reports a running process that says that it is not ready, or that it is degraded.
func (m *machine) reportStatus(check, unit, status string) {
	subject := "the service"
	if unit == agentUnit {
		subject = "the agent"
	}
	if reason, ok := strings.CutPrefix(status, notReady); ok {
		m.add(Error, check, unit, subject+" is not ready: "+quoted(reason), adviseLog(unit))
	}
	if notes, ok := strings.CutPrefix(status, degraded); ok {
		for note := range strings.SplitSeq(notes, "; degraded: ") {
			m.add(Warning, check, unit, subject+" is degraded: "+quoted(note), adviseLog(unit))
		}
	}
}

// whyInactive completes a sentence about a service that should run and does not.
func whyInactive(u service.State) string {
	switch reason, failed := strings.CutPrefix(u.Status, "failed: "); {
	case failed:
		return "has failed: " + quoted(reason)
	case u.Result != "success":
		return "has failed with the result " + u.Result
	case u.Active == "activating":
		return "is still starting"
	}
	return "is enabled, but stopped"
}

func adviseInactive(u service.State) string {
	if u.Active == "inactive" {
		return "disable the service if it is no longer needed. Otherwise, run: `systemctl start " +
			shellword.Quote(u.Name) + "`"
	}
	return adviseLog(u.Name)
}

func adviseLog(unit string) string {
	return "see the log: `sudo journalctl -u " + shellword.Quote(unit) + " -n 50`"
}

// quoted keeps the text of another process from appearing as a command that check suggests. Any user's service chooses
// its own status, and root may be the reader.
func quoted(text string) string { return strings.ReplaceAll(text, "`", `"`) }

func connect(ctx context.Context, network, address string) error {
	conn, err := (&net.Dialer{Timeout: 5 * time.Second}).DialContext(ctx, network, address)
	if err != nil {
		return err
	}
	return conn.Close()
}

// sameFile also recognizes a path through a link, such as /var/run.
func sameFile(a, b string) bool {
	first, errFirst := os.Stat(a)
	second, errSecond := os.Stat(b)
	return a == b || (errFirst == nil && errSecond == nil && os.SameFile(first, second))
}

// rootCause leaves out the operation and the address, which the finding already names.
func rootCause(err error) error {
	for errors.Unwrap(err) != nil {
		err = errors.Unwrap(err)
	}
	return err
}
