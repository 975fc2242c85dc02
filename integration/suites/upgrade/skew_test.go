//go:build integration

package upgrade

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/store"
)

// buildFuture builds this tree as if it knew one level more.
func buildFuture(t *testing.T) string {
	t.Helper()
	dir, err := filepath.Abs("..")
	if err != nil {
		t.Fatal(err)
	}
	file, out := filepath.Join(dir, "store", "level.go"), t.TempDir()
	src, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	const declaration = "const Level = %d\n"
	current := fmt.Appendf(nil, declaration, store.Level)
	future := bytes.Replace(src, current, fmt.Appendf(nil, declaration, store.Level+1), 1)
	if bytes.Equal(src, future) {
		t.Fatalf("store/level.go lacks the line %q, which this test replaces", current)
	}
	harness.WriteFile(t, filepath.Join(out, "level.go"), future)
	overlay, err := json.Marshal(map[string]any{"Replace": map[string]string{file: filepath.Join(out, "level.go")}})
	if err != nil {
		t.Fatal(err)
	}
	harness.WriteFile(t, filepath.Join(out, "overlay.json"), overlay)
	args := []string{"build", "-ldflags=-w", "-overlay", filepath.Join(out, "overlay.json"), "-o", out + "/"}
	if harness.RaceEnabled {
		args = append(args, "-race")
	}
	cmd := exec.CommandContext(t.Context(), "go", append(args, "./cmd/countersign", "./cmd/countersign-agent")...)
	cmd.Dir = dir
	if msg, err := cmd.CombinedOutput(); err != nil {
		t.Fatalf("building the future: %v: %s", err, msg)
	}
	return out
}

// levelIs waits until a member of the version that bin has reports the level.
func levelIs(f *harness.Faults, m *cluster.Member, bin string, level int) {
	f.T.Helper()
	f.Eventually(fmt.Sprintf("the cluster is at level %d", level), func() error {
		s, err := harness.ClusterStatusOf(f.World.Ctx, bin, m)
		if err != nil {
			return err
		}
		if s.Level != level {
			return fmt.Errorf("%+v", s)
		}
		return nil
	})
}

// finishUpgrade checks that the level still waits after the last member's upgrade, and then raises it.
func finishUpgrade(f *harness.Faults, bin string, from, to int) {
	f.T.Helper()
	m := f.Members[0]
	if from < to {
		f.Eventually("the level is due to rise", func() error {
			out, err := m.Admin(f.World.Ctx, bin, "cluster", "status")
			if err == nil && !strings.Contains(out, "Rollback possible until:") {
				err = errors.New(out)
			}
			return err
		})
	}
	levelIs(f, m, bin, from)
	f.Eventually("the upgrade is finished", func() error {
		_, err := m.Admin(f.World.Ctx, bin, "cluster", "finish-upgrade")
		return err
	})
	levelIs(f, m, bin, to)
}

// skewed is a cluster of three members of one version under load, an agent of it, and one of another.
func skewed(t *testing.T, from, to string) (f *harness.Faults, other *cluster.Agent) {
	t.Helper()
	w := harness.NewWorldOf(t, from, 3, "")
	t.Cleanup(func() { harness.SoundLogs(t, w.Dir) })
	f = &harness.Faults{World: w}
	w.CreateEntry("-s", "k8s:ns:shop", "--id", "spiffe://"+harness.TrustDomain+"/shop/{k8s:sa}", "--x509-ttl", "30s")
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	f.Agent = w.Agent()
	w.Bin = to
	other = w.Agent()
	w.Bin = from
	for _, m := range w.Members {
		harness.UntilVoter(t, w, m.Name)
	}
	f.Load = harness.StartLoad(w, f.Agent)
	f.Progress()
	return f, other
}

// works checks the recorded writes, and that the other version's agent is served.
func works(f *harness.Faults, t *testing.T, other *cluster.Agent) {
	t.Helper()
	f.Check(t)
	f.Eventually("the agent of the other version serves", func() error {
		got, err := f.World.Fetch(other)
		if err == nil && got == "" {
			err = errors.New("nothing")
		}
		return err
	})
}

// TestSkewWithNextRelease upgrades a cluster under load to a release that is yet to come.
func TestSkewWithNextRelease(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	future := buildFuture(t)
	f, other := skewed(t, harness.Bin, future)
	for i, m := range f.Members {
		levelIs(f, m, harness.Bin, store.Level)
		f.Swap(t, m, future)
		if i == 0 {
			f.Swap(t, m, harness.Bin)
			works(f, t, other)
			f.Swap(t, m, future)
		}
		works(f, t, other)
	}
	finishUpgrade(f, future, store.Level, store.Level+1)
	f.Load.Stop()
	f.Load.Wg.Wait()
	works(f, t, other)
	tooOld(f, t, harness.Bin, f.MustAdmin("token", "create", "--server"),
		fmt.Sprint("level ", store.Level+1), fmt.Sprint("only supports level ", store.Level))
}

