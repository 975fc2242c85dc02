//go:build integration

package process

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestStrictFIPS runs a member, an agent and the commands under GODEBUG=fips140=only.
func TestStrictFIPS(t *testing.T) {
	t.Parallel()
	strict := []string{"GODEBUG=fips140=only"}
	w := harness.NewWorld(t, 1, "")
	m, a := w.Members[0], w.Agent()
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	w.KeyIsOnRecord(a)
	m.Stop()
	m.Env, a.Vars = strict, strict
	if err := w.RestartMember(w.Ctx, m); err != nil {
		t.Fatal(err)
	}
	w.Reboot(a)
	w.Serves(a)
	run := func(program, line string) (string, error) {
		cmd := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, program), strings.Fields(line)...)
		cmd.Dir, cmd.Stdin = w.Dir, strings.NewReader("value")
		cmd.Env = append(strict, "COUNTERSIGN_ADMIN_SOCKET="+m.Socket, "SPIFFE_ENDPOINT_SOCKET="+a.Endpoint())
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	w.SetBackupKey()
	for _, line := range []string{
		"secret put a -f -", "seal rotate", "bundle prepare", "bundle show --format spiffe",
		"jwt mint --audience a --id spiffe://" + harness.TrustDomain + "/a",
		"backup save b", "backup rehearse b -c " + filepath.Join(m.Dir, "server.yaml"),
		"backup inspect b --key " + w.BackupKey(),
	} {
		if out, err := run("countersign", line); err != nil {
			t.Errorf("%s: %v: %s", line, err, out)
		}
	}
	for format, works := range map[string]bool{"bundle_map": true, "pkcs12": true, "jwks": true, "jks": false} {
		harness.WriteFile(t, filepath.Join(w.Dir, "files.yaml"), fmt.Appendf(nil,
			"version: 1\nfolders: [{path: %s/%s, files: [{name: f, format: %[2]s, holds: [bundle]}]}]", w.Dir, format))
		out, err := run("countersign-agent", "files --once -c files.yaml")
		if (err == nil) != works || !works && !strings.Contains(out, "fips140=only") {
			t.Errorf("format %s: %v: %s", format, err, out)
		}
	}
}
