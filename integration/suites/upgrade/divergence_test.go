//go:build integration

package upgrade

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// divergedWorld has three members, of which only the first knows of a ban and an entry.
type divergedWorld struct {
	*harness.World
	banned string
}

func newDivergedWorld(t *testing.T) *divergedWorld {
	w := &divergedWorld{World: harness.NewWorldOf(t, harness.Bin, 3, "")}
	w.Agent().Stop()
	w.banned = regexp.MustCompile(`spiffe://[^"]+/agent/[^"]+`).FindString(w.MustAdmin("agent", "list", "-o", "json"))
	w.LoseWrites(func() {
		w.MustAdmin("agent", "ban", w.banned)
		w.CreateEntry("-s", "k8s:ns:lost", "--id", "spiffe://"+harness.TrustDomain+"/lost")
	})
	if err := w.RestartMember(w.Ctx, w.Members[0]); err != nil {
		t.Fatal(err)
	}
	return w
}

// says waits until a command on a member has the exit code, and output that matches the pattern.
func (w *divergedWorld) says(m *cluster.Member, command string, code int, pattern string) (out string) {
	w.T.Helper()
	w.Eventually(fmt.Sprintf("%s on %s says %q", command, m.Name, pattern), func() error {
		r := w.Countersign(nil, append(strings.Fields(command), "--socket", m.Socket)...)
		out = strings.Join(strings.Fields(r.Out+r.Errs), " ")
		if r.Code != code || !regexp.MustCompile(pattern).MatchString(out) {
			return fmt.Errorf("%+v", r)
		}
		return nil
	})
	return out
}

func (w *divergedWorld) metricIs(m *cluster.Member, name string, want float64) {
	w.T.Helper()
	if got, ok := w.Metric(m.Health, name); !ok || got != want {
		w.T.Errorf("%s of %s is %v (present: %v), want %v", name, m.Name, got, ok, want)
	}
}

func (w *divergedWorld) isRepaired() {
	t, first, other := w.T, w.Members[0], w.Members[1]
	w.says(other, "check", 1, "had diverged.*lost bans: 1")
	w.says(other, "cluster status", 0, "")
	if got, want := w.says(first, "entry list", 0, "new3"), w.says(other, "entry list", 0, "new3"); got != want {
		t.Errorf("the rebuilt member has %s, and the others %s", got, want)
	}
	copies, _ := filepath.Glob(filepath.Join(w.Dir, "*", "data", "diverged", "*"))
	if len(copies) != 1 || !strings.HasPrefix(copies[0], first.Dir) {
		t.Fatalf("saved copies: %v", copies)
	}
	report := harness.TextOf(t, filepath.Join(copies[0], "report.json"))
	if !strings.Contains(report, w.banned) || !strings.Contains(report, "/lost") {
		t.Errorf("the report lacks the ban or the entry: %s", report)
	}
	w.says(first, "audit query --action state.rebuild -o json", 0, "lost bans: 1")
	sealKey := "file:" + filepath.Join(first.Dir, "data", "kek") // this cluster has no backup key
	if r := w.Countersign(nil, "backup", "rehearse", filepath.Join(copies[0], "backup"),
		"-c", filepath.Join(first.Dir, "server.yaml"), "--key", sealKey); r.Code != 0 {
		t.Errorf("the copy cannot be restored: %+v", r)
	}

	first.Kill()
	if err := w.RestartMember(w.Ctx, first); err != nil {
		t.Fatal(err)
	}
	w.metricIs(first, "countersign_state_diverged", 0)
	w.metricIs(first, "countersign_state_saved_copies", 1)
	harness.RemoveAll(t, copies[0])
	w.metricIs(first, "countersign_state_saved_copies", 0)
	w.says(other, "check", 0, "")
}

func TestDivergence(t *testing.T) {
	t.Parallel()
	newDivergedWorld(t).isRepaired()
}
