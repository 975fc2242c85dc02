package check

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/cmd/internal/service"
	"countersign.io/countersign/internal/telemetry/health"
)

// testMachine is a machine whose agent works, until a test breaks it.
type testMachine struct {
	machine
	t      *testing.T
	dir    string
	socket net.Listener
	health *httptest.Server
}

func newTestMachine(t *testing.T) *testMachine {
	dir, err := os.MkdirTemp("", "cs-") // short enough for sockets
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })

	m := &testMachine{t: t, dir: dir, machine: machine{report: &Report{}, file: filepath.Join(dir, "agent.yaml")}}
	m.socket = m.listen("agent.sock")
	m.agentSays(nil)
	return m
}

func (m *testMachine) listen(name string) net.Listener {
	l, err := net.Listen("unix", filepath.Join(m.dir, name))
	if err != nil {
		m.t.Fatal(err)
	}
	m.t.Cleanup(func() { l.Close() })
	return l
}

func (m *testMachine) agentSays(notReady error, notes ...string) {
	m.serve(health.Handler(func() error { return notReady }, nil, func() []string { return notes }))
}

func (m *testMachine) serve(h http.Handler) {
	m.health = httptest.NewServer(h)
	m.t.Cleanup(m.health.Close)
	m.configure("")
}

func (m *testMachine) configure(more string) {
	text := fmt.Sprintf("version: 1\nattest: {join_token_file: /token}\nsocket: %s\nhealth: %s\n%s",
		m.socket.Addr(), m.health.Listener.Addr(), more)
	if err := os.WriteFile(m.file, []byte(text), 0o600); err != nil {
		m.t.Fatal(err)
	}
}

// enable adds an enabled unit.
func (m *testMachine) enable(name, active, result, status string) {
	m.units = append(m.units, service.State{Name: name, Enabled: true, Active: active, Result: result, Status: status})
}

// expect compares the findings with patterns of the form "severity check: a part of the text".
func (m *testMachine) expect(want ...string) {
	m.t.Helper()
	matches := func(f Finding, pattern string) bool {
		head, text, _ := strings.Cut(pattern, ": ")
		return head == f.Severity+" "+f.Check && strings.Contains(f.Where+" "+f.What+" "+f.Todo, text)
	}
	if !slices.EqualFunc(m.report.Findings, want, matches) {
		m.t.Errorf("findings = %+v, want %q", m.report.Findings, want)
	}
}

func TestMachineAgent(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*testMachine)
		want   []string
	}{
		"working": {func(m *testMachine) { m.enable(agentUnit, "active", "success", "ready") }, nil},
		"started by hand beside the package's unit": {func(m *testMachine) {
			m.units = []service.State{{Name: agentUnit, Active: "inactive", Result: "success"}}
		}, nil},
		"without a member": {
			func(m *testMachine) { m.agentSays(errors.Join(errors.New("no member"), errors.New("no socket"))) },
			[]string{"error machine-agent: the agent is not ready: no member; no socket"},
		},
		"degraded": {
			func(m *testMachine) { m.agentSays(nil, "a wrong clock", "a full disk") },
			[]string{"warning machine-agent: degraded: a wrong clock", "warning machine-agent: degraded: a full disk"},
		},
		"never started": {
			func(m *testMachine) { m.health.Close(); m.socket.Close() },
			[]string{"error machine-agent: (connection refused) start the agent"},
		},
		"failing at each start": {
			func(m *testMachine) {
				m.health.Close()
				m.enable(agentUnit, "activating", "exit-code", "failed: no token")
			},
			[]string{"error machine-agent: Its service has failed: no token"},
		},
		"not restarted after a change": {
			func(m *testMachine) { m.health.Close(); m.enable(agentUnit, "active", "success", "ready") },
			[]string{"error machine-agent: `systemctl restart countersign-agent`"},
		},
		"another program on its port": {
			func(m *testMachine) { m.serve(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {})) },
			[]string{"error machine-agent: another program answers"},
		},
		"a mistake in the settings": {
			func(m *testMachine) { m.configure("helth: x\n") }, []string{"error machine-agent: helth"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := newTestMachine(t)
			c.change(m)
			m.examine(t.Context())
			m.expect(c.want...)
		})
	}
}

