//go:build integration

package upgrade

import (
	"encoding/json"
	"os"
	"path/filepath"
	"testing"
	"time"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/store"
)

// TestLevelRisesAfterAWeek lets the week pass by backdating the member's record of its upgrade.
func TestLevelRisesAfterAWeek(t *testing.T) {
	if harness.LastLevel == store.Level {
		t.Skip("the last release has the same feature level")
	}
	t.Parallel()
	last := harness.BuildRelease(t, harness.LastCommit)
	w := harness.NewWorldOf(t, last, 1, "")
	m, f := w.Members[0], &harness.Faults{World: w}
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	restart := func(bin string) {
		m.Stop()
		w.Bin = bin
		must(w.RestartMember(w.Ctx, m))
	}
	backdate := func() {
		file, record := filepath.Join(m.Dir, "data", "hold.json"), map[string]any{}
		raw, err := os.ReadFile(file)
		must(err)
		must(json.Unmarshal(raw, &record))
		record["since"] = time.Now().AddDate(0, 0, -8)
		raw, err = json.Marshal(record)
		must(err)
		harness.WriteFile(t, file, raw)
	}

	t.Log("The time under the last release does not count.")
	restart(harness.Bin)
	backdate()
	restart(last)
	restart(harness.Bin)
	var status struct {
		RisesAt time.Time `json:"level_rises_at"`
	}
	harness.ParseJSON(t, w.MustAdmin("cluster", "status", "--wait", "1m", "-o", "json"), &status)
	if left := time.Until(status.RisesAt); left.Round(time.Hour) != 7*24*time.Hour {
		t.Errorf("after a rollback and another upgrade, the level rises in %v, want seven days", left)
	}

	backdate()
	restart(harness.Bin)
	levelIs(f, m, harness.Bin, store.Level)
}
