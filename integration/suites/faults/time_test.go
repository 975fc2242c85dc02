//go:build integration

package faults

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// timeWorld has members whose clocks are offset by the duration in the file "clock" of their folders.
type timeWorld struct{ *harness.World }

func newTimeWorld(t *testing.T, members int) timeWorld {
	t.Helper()
	program, err := harness.BuildWithFaults()
	if err != nil {
		t.Fatal(err)
	}
	w := harness.NewWorldOf(t, harness.Bin, members, "", func(c *cluster.Cluster) {
		c.Prepare = func(m *cluster.Member) error {
			m.Bin, m.Env = program, []string{"COUNTERSIGN_FAULT_CLOCK=" + filepath.Join(m.Dir, "clock")}
			return nil
		}
	})
	t.Cleanup(func() { harness.SoundLogs(t, w.Dir) })
	return timeWorld{w}
}

// set makes a member's clock wrong, or right.
func (w timeWorld) set(m *cluster.Member, off time.Duration) {
	w.T.Helper()
	file := filepath.Join(m.Dir, "clock")
	if off == 0 {
		if err := os.Remove(file); err != nil {
			w.T.Fatal(err)
		}
		return
	}
	harness.WriteFile(w.T, file, []byte(off.String()))
}

type keptAuthority struct{ ID, Kind, State, Key string }

// authorities are those that a member knows, whoever leads.
func (w timeWorld) authorities(m *cluster.Member) []keptAuthority {
	w.T.Helper()
	out, err := m.Admin(w.Ctx, harness.Bin, "authority", "list", "--stale", "-o", "json")
	if err != nil {
		w.T.Fatal(err)
	}
	var s struct{ Authorities []keptAuthority }
	harness.ParseJSON(w.T, out, &s)
	return s.Authorities
}

// says waits until a command says all the words, whatever its exit code.
func (w timeWorld) says(m *cluster.Member, command string, words ...string) {
	w.T.Helper()
	w.Eventually(command+" on "+m.Name+" says it", func() error {
		cmd := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign"),
			append(strings.Fields(command), "--socket", m.Socket)...)
		said, _ := cmd.CombinedOutput() // the exit code does not matter
		for _, word := range words {
			if !strings.Contains(strings.Join(strings.Fields(string(said)), " "), word) {
				return fmt.Errorf("%q is not in: %s", word, said)
			}
		}
		return nil
	})
}

// ownTime is long enough for a leader's once-a-minute checks to run twice.
const ownTime = 130 * time.Second

// TestTimeLeaderAYearAhead: for minutes a leader's clock is more than a year ahead. The authorities, their keys and an
// entry that ends in between are there all the time, and nobody has to do anything once the clock is right.
func TestTimeLeaderAYearAhead(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	w := newTimeWorld(t, 3)
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	passing := w.CreateEntry("-s", "k8s:ns:shop", "--id", "spiffe://"+harness.TrustDomain+"/passing", "--expires-in",
		"240h")
	a := w.Agent()
	if _, err := w.Fetch(a); err != nil {
		t.Fatal(err)
	}
	f := &harness.Faults{World: w.World}
	leader, others := f.LeaderAnd()
	before := w.authorities(others[0])
	w.set(leader, 9000*time.Hour)
	for _, command := range []string{"status", "cluster status", "check"} {
		w.says(leader, command, "clock", "9000h0m0s ahead of")
	}
	w.says(others[0], "cluster status", leader.Name+": its clock is 9000h0m0s ahead of")
	for end := time.Now().Add(ownTime); time.Now().Before(end) && harness.Pause(w.Ctx, 5*time.Second); {
		if got := w.authorities(others[0]); !slices.Equal(got, before) {
			t.Fatalf("%+v, and before the clock jumped %+v", got, before)
		}
	}
	w.set(leader, 0)
	c := &harness.Care{World: w.World}
	c.Status(others[1], "all are well again", func(s *harness.ClusterStatus) bool {
		return s.Healthy && len(s.Members) == 3
	})
	if got := w.authorities(others[1]); !slices.Equal(got, before) {
		t.Errorf("%+v, and before the clock jumped %+v", got, before)
	}
	w.MustAdmin("entry", "show", passing)
	w.Eventually("the agent serves", func() error { _, err := w.Fetch(a); return err })
}

// TestTimeAlone: a member without others keeps its authorities and their keys while its clock is ahead, and says what
// to type. Once the clock is right, the old ones sign again.
func TestTimeAlone(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	w := newTimeWorld(t, 1)
	m := w.Members[0]
	passing := w.CreateEntry("-s", "k8s:ns:shop", "--id", "spiffe://"+harness.TrustDomain+"/passing", "--expires-in",
		"240h")
	before := w.authorities(m)
	kept := func() error {
		now := w.authorities(m)
		for _, a := range before {
			i := slices.IndexFunc(now, func(b keptAuthority) bool { return b.ID == a.ID })
			if i < 0 || now[i].Key != a.Key {
				return fmt.Errorf("%+v is gone or without its key: %+v", a, now)
			}
		}
		return nil
	}
	w.set(m, 9000*time.Hour)
	for _, command := range []string{"status", "cluster status", "check"} {
		w.says(m, command, "countersign cluster confirm-time DATE")
	}
	for end := time.Now().Add(ownTime); time.Now().Before(end) && harness.Pause(w.Ctx, 5*time.Second); {
		if err := kept(); err != nil {
			t.Fatal(err)
		}
	}
	today := time.Now().UTC()
	w.says(m, "cluster confirm-time "+today.Format(time.DateOnly), today.Format(time.DateOnly),
		today.Add(9000*time.Hour).Format("2006-01"), "fix that clock")
	// A restart does not make it believe its clock.
	m.Stop()
	if err := w.LaunchMember(m); err != nil {
		t.Fatal(err)
	}
	w.says(m, "status", "countersign cluster confirm-time DATE")
	w.set(m, 0)
	w.Eventually("the old authorities sign again", func() error {
		for _, a := range w.authorities(m) {
			if i := slices.IndexFunc(before, func(b keptAuthority) bool { return b.ID == a.ID }); i < 0 &&
				a.State == "active" {
				return fmt.Errorf("%+v signs", a)
			}
		}
		return kept()
	})
	w.Eventually("the clock is believed", func() error {
		out, err := m.Admin(w.Ctx, harness.Bin, "status")
		if err == nil && strings.Contains(out, "confirm-time") {
			err = errors.New(out)
		}
		return err
	})
	w.MustAdmin("entry", "show", passing)
	w.MustAdmin("cluster", "confirm-time", time.Now().UTC().Format(time.DateOnly))
}