// TestJoinsBetweenReleases lets members of both releases join a cluster that began with the last one.
func TestJoinsBetweenReleases(t *testing.T) {
	t.Parallel()
	last := harness.BuildRelease(t, harness.LastCommit)
	w := harness.NewWorldOf(t, last, 1, "")
	t.Cleanup(func() { harness.SoundLogs(t, w.Dir) })
	for _, bin := range []string{harness.Bin, last} {
		w.Bin = bin
		m, err := w.StartMember(w.Ctx)
		if err != nil {
			t.Fatal(err)
		}
		harness.UntilVoter(t, w, m.Name)
	}

	c := &harness.Care{World: w}
	c.Status(w.Members[1], "two versions are well together", func(s *harness.ClusterStatus) bool {
		return s.Healthy && s.Level == harness.LastLevel && len(s.Members) == 3 &&
			s.Members[0].Level == harness.LastLevel && s.Members[1].Level == store.Level
	})
	c.Run(w.Members[1], 0, "cluster status", "level", "ca-1")
}

// TestSkewWithLastRelease upgrades a cluster of the newest release under load, with a leader of each version. A
// member can be rolled back, also after a kill. Once the level has risen, the last
// release can neither join nor run a member.
func TestSkewWithLastRelease(t *testing.T) {
	t.Parallel()
	last := harness.BuildRelease(t, harness.LastCommit)
	f, other := skewed(t, last, harness.Bin)
	a, b, c := f.Members[0], f.Members[1], f.Members[2]
	worksUnder := func(leader *cluster.Member, level int) {
		t.Helper()
		f.Eventually(leader.Name+" leads a healthy cluster", func() error {
			if f.World.Leader(f.World.Ctx) != leader {
				_, err := a.Admin(f.World.Ctx, harness.Bin, "cluster", "transfer-leader", leader.Name)
				return errors.Join(errors.New("another member leads"), err)
			}
			s, err := harness.ClusterStatusOf(f.World.Ctx, harness.Bin, a)
			if err == nil && (!s.Healthy || s.Level != level) {
				err = fmt.Errorf("%+v", s)
			}
			return err
		})
		f.Progress()
		works(f, t, other)
	}
	killAndStart := func(m *cluster.Member, bin string) {
		t.Helper()
		f.Stand(m).Down()
		m.Kill()
		f.Bin = bin
		f.Restart(t, m)
	}
	f.Swap(t, a, harness.Bin)
	worksUnder(a, harness.LastLevel)
	killAndStart(b, harness.Bin)
	worksUnder(c, harness.LastLevel)
	killAndStart(b, last)
	worksUnder(b, harness.LastLevel)
	f.Swap(t, b, harness.Bin)
	f.Swap(t, c, harness.Bin)
	worksUnder(b, harness.LastLevel)
	token := f.MustAdmin("token", "create", "--server") // the last release cannot read a token of the new level
	finishUpgrade(f, harness.Bin, harness.LastLevel, store.Level)
	worksUnder(a, store.Level)
	f.Load.Stop()
	f.Load.Wg.Wait()
	f.Check(t)

	if harness.LastLevel < store.Level {
		tooOld(f, t, last, token, fmt.Sprint("level ", store.Level),
			fmt.Sprint("only supports level ", harness.LastLevel))
		downgradeIsRefused(f, t, c, last)
		works(f, t, other)
	}
}

// downgradeIsRefused starts a member with programs of too low a level, which must stop and say why. They must damage
// nothing, so the member then starts again with the working tree's.
func downgradeIsRefused(f *harness.Faults, t *testing.T, m *cluster.Member, old string) {
	t.Helper()
	m.Stop()
	var out harness.LockedBuffer
	process, err := f.Start(m.Name, nil, &out, filepath.Join(old, "countersign"), "server", "run",
		"-c", filepath.Join(m.Dir, "server.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	f.Eventually("the old version stops", func() error {
		select {
		case <-process.Done():
			return nil
		default:
			return fmt.Errorf("it goes on with a state of level %d: %s", store.Level, out.String())
		}
	})
	explained := regexp.MustCompile("upgrade this member|newer|this version").MatchString(out.String())
	if process.Code() == 0 || !explained {
		t.Errorf("the old version ends with code %d and says: %s", process.Code(), out.String())
	}

	f.Bin = harness.Bin
	if err := f.RestartMember(f.World.Ctx, m); err != nil {
		t.Fatal(err)
	}
}

