//go:build integration

package drill

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// commandTimeout is longer than the slowest command, which watches a rotation.
const commandTimeout = 2*svidTTL + patience

type machine struct {
	*harness.Machine
	d        *drill
	name, ip string
	release  *release // of its package
	off      bool     // its process ID may be another's by now
}

// boot starts a machine at a new address. It takes over the DNS names of an earlier one with that name.
func (d *drill) boot(name string) *machine {
	d.booted++
	link := fmt.Sprint("machine-", d.booted)
	d.must(d.net.Add(link))
	m := &machine{Machine: harness.BootMachine(d.t, d.shared, d.net.Namespace(link)), d: d, name: name,
		ip: d.net.IP(link)}
	d.machines[name] = m
	d.note("%s boots at %s, as process %d", name, m.ip, m.PID)
	d.await(name+" has booted", m.succeeds("systemctl is-active multi-user.target"))
	m.query(fmt.Sprintf("/packages/prepare %s %q %s", name, cluster.Tool(""), d.net.IP("")))
	d.publishNames()
	return m
}

func (d *drill) running() (all []*machine) {
	for _, name := range slices.Sorted(maps.Keys(d.machines)) {
		if !d.machines[name].off {
			all = append(all, d.machines[name])
		}
	}
	return all
}

// destroy loses the machine and its disk. It says goodbye to nobody.
func (m *machine) destroy() {
	m.d.note("%s is lost", m.name)
	m.query("ip link set eth0 down")
	m.PowerOff()
	m.off = true
}

// try runs a script as root, and returns its standard output.
func (m *machine) try(script string) (string, error) {
	stdout, _, err := m.execute(script)
	return stdout, err
}

func (m *machine) execute(script string) (_, _ string, _ error) {
	if m.off {
		return "", "", fmt.Errorf("%s is off", m.name)
	}
	ctx, cancel := context.WithTimeout(m.d.ctx, commandTimeout)
	defer cancel()
	cmd := m.Shell(ctx, "set -o pipefail; umask 077\n"+script)
	var stderr strings.Builder
	cmd.Stderr, cmd.WaitDelay = &stderr, time.Second
	out, err := cmd.Output()
	if m.d.ctx.Err() != nil {
		m.d.t.Fatal("interrupted")
	}
	if err != nil {
		err = fmt.Errorf("%s# %s: %w\n%s%s", m.name, script, err, out, &stderr)
	}
	return string(out), stderr.String(), err
}

func (m *machine) succeeds(script string) func() error {
	return func() error {
		_, err := m.try(script)
		return err
	}
}

// query runs a script that must succeed, and that is no step of the operator's.
func (m *machine) query(script string) string {
	m.d.t.Helper()
	out, err := m.try(script)
	m.d.must(err)
	return strings.TrimSpace(out)
}

// run is query for a step of the operator's, which goes into the transcript. The advice that it prints is kept.
func (m *machine) run(script string) string {
	m.d.t.Helper()
	m.d.note("%s# %s", m.name, script)
	stdout, stderr, err := m.execute(script)
	m.d.must(err)
	m.d.hear(m, stdout+"\n"+stderr)
	return strings.TrimSpace(stdout)
}

// follow runs a command of the manual. See release.command.
func (m *machine) follow(quotation string, values ...string) string {
	m.d.t.Helper()
	return m.run(m.d.manual.command(quotation, values...))
}

// decode reads a command's JSON, which it also prints with some exit codes other than 0.
func (m *machine) decode(command string, into any) error {
	out, err := m.try(command + " -o json")
	if out == "" && err != nil {
		return err
	}
	return json.Unmarshal([]byte(out), into)
}

// path returns where the test finds a file of the machine. No part of it may be an absolute symbolic link.
func (m *machine) path(file string) string {
	if m.off {
		m.d.t.Fatalf("%s is off, and %s is gone", m.name, file)
	}
	return fmt.Sprintf("/proc/%d/root%s", m.PID, file)
}

func (m *machine) read(file string) string { return harness.TextOf(m.d.t, m.path(file)) }

func (m *machine) write(file, text string) {
	m.writePrivate(file, text, "root")
	m.d.must(os.Chmod(m.path(file), 0o644))
}

func (m *machine) writePrivate(file, text, owner string) {
	m.d.must(os.WriteFile(m.path(file), []byte(text), 0o600))
	if owner != "root" {
		m.query("chown " + owner + ": " + file)
	}
}

// set replaces a setting that is one line of a configuration file. An empty value removes it.
func (m *machine) set(file, key, value string) {
	m.d.note("%s: in %s, %s: %s", m.name, file, key, value)
	lines := slices.DeleteFunc(slices.Collect(strings.Lines(m.read(file))), func(line string) bool {
		return strings.HasPrefix(line, key+":")
	})
	if value != "" {
		lines = append(lines, key+": "+value+"\n")
	}
	m.write(file, strings.Join(lines, ""))
}

// serve runs a command as a service. Its standard output goes to /var/log/drill/UNIT.
func (m *machine) serve(unit, user, command string) {
	m.d.note("%s: the service %s runs as %s: %s", m.name, unit, user, command)
	m.write("/etc/systemd/system/"+unit+".service", fmt.Sprintf(`[Unit]
StartLimitIntervalSec=0
[Service]
Type=exec
User=%s
Environment=SPIFFE_ENDPOINT_SOCKET=unix:///run/countersign/agent.sock
ExecStart=%s
ExecReload=kill -HUP $MAINPID
StandardOutput=append:/var/log/drill/%s
StandardError=journal
Restart=on-failure
RestartSec=2
KillMode=mixed
`, user, command, unit))
	m.query("systemctl start " + unit)
}
