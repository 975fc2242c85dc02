//go:build integration

package process

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/task/retry"
)

// TestAgentReportsAFailingTask puts a directory in the place of a file that the agent saves every minute. The agent
// stays ready, and reports the task without its error until the directory is gone.
func TestAgentReportsAFailingTask(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	a := w.Agent()
	obstacle := filepath.Join(cluster.StateDir(w.Dir, a.Name), "programs.json")
	if err := os.Mkdir(obstacle, 0o700); err != nil {
		t.Fatal(err)
	}
	await := func(want string, failing float64) {
		t.Helper()
		for {
			code, page, err := harness.Readiness(w.Ctx, a.Health)
			if err != nil || code != http.StatusOK || strings.Contains(page, "programs.json") {
				t.Fatalf("/ready answers %d %q, %v; want 200 without the task's error", code, page, err)
			}
			n, ok := w.Metric(a.Health, "countersign_agent_tasks_failing")
			if page == want && ok && n == failing {
				return
			}
			if !retry.Sleep(w.Ctx, time.Second) {
				t.Fatalf("/ready says %q and the gauge is %v, want %q and %v", page, n, want, failing)
			}
		}
	}
	await("ready\n", 0)
	await(fmt.Sprintf("ready\ndegraded: the background task %q keeps failing; the log has the error\n",
		"save the list of the workloads' programs"), 1)
	if err := os.Remove(obstacle); err != nil {
		t.Fatal(err)
	}
	await("ready\n", 0)
}
