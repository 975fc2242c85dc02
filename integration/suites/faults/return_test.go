//go:build integration

package faults

import (
	"bufio"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// away is a cluster of three whose members keep a snapshot from early on, and have clocks of their own.
type away struct {
	*harness.World
	written int
}

func newAway(t *testing.T, members int, yaml string) *away {
	t.Helper()
	program, err := harness.BuildWithFaults()
	if err != nil {
		t.Fatal(err)
	}
	w := &away{World: harness.NewWorldOf(t, harness.Bin, members, yaml, func(c *cluster.Cluster) {
		c.Prepare = func(m *cluster.Member) error {
			m.Bin = program
			m.Env = []string{
				"COUNTERSIGN_FAULT_SNAPSHOTS=20 20 500ms", "COUNTERSIGN_FAULT_CLOCK=" + filepath.Join(m.Dir, "clock"),
			}
			return nil
		}
	})}
	w.keysOnRecord(members)
	return w
}

// keysOnRecord waits until each member has registered its lasting key, which takes a leader a few seconds at the most.
func (w *away) keysOnRecord(members int) {
	w.T.Helper()
	w.Eventually("every member's lasting key is on record", func() error {
		n := 0
		for _, m := range w.Members {
			log, err := os.ReadFile(filepath.Join(m.Dir, "log"))
			if err != nil {
				return err
			}
			n += strings.Count(string(log), "registered a member's persistent key")
		}
		if n < members {
			return fmt.Errorf("%d of %d", n, members)
		}
		return nil
	})
}

// snapshots has every member take a snapshot, and then no other for a while.
func (w *away) snapshots() {
	w.T.Helper()
	for range 25 {
		w.written++
		i := w.written
		w.CreateEntry("--id", fmt.Sprint("spiffe://", harness.TrustDomain, "/early/", i), "-s",
			fmt.Sprint("k8s:ns:early-", i), "-s", "k8s:cluster:test")
	}
	for _, m := range w.Members {
		w.Eventually(m.Name+" takes a snapshot", func() error {
			if list, err := os.ReadDir(filepath.Join(m.Dir, "data", "raft", "snapshots")); err != nil ||
				len(list) == 0 {
				return fmt.Errorf("%d, %v", len(list), err)
			}
			return nil
		})
	}
}

// replaceRoot replaces the x509 authority at once, without waiting for unreachable parties.
func (w *away) replaceRoot(m *cluster.Member) {
	w.T.Helper()
	for _, step := range []string{"prepare", "activate --force", "revoke --force"} {
		args := append([]string{"bundle"}, strings.Fields(step)...)
		w.Eventually(strings.Join(args, " "), func() error {
			_, err := m.Admin(w.Ctx, harness.Bin, args...)
			return err
		})
	}
}

func (w *away) start(members ...*cluster.Member) {
	w.T.Helper()
	for _, m := range members {
		if err := w.LaunchMember(m); err != nil {
			w.T.Fatal(err)
		}
	}
	for _, m := range members {
		if err := w.WaitReady(w.Ctx, m); err != nil {
			w.T.Fatalf("%s is not back: %v", m.Name, err)
		}
	}
}

// agree checks that all members have the same state.
func (w *away) agree() {
	w.T.Helper()
	w.Eventually("all members agree", func() error {
		want := ""
		for _, m := range w.Members {
			got := ""
			for _, args := range []string{"authority list -o json", "bundle show -o json", "entry list -o json"} {
				out, err := m.Admin(w.Ctx, harness.Bin, strings.Fields(args)...)
				if err != nil {
					return err
				}
				got += out
			}
			if want == "" {
				want = got
			}
			if got != want {
				return fmt.Errorf("%s says\n%s\nand %s\n%s", w.Members[0].Name, want, m.Name, got)
			}
		}
		return nil
	})
}

// A crash right after a rotation: the newest snapshot is of before it, and its authority is revoked.
func TestMemberReturnsAfterRotation(t *testing.T) {
	t.Parallel()
	w := newAway(t, 3, "")
	w.snapshots()
	w.replaceRoot(w.Members[0])
	w.Members[1].Kill()
	w.start(w.Members[1])
	w.agree()
	// A power cut.
	for _, m := range w.Members {
		m.Kill()
	}
	w.start(w.Members...)
	w.agree()
}

// A member that was off while its authority was replaced and revoked.
func TestMemberReturnsUnderRevokedAuthority(t *testing.T) {
	t.Parallel()
	w := newAway(t, 3, "")
	w.snapshots()
	off := w.Members[2]
	off.Stop()
	for range 2 {
		w.replaceRoot(w.Members[0])
	}
	w.snapshots() // the log that it would need is gone as well
	// The current leader joined while the member was off, so the member knows none of its credentials.
	fresh, err := w.StartMember(w.Ctx)
	if err != nil {
		t.Fatal(err)
	}
	harness.UntilVoter(t, w.World, fresh.Name)
	for range 4 {
		w.replaceRoot(w.Members[0])
	}
	w.Eventually(fresh.Name+" leads", func() error {
		if l := w.Leader(w.Ctx); l != nil && l.Name == fresh.Name {
			return nil
		}
		_, err := w.Members[0].Admin(w.Ctx, harness.Bin, "cluster", "transfer-leader", fresh.Name)
		return errors.Join(errors.New("asked"), err)
	})
	w.start(off)
	w.agree()
	// One that was removed meanwhile has no key on record, and stays out.
	off.Stop()
	w.MustAdmin("cluster", "remove", off.Name)
	w.replaceRoot(w.Members[0])
	if err := w.LaunchMember(off); err != nil {
		t.Fatal(err)
	}
	w.Eventually("a removed member says what to do", func() error {
		log, err := os.ReadFile(filepath.Join(off.Dir, "log"))
		if err == nil && !strings.Contains(string(log), "join with a new token") &&
			!strings.Contains(string(log), "empty its data_dir and use a new join token") {
			err = fmt.Errorf("its log does not say it")
		}
		return err
	})
}

// The whole cluster was off until its root had ended.
func TestClusterReturnsAfterItsRootEnded(t *testing.T) {
	t.Parallel()
	w := newAway(t, 3, "")
	w.snapshots()
	for _, m := range w.Members {
		m.Stop()
	}
	for _, m := range w.Members {
		harness.WriteFile(t, filepath.Join(m.Dir, "clock"), []byte("9600h"))
	}
	w.start(w.Members...)
	w.agree()
}

// The same with an upstream that has expired too. Each member says what to renew, and nothing else is needed.
func TestClusterReturnsAfterItsUpstreamEnded(t *testing.T) {
	t.Parallel()
	p := harness.NewCompanyPKI(t)
	w := newAway(t, 3, p.YAML())
	for _, m := range w.Members {
		m.Stop()
	}
	p.Ahead = 9600 * time.Hour
	for _, m := range w.Members {
		harness.WriteFile(t, filepath.Join(m.Dir, "clock"), []byte(p.Ahead.String()))
		if err := w.LaunchMember(m); err != nil {
			t.Fatal(err)
		}
	}
	for _, m := range w.Members {
		w.NotReady(m.Health, "the upstream CA certificate", "expired at",
			"renew that certificate at disk:"+filepath.Join(p.Dir, "chain.pem"))
	}
	p.Replace()
	for _, m := range w.Members {
		if err := w.WaitReady(w.Ctx, m); err != nil {
			t.Fatalf("%s is not back: %v", m.Name, err)
		}
	}
	w.agree()
}

// A member whose clock is ahead when it starts works as soon as the clock is right.
func TestMemberWithItsClockAhead(t *testing.T) {
	t.Parallel()
	w := newAway(t, 3, "")
	m := w.Members[1]
	m.Kill()
	clock := filepath.Join(m.Dir, "clock")
	harness.WriteFile(t, clock, []byte("26h"))
	if err := w.LaunchMember(m); err != nil {
		t.Fatal(err)
	}
	w.Eventually("it is up", func() error {
		_, err := m.Admin(w.Ctx, harness.Bin, "status")
		return err
	})
	harness.WriteFile(t, clock, []byte("0s"))
	if err := w.WaitReady(w.Ctx, m); err != nil {
		t.Fatal(err)
	}
	w.agree()
}

// A cluster that was recovered from a lagging member publishes a bundle that agents accept.
func TestAgentsFollowARecoveredCluster(t *testing.T) {
	t.Parallel()
	w := newAway(t, 3, "")
	a := w.Agent()
	old := w.Members[2]
	old.Stop()
	for range 3 {
		w.replaceRoot(w.Members[0])
	}
	w.Members[0].Kill()
	w.Members[1].Kill()
	cmd := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign"), "cluster", "recover",
		"-c", filepath.Join(old.Dir, "server.yaml"), "--confirm", old.Name)
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	had := w.bundleSequence(a)
	w.start(old)
	w.Eventually("the agent takes the recovered cluster's bundle", func() error {
		if now := w.bundleSequence(a); now <= had {
			return fmt.Errorf("it has %d, and had %d", now, had)
		}
		return nil
	})
}

// bundleSequence is that of the bundle that the agent has.
func (w *away) bundleSequence(a *cluster.Agent) (n uint64) {
	w.T.Helper()
	res, err := http.Get("http://" + a.Health + "/metrics")
	if err != nil {
		w.T.Fatal(err)
	}
	defer res.Body.Close()
	for lines := bufio.NewScanner(res.Body); lines.Scan(); {
		if v, ok := strings.CutPrefix(lines.Text(), "countersign_agent_bundle_sequence "); ok {
			f, err := strconv.ParseFloat(v, 64)
			if err != nil {
				w.T.Fatal(err)
			}
			return uint64(f)
		}
	}
	w.T.Fatal("the agent tells no bundle sequence")
	return 0
}
