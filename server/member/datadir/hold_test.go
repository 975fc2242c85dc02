package datadir

import (
	"os"
	"path/filepath"
	"testing"
	"time"
)

func TestHoldFile(t *testing.T) {
	const sample = `{"version":1,"release":"0.5.0","level":6,"since":"2027-01-02T00:00:00Z"}`
	first := time.Date(2027, 1, 2, 0, 0, 0, 0, time.UTC)
	later, earlier, same := first.AddDate(0, 0, 3), first.AddDate(-1, 0, 0), HoldProgram{"0.5.0", 6}
	for name, c := range map[string]struct {
		content   string
		program   HoldProgram
		now, want time.Time
	}{
		"a restart":             {sample, same, later, first},
		"the next upgrade":      {sample, HoldProgram{"0.6.0", 7}, later, later},
		"a corrected clock":     {sample, same, earlier, earlier},
		"a damaged file":        {sample[:20], same, later, later},
		"a file without a time": {`{"version":1,"release":"0.5.0","level":6}`, same, later, later},
	} {
		path := filepath.Join(t.TempDir(), "hold.json")
		if err := os.WriteFile(path, []byte(c.content), 0o600); err != nil {
			t.Fatal(err)
		}
		for _, now := range []time.Time{c.now, c.now.Add(time.Hour)} {
			if got, err := UpgradedAt(path, c.program, now); err != nil || !got.Equal(c.want) {
				t.Errorf("%s: upgraded at %v (%v), want %v", name, got, err, c.want)
			}
		}
	}
	if got, err := UpgradedAt(filepath.Join(t.TempDir(), "absent", "hold.json"), same, later); err == nil ||
		!got.Equal(later) {
		t.Errorf("after a failed write, upgraded at %v (%v), want the present time and an error", got, err)
	}
}