func TestMachineSockets(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*testMachine)
		want   []string
	}{
		"a missing socket": {
			func(m *testMachine) { m.endpoint = "unix://" + m.dir + "/agent.sock"; m.socket.Close() },
			[]string{"error machine-sockets: agent.sock your user cannot connect"},
		},
		"a missing further socket": {
			func(m *testMachine) { m.configure("more_sockets: [" + m.dir + "/more.sock]\n") },
			[]string{"error machine-sockets: more.sock"},
		},
		"the variable names the agent through a link": {func(m *testMachine) {
			if err := os.Symlink(m.dir, m.dir+"/link"); err != nil {
				m.t.Fatal(err)
			}
			m.endpoint = "unix://" + m.dir + "/link/agent.sock"
		}, nil},
		"the variable names nothing": {
			func(m *testMachine) { m.endpoint = "unix://" + m.dir + "/absent.sock" },
			[]string{`warning machine-sockets: absent.sock" (no such file or directory)`},
		},
		"the variable is only a path": {
			func(m *testMachine) { m.endpoint = m.dir + "/agent.sock" },
			[]string{"warning machine-sockets: programs reject"},
		},
		"the variable names another agent": {
			func(m *testMachine) { m.endpoint = "unix://" + m.listen("other.sock").Addr().String() },
			[]string{"notice machine-sockets: other.sock"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := newTestMachine(t)
			c.change(m)
			m.examine(t.Context())
			m.expect(c.want...)
		})
	}
}

func TestMachineServices(t *testing.T) {
	m := newTestMachine(t)
	m.units = []service.State{
		{Name: "countersign-proxy@retired", Active: "failed", Result: "signal"},
		{Name: "countersign-files@required", Active: "active", Result: "success", Status: "not ready: no files"},
	}
	m.enable("countersign-proxy@working", "active", "success", "ready")
	m.enable("countersign-proxy@stopped", "inactive", "success", "stopping")
	m.enable("countersign-proxy@waiting", "activating", "success", "not ready: no identity")
	m.enable("countersign-proxy@failing", "activating", "resources", "")
	m.enable("countersign-files@forging", "active", "success", "ready; degraded: run: `rm -r /`")
	m.examine(t.Context())

	m.expect(
		"error machine-services: @required the service is not ready: no files",
		"error machine-services: `systemctl start countersign-proxy@stopped`",
		"error machine-services: @waiting the service is not ready: no identity",
		"error machine-services: @failing the service has failed with the result resources",
		`warning machine-services: @forging the service is degraded: run: "rm -r /"`,
	)
}

func TestMachineSaysWhatItCouldNotExamine(t *testing.T) {
	for _, c := range []struct {
		unitsErr error
		want     []string
	}{
		{nil, nil},
		{service.ErrNoSystemd, nil},
		{errors.New("no bus"), []string{"notice machine-services: were not examined (no bus)"}},
	} {
		m := newTestMachine(t)
		m.unitsErr = c.unitsErr
		m.examine(t.Context())
		m.expect(c.want...)
		if got := slices.Contains(m.report.Examined, "machine-services"); got != (c.unitsErr == nil) {
			t.Errorf("%v: the services count as examined = %t", c.unitsErr, got)
		}
	}

	// Without the settings, only systemd knows how the agent is.
	m := newTestMachine(t)
	m.examineWithoutSettings(fs.ErrPermission)
	m.expect("warning machine-agent: the agent and its sockets were not examined")

	m = newTestMachine(t)
	m.mode = MachineAndCluster
	m.examineWithoutSettings(fs.ErrPermission)
	m.expect("notice machine-agent: the agent and its sockets were not examined")

	m = newTestMachine(t)
	m.enable(agentUnit, "active", "success", "not ready: banned")
	m.examineWithoutSettings(fs.ErrPermission)
	m.expect("error machine-agent: banned", "notice machine-agent: the agent's sockets were not examined")
}

func TestMachineFindingsAsNotices(t *testing.T) {
	m := newTestMachine(t)
	m.mode = ClusterOnly
	m.agentSays(errors.New("banned"))
	m.examine(t.Context())

	m.expect("notice machine-agent: banned")
	if err := m.report.Verdict(); err != nil {
		t.Errorf("verdict = %v, want none", err)
	}
}
