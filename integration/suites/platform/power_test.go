//go:build integration

package platform

import (
	"bufio"
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/vm"
)

// TestPowerCuts cuts a member's power during writes, a rotation and backups. A line of output acknowledges each write.
func TestPowerCuts(t *testing.T) {
	harness.Slow(t, "vm")
	m := boot(t, vm.Config{Files: newFiles(t)})
	m.OK("(umask 077; head -c 32 /dev/urandom | base64 >backup.key)")
	m.installMember("--backup-key-file backup.key")
	m.joinAgent("")
	m.OK("countersign entry create -s agent:label:role:web -s unix:user:www-data --id spiffe://example.org/user")
	m.OK("sync backup.key /etc/countersign/agent.yaml /var/lib/dpkg/status /etc/systemd/system") // the test's own edits
	firstRoot := m.OK("countersign bundle show --format pem")

	// Each writer is a loop that prints how its write can be verified.
	const (
		secrets = `echo "$name" | countersign secret put "cut/$name" >/dev/null 2>&1 &&
			echo "countersign secret get cut/$name | grep -x $name"`
		backups = `countersign backup save "$name.backup" >/dev/null 2>&1 &&
			echo "countersign backup inspect $name.backup --key file:/root/backup.key"`
	)
	for round, c := range []struct{ before, writer string }{
		{"true", secrets},
		{"countersign bundle rotate", secrets},
		{"true", backups},
	} {
		m.OK(c.before)
		acknowledged := m.cutPowerDuring(fmt.Sprintf(`for job in a b c; do
			for i in $(seq 1000); do name=%d$job$i; %s; done &
			done; wait`, round, c.writer))
		must(t, m.vm.PowerOn(m.Ctx))

		m.soon("countersign status && countersign-agent health")
		m.OK("set -e; " + strings.Join(acknowledged, "; "))
		m.OK("countersign audit verify")
		m.wantIdentities("-p User=www-data", "user")
	}

	if roots := m.OK("countersign bundle show --format pem"); roots == firstRoot {
		t.Error("the bundle has only the first root, want the rotation to have survived")
	}
	m.OK("countersign backup rehearse -c /etc/countersign/server.yaml")
}

// cutPowerDuring runs a script, and cuts the power after its tenth line of output. It returns all lines that arrived.
func (m machine) cutPowerDuring(script string) (lines []string) {
	m.T.Helper()
	cmd := m.vm.Command(m.Ctx, script)
	out, err := cmd.StdoutPipe()
	must(m.T, err)
	must(m.T, cmd.Start())
	defer cmd.Wait() // it fails when the machine is gone

	const enough = 10
	for scanner := bufio.NewScanner(out); scanner.Scan(); {
		if lines = append(lines, scanner.Text()); len(lines) == enough {
			m.vm.CutPower()
		}
	}
	if len(lines) < enough {
		m.T.Fatalf("only %d writes were acknowledged, want %d", len(lines), enough)
	}
	return lines
}
