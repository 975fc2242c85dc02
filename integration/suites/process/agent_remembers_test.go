//go:build integration

package process

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// remembers waits until the agent's file names all members, and has a bundle with a single root.
func remembers(w *harness.World, a *cluster.Agent) {
	w.T.Helper()
	w.Eventually("the agent has saved the members and the root", func() error {
		files, _ := filepath.Glob(filepath.Join(a.Dir, "agent-*.json"))
		if len(files) != 1 {
			return fmt.Errorf("found the files %v, want one", files)
		}
		var saved struct {
			Members []string
			Bundle  struct{ X509 [][]byte }
		}
		err := json.Unmarshal([]byte(harness.TextOf(w.T, files[0])), &saved)
		if err != nil || len(saved.Members) != len(w.Members) || len(saved.Bundle.X509) != 1 {
			return fmt.Errorf("it has %d roots and the members %v (%v)", len(saved.Bundle.X509), saved.Members, err)
		}
		return nil
	})
}

// TestCertificateMachineRemembers reboots a machine whose settings keep the first CA pin and a single member.
func TestCertificateMachineRemembers(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	ca := newPKI(t, t.TempDir(), "machines")
	w := harness.NewWorld(t, 3, "x509pop: {ca_file: "+ca.file+"}\n")
	w.CreateEntry("-s", "agent:x509-cn:db-1", "--id", "spiffe://"+harness.TrustDomain+"/db")
	a := machine(w, "db", ca.node(t, t.TempDir(), "db-1"))
	w.Serves(a)

	reboot := func() {
		t.Helper()
		remembers(w, a)
		w.Reboot(a)
		w.Serves(a)
	}
	for range 5 {
		w.MustAdmin("bundle", "rotate", "--kind", "x509", "--use-deadline", "1s", "--watch")
		reboot()
	}
	w.MustAdmin("authority", "taint", "--now", "--kind", "x509", "--use-deadline", "1s", "--watch")
	reboot()

	// Without the file, the first pin no longer works. With the new one, the agent runs and writes nothing.
	config, disk := filepath.Join(a.Dir, "agent.yaml"), t.TempDir()
	settings := harness.TextOf(t, config)
	harness.WriteFile(t, config, []byte(settings+"key_file: none\n"))
	w.Reboot(a)
	w.NotReady(a.Health, "CA pin")

	forgetful := machine(w, "none", ca.node(t, t.TempDir(), "db-1")+"\nkey_file: none", "STATE_DIRECTORY="+disk)
	w.Serves(forgetful)
	forgetful.Stop()
	if files, err := os.ReadDir(disk); err != nil || len(files) > 0 {
		t.Errorf("with key_file: none, the agent wrote %v (%v), want nothing", files, err)
	}

	diskless := machine(w, "diskless", ca.node(t, t.TempDir(), "db-1"), "STATE_DIRECTORY="+disk+"/no/such")
	w.Serves(diskless)
	w.Eventually("check warns about the agent without a directory", func() error {
		out := w.Countersign(nil, "check", "-o", "json", "--socket", w.Members[0].Socket).Out
		if !strings.Contains(out, "cannot remember the members and roots") {
			return fmt.Errorf("check says %s", out)
		}
		return nil
	})

	w.Members[2].Kill() // the only one in the agent's settings
	harness.WriteFile(t, config, []byte(settings))
	reboot()
}
