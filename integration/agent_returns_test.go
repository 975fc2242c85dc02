package integration

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
)

// untilMetric waits until a member's metric has the value.
func (w *world) untilMetric(m *cluster.Member, name string, want float64) {
	w.t.Helper()
	w.eventually(name+" of "+m.Name, func() error {
		if got, ok := w.metric(m.Health, name); !ok || got != want {
			return fmt.Errorf("got %v (present: %t), want %v", got, ok, want)
		}
		return nil
	})
}

// metric scrapes one value from a health address, and reports whether the metric is present.
func (w *world) metric(health, name string) (float64, bool) {
	w.t.Helper()
	req, err := http.NewRequestWithContext(w.ctx, http.MethodGet, "http://"+health+"/metrics", nil)
	if err != nil {
		w.t.Fatal(err)
	}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, false
	}
	defer res.Body.Close()
	page, err := io.ReadAll(io.LimitReader(res.Body, 1<<20))
	if err != nil {
		return 0, false
	}
	for line := range strings.Lines(string(page)) {
		if v, ok := strings.CutPrefix(line, name+" "); ok {
			n, err := strconv.ParseFloat(strings.TrimSpace(v), 64)
			return n, err == nil
		}
	}
	return 0, false
}

// outlive waits until the agent's own SVID has expired without a renewal.
func (w *world) outlive(a *cluster.Agent) {
	w.t.Helper()
	w.eventually("the agent's SVID has ended", func() error {
		end, ok := w.metric(a.Health, "countersign_agent_own_svid_not_after_timestamp_seconds")
		if left := time.Until(time.Unix(int64(end), 0)); !ok || left > 0 {
			return fmt.Errorf("%v are left", left)
		}
		return nil
	})
}

// reboot starts the agent again as on a machine whose tmpfs is empty. Its join token is spent, and its file gone.
func (w *world) reboot(a *cluster.Agent) {
	w.t.Helper()
	a.Kill()
	if state := cluster.StateDir(w.Dir, a.Name); state != "none" {
		removeAll(w.t, state)
	}
	removeAll(w.t, filepath.Join(a.Dir, "join"))
	w.again(a)
}

// keyIsOnRecord waits until a reboot would not lock the agent out.
func (w *world) keyIsOnRecord(a *cluster.Agent) {
	w.t.Helper()
	w.eventually("the agent's lasting key is on record", func() error {
		if n, ok := w.metric(a.Health, "countersign_agent_lasting_key"); !ok || n != 1 {
			return errors.New("it is not")
		}
		return nil
	})
}

// serves waits until the agent gives this process an SVID.
func (w *world) serves(a *cluster.Agent) {
	w.t.Helper()
	w.eventually("the agent is ready, and serves", func() error {
		if code, why, err := readiness(w.ctx, a.Health); err != nil || code != http.StatusOK {
			return fmt.Errorf("%d %s %v", code, why, err)
		}
		_, err := w.fetch(a)
		return err
	})
}

// TestAgentReturns covers an agent that joined by a token, which is spent. All members are away for longer than its
// SVID lasts, and the machine is rebooted: each time the agent is readmitted without an operator, unless it is banned.
func TestAgentReturns(t *testing.T) {
	t.Parallel()
	w := worldOf(t, 1, "x509_ttl: 8s\n")
	a := w.agent()
	w.createEntry(append(uidSelectors(), "--id", "spiffe://"+trustDomain+"/me")...)
	w.serves(a)

	w.Members[0].Kill()
	w.outlive(a)
	w.notReady(a.Health, "no member of the cluster can be used")
	if err := w.RestartMember(w.ctx, w.Members[0]); err != nil {
		t.Fatal(err)
	}
	w.serves(a)

	w.reboot(a)
	w.serves(a)
	var list struct{ Agents []struct{ ID string } }
	parseJSON(t, w.admin("agent", "list", "-o", "json"), &list)
	if len(list.Agents) != 1 {
		t.Fatalf("it came back as another agent: %+v", list.Agents)
	}
	if info, err := os.Stat(a.KeyFile()); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("its key file: %v, %v", info, err)
	}

	w.admin("agent", "ban", list.Agents[0].ID)
	w.notReady(a.Health, "is banned", "countersign token create --agent")
	w.reboot(a)
	w.notReady(a.Health, "is banned", "countersign token create --agent")
	if _, err := w.fetch(a); err == nil {
		t.Error("a banned agent serves an SVID")
	}
	// Following the error's advice readmits the node as a new agent, without a restart.
	writeFile(t, filepath.Join(a.Dir, "join"), []byte(w.admin("token", "create", "--agent")))
	w.serves(a)
	w.keyIsOnRecord(a)
}

// TestAgentGetsLastingKey is an agent that was admitted without a lasting key, as by the release before: its next start
// makes one and puts it on record, and the reboot after that does not lock it out.
func TestAgentGetsLastingKey(t *testing.T) {
	t.Parallel()
	w := worldOf(t, 1, "x509_ttl: 30s\n") // the key is registered within a tenth of that
	if cluster.StateDir(w.Dir, "agent-1") == "none" {
		t.Skip("there is no /dev/shm: this machine offers no tmpfs to keep SVIDs in")
	}
	w.AgentYAML = "key_file: none\n"
	a := w.agent()
	w.createEntry(append(uidSelectors(), "--id", "spiffe://"+trustDomain+"/me")...)
	if n, ok := w.metric(a.Health, "countersign_agent_lasting_key"); !ok || n != 0 {
		t.Errorf("it is said to have a lasting key: %v, %v", n, ok)
	}
	a.Stop()
	file := filepath.Join(a.Dir, "agent.yaml")
	yaml, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	writeFile(t, file, []byte(strings.ReplaceAll(string(yaml), w.AgentYAML, "")))
	w.again(a)
	w.keyIsOnRecord(a)
	w.reboot(a)
	w.serves(a)
}