// TestSnapshotsBetweenReleases brings new members up from snapshots of the other version, in both directions: the log
// entries that they need are compacted.
func TestSnapshotsBetweenReleases(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	old := harness.BuildRelease(t, harness.LastCommit)
	w := harness.NewWorldOf(t, old, 1, "")
	t.Cleanup(func() { harness.SoundLogs(t, w.Dir) })
	c := &harness.Care{World: w}
	join := func(bin string) *cluster.Member {
		w.Bin = bin
		m, err := w.StartMember(w.Ctx)
		if err != nil {
			t.Fatal(err)
		}
		harness.UntilVoter(t, w, m.Name)
		return m
	}
	a, b := w.Members[0], join(harness.Bin)
	var wg sync.WaitGroup
	for i := range 64 {
		api, done, err := w.Members[i%2].AdminConn()
		if err != nil {
			t.Fatal(err)
		}
		defer done()
		wg.Go(func() {
			for n := range 360 {
				e := &adminv1.Entry{
					SpiffeId:  fmt.Sprintf("spiffe://%s/%d/%d", harness.TrustDomain, i, n),
					Selectors: []string{fmt.Sprint("unix:uid:", 1e6+i*1000+n), "agent:kind:join_token"},
				}
				if _, err := api.CreateEntry(w.Ctx, e); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	wg.Wait()
	for _, m := range w.Members {
		// An earlier snapshot leaves the whole log in place, from which a new member would then catch up.
		const trailingLogs = 10240
		for deadline := time.Now().Add(3 * time.Minute); newestSnapshot(m) <= trailingLogs; {
			if time.Now().After(deadline) || !harness.Pause(w.Ctx, 100*time.Millisecond) {
				t.Fatalf("%s made no snapshot that shortens its log", m.Name)
			}
		}
	}
	leads := func(m *cluster.Member) {
		w.Eventually(m.Name+" leads", func() error {
			switch l := w.Leader(w.Ctx); {
			case l == m:
				return nil
			case l == a: // which leads no longer when it stops
				a.Stop()
				w.Bin = old
				return errors.Join(errors.New("restarted the old one"), w.RestartMember(w.Ctx, a))
			case l == nil:
				return errors.New("nobody does")
			}
			_, err := b.Admin(w.Ctx, harness.Bin, "cluster", "transfer-leader", m.Name)
			return errors.Join(errors.New("asked"), err)
		})
	}
	same := func(m *cluster.Member) {
		l := &harness.Load{W: w}
		want, err := l.List(1)
		if err != nil || len(want) < 64*360 {
			t.Fatalf("%d entries, %v", len(want), err)
		}
		w.Eventually(m.Name+" has all", func() error {
			got, err := l.List(slices.Index(w.Members, m))
			if err == nil && len(got) != len(want) {
				err = fmt.Errorf("%d of %d", len(got), len(want))
			}
			return err
		})
		if newestSnapshot(m) == 0 {
			t.Errorf("%s got no snapshot", m.Name)
		}
	}
	leads(b)
	same(join(old))
	leads(a)
	same(join(harness.Bin))
	s := c.Status(b, "all are well", func(s *harness.ClusterStatus) bool { return s.Healthy && len(s.Members) == 4 })
	if s.Level != harness.LastLevel {
		t.Errorf("the cluster has level %d, want %d", s.Level, harness.LastLevel)
	}
}

// newestSnapshot returns the log index of a member's newest finished snapshot, or 0.
func newestSnapshot(m *cluster.Member) (newest uint64) {
	found, _ := filepath.Glob(filepath.Join(m.Dir, "data", "raft", "snapshots", "*[0-9]"))
	for _, dir := range found {
		var term, index uint64
		if _, err := fmt.Sscanf(filepath.Base(dir), "%d-%d-", &term, &index); err == nil {
			newest = max(newest, index)
		}
	}
	return newest
}

// tooOld tries to join with binaries of too low a level.
func tooOld(f *harness.Faults, t *testing.T, old, token string, words ...string) {
	t.Helper()
	p := harness.NewPlace(t, "ca-9", "")
	p.Cluster.Bin = old
	said := p.NotStarted(t, p.JoinFile(t, token), harness.ExitFailure,
		append([]string{`member "ca-9"`, "Install the version that the other members run"}, words...)...)
	t.Logf("it is told: %s", said)
	if s, err := harness.ClusterStatusOf(f.World.Ctx, f.Bin, f.Members[0]); err != nil || len(s.Members) != 3 {
		t.Errorf("afterwards: %+v, %v", s, err)
	}
}
