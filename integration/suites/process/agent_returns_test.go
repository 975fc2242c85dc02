//go:build integration

package process

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// untilMetric waits until a member's metric has the value.
func untilMetric(w *harness.World, m *cluster.Member, name string, want float64) {
	w.T.Helper()
	w.Eventually(name+" of "+m.Name, func() error {
		if got, ok := w.Metric(m.Health, name); !ok || got != want {
			return fmt.Errorf("got %v (present: %t), want %v", got, ok, want)
		}
		return nil
	})
}

// outlive waits until the agent's own SVID has expired without a renewal.
func outlive(w *harness.World, a *cluster.Agent) {
	w.T.Helper()
	w.Eventually("the agent's SVID has ended", func() error {
		end, ok := w.Metric(a.Health, "countersign_agent_own_svid_not_after_timestamp_seconds")
		if left := time.Until(time.Unix(int64(end), 0)); !ok || left > 0 {
			return fmt.Errorf("%v are left", left)
		}
		return nil
	})
}

// TestAgentReturns covers an agent that joined by a token, which is spent. All members are away for longer than its
// SVID lasts, and the machine is rebooted: each time the agent is readmitted without an operator, unless it is banned.
func TestAgentReturns(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "x509_ttl: 8s\n")
	a := w.Agent()
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	w.Serves(a)

	w.Members[0].Kill()
	outlive(w, a)
	w.NotReady(a.Health, "cannot connect to any member of the CA cluster")
	if err := w.RestartMember(w.Ctx, w.Members[0]); err != nil {
		t.Fatal(err)
	}
	w.Serves(a)

	w.Reboot(a)
	w.Serves(a)
	var list struct{ Agents []struct{ ID string } }
	harness.ParseJSON(t, w.MustAdmin("agent", "list", "-o", "json"), &list)
	if len(list.Agents) != 1 {
		t.Fatalf("it came back as another agent: %+v", list.Agents)
	}
	if info, err := os.Stat(a.KeyFile()); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("its key file: %v, %v", info, err)
	}

	w.MustAdmin("agent", "ban", list.Agents[0].ID)
	w.NotReady(a.Health, "is banned", "countersign token create --agent")
	w.Reboot(a)
	w.NotReady(a.Health, "is banned", "countersign token create --agent")
	if _, err := w.Fetch(a); err == nil {
		t.Error("a banned agent serves an SVID")
	}
	// Following the error's advice readmits the node as a new agent, without a restart.
	harness.WriteFile(t, filepath.Join(a.Dir, "join"), []byte(w.MustAdmin("token", "create", "--agent")))
	w.Serves(a)
	w.KeyIsOnRecord(a)
}

// TestAgentGetsLastingKey is an agent that was admitted without a lasting key, as by the release before: its next start
// makes one and puts it on record, and the reboot after that does not lock it out.
func TestAgentGetsLastingKey(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "x509_ttl: 30s\n") // the key is registered within a tenth of that
	if cluster.StateDir(w.Dir, "agent-1") == "none" {
		t.Skip("there is no /dev/shm: this machine offers no tmpfs to keep SVIDs in")
	}
	w.AgentYAML = "key_file: none\n"
	a := w.Agent()
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	if n, ok := w.Metric(a.Health, "countersign_agent_lasting_key"); !ok || n != 0 {
		t.Errorf("it is said to have a lasting key: %v, %v", n, ok)
	}
	a.Stop()
	file := filepath.Join(a.Dir, "agent.yaml")
	yaml, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	harness.WriteFile(t, file, []byte(strings.ReplaceAll(string(yaml), w.AgentYAML, "")))
	w.Again(a)
	w.KeyIsOnRecord(a)
	w.Reboot(a)
	w.Serves(a)
}
