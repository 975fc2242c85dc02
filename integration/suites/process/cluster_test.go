//go:build integration

package process

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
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

func well(n int) func(*harness.ClusterStatus) bool {
	return func(s *harness.ClusterStatus) bool {
		return s.Healthy && len(s.Members) == n && s.FailureTolerance == (n-1)/2 && s.Level == store.Level
	}
}

// TestClusterCare administers members: status, leadership transfer, removal and rejoining.
func TestClusterCare(t *testing.T) {
	t.Parallel()
	c := harness.NewCare(t, 3, "")
	first := c.Status(c.Members[1], "the cluster is well", well(3))
	for _, m := range first.Members {
		if !m.Voter || !m.Issuing || m.Level != store.Level || m.Version == "" || m.DiskFree == "" {
			t.Errorf("%+v", m)
		}
	}
	c.Run(c.Members[1], 0, "cluster status", "Healthy:", "NAME", "ca-1", "ca-3", "follower", "leader", "GiB")
	c.Run(c.Members[2], 0, "cluster members", "ca-1", c.Members[0].Address)

	leader, others := c.MustLeader()
	c.Run(others[0], 0, "cluster transfer-leader "+others[1].Name)
	c.Status(leader, others[1].Name+" leads", func(s *harness.ClusterStatus) bool {
		return s.LeaderID == others[1].Name
	})
	c.Run(leader, 0, "cluster transfer-leader")
	c.Run(leader, 3, "cluster transfer-leader ca-9", "ca-1, ca-2, ca-3")
	out := c.Run(leader, 0, "__complete cluster remove c", "ca-1\t", "ca-2\t", "ca-3\t")
	if strings.Contains(out, "server.yaml") {
		t.Errorf("completing names: %s", out)
	}

	// One member is killed. Status reports it, and no other member may be removed.
	leader, others = c.MustLeader()
	dead, left := others[0], others[1]
	dead.Kill()
	c.Status(left, dead.Name+" is missed", func(s *harness.ClusterStatus) bool {
		i := slices.IndexFunc(s.Members, func(m harness.ClusterMember) bool { return m.ID == dead.Name })
		return !s.Healthy && s.FailureTolerance == 0 && s.LeaderID != "" && !s.Members[i].Healthy &&
			strings.Contains(s.Members[i].UnhealthyBecause, "cannot be reached")
	})
	c.Run(left, 1, "cluster status", "the cluster is unhealthy", dead.Name+": the member cannot be reached")
	c.Run(left, 1, "cluster remove "+leader.Name, "would lose its quorum", dead.Name+" cannot be reached")
	c.Run(left, 3, "cluster remove ca-9", "The members are")
	c.Run(left, 0, "cluster remove "+dead.Name, "empty its data_dir")
	c.Status(leader, "two are left", well(2))

	// The removed member starts, learns of its removal, says what to do, and issues nothing.
	p := &harness.Place{Cluster: c.Cluster, Member: dead}
	var log harness.LockedBuffer
	proc, err := c.Start(dead.Name, nil, &log, filepath.Join(harness.Bin, "countersign"), "server", "run",
		"-c", filepath.Join(p.Member.Dir, "server.yaml"))
	if err != nil {
		t.Fatal(err)
	}
	c.Eventually("the removed member says so", func() error {
		code, why, err := harness.Readiness(c.Ctx, dead.Health)
		if err == nil &&
			(code != http.StatusServiceUnavailable || !strings.Contains(why, "removed from the cluster") ||
				!strings.Contains(why, "empty its data_dir and use a new join token")) {
			err = fmt.Errorf("%d %s: %s", code, why, log.String())
		}
		return err
	})
	proc.Stop()
	if proc.Code() != 0 {
		t.Errorf("stopped, the removed member ends with code %d", proc.Code())
	}
	// With its data it stays out; without, and with a new token, it is a member again under its old name.
	c.Status(leader, "it did not come back", well(2))
	harness.RemoveAll(t, p.Data(""))
	harness.Change(t, filepath.Join(p.Member.Dir, "server.yaml"), func(b []byte) []byte {
		return append(withoutLine(b, "join_token_file"),
			[]byte(p.JoinFile(t, c.MustAdmin("token", "create", "--server")))...)
	})
	if err := c.RestartMember(c.Ctx, dead); err != nil {
		t.Fatal(err)
	}
	c.Status(leader, "all are well", well(3))

	// A member may remove itself, and the leader too.
	leader, others = c.MustLeader()
	c.Run(leader, 0, "cluster remove "+leader.Name)
	c.Status(others[0], "two are left", well(2))
	c.NotReady(leader.Health, "removed from the cluster")
	leader.Stop()
}

func withoutLine(b []byte, word string) []byte {
	var out []byte
	for line := range bytes.Lines(b) {
		if !bytes.Contains(line, []byte(word)) {
			out = append(out, line...)
		}
	}
	return out
}

// TestClusterWithoutQuorum: status commands still answer and report the lost quorum. A linearizable read fails.
func TestClusterWithoutQuorum(t *testing.T) {
	t.Parallel()
	c := harness.NewCare(t, 3, "")
	left := c.Members[2]
	for _, m := range c.Members[:2] {
		m.Kill()
	}
	c.Status(left, "nobody leads", func(s *harness.ClusterStatus) bool {
		return !s.Healthy && s.LeaderID == "" && len(s.Members) == 3
	})
	c.Run(left, 1, "cluster status", "cannot reach a leader", "ca-1: the member cannot be reached")
	c.Run(left, 0, "cluster members", "ca-1", "ca-2")
	c.Run(left, 0, "status", "Leader:")
	c.Run(left, 5, "kube list", "--stale")
	c.Run(left, 0, "kube list --stale", "test")
	c.Run(left, 5, "cluster remove ca-1", "no leader")
	c.Run(left, 5, "cluster transfer-leader ca-3")
}

// TestClusterAddresses: all members are stopped and come back elsewhere, with the new address of one of them for a
// hint.
func TestClusterAddresses(t *testing.T) {
	t.Parallel()
	c := harness.NewCare(t, 3, "")
	c.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	before := c.Agent()
	if _, err := c.Fetch(before); err != nil {
		t.Fatal(err)
	}
	for _, m := range c.Members {
		m.Stop()
	}
	from := map[string]string{}
	for _, m := range c.Members {
		from[m.Name], m.Address = m.Address, harness.FreeAddress(t)
	}
	for i, m := range c.Members {
		harness.Change(t, filepath.Join(m.Dir, "server.yaml"), func(b []byte) []byte {
			b = bytes.ReplaceAll(b, []byte("listen: "+from[m.Name]), []byte("listen: "+m.Address))
			if i > 0 {
				b = append(b, []byte("cluster: {peers: ["+c.Members[0].Address+"]}\n")...)
			}
			return b
		})
	}
	c.Together(t, c.Members)
	c.Status(c.Members[1], "the members found each other, and the leader took up where they are",
		func(s *harness.ClusterStatus) bool {
			return well(3)(s) && !slices.ContainsFunc(c.Members, func(m *cluster.Member) bool {
				return !slices.ContainsFunc(s.Members, func(x harness.ClusterMember) bool {
					return x.ID == m.Name && x.Address == m.Address
				})
			})
		})
	// Agents are given the new addresses. A new agent learns all of them from its token.
	c.Eventually("a token names the new addresses", func() error {
		token := c.MustAdmin("token", "create", "--agent")
		for name, old := range from {
			for _, a := range parsedToken(t, token).Addresses {
				if a == old {
					return fmt.Errorf("it names %s, where %s was", a, name)
				}
			}
		}
		return nil
	})
	if _, err := c.Fetch(c.Agent()); err != nil {
		t.Error(err)
	}
	// An agent that knows only the old addresses serves from its cache. Given one new address, it learns the others.
	if _, err := c.Fetch(before); err != nil {
		t.Error(err)
	}
	c.NotReady(before.Health)
	if cluster.StateDir(c.Dir, before.Name) == "none" {
		t.Log("this machine has no tmpfs: an agent that restarts must attest again")
		return
	}
	before.Stop()
	harness.Change(t, filepath.Join(before.Dir, "agent.yaml"), func(b []byte) []byte {
		return append(b, []byte("servers: ["+c.Members[2].Address+"]\n")...)
	})
	if err := c.RestartAgent(c.Ctx, before); err != nil {
		t.Fatal(err)
	}
	if c.ConnectedTo() == nil {
		t.Error("it is connected to none")
	}
	c.Members[2].Stop()
	if err := c.RestartMember(c.Ctx, c.Members[2]); err != nil {
		t.Fatal(err)
	}
	harness.UntilReady(t, c.Ctx, before.Process, before.Health)
}

// TestClusterRollingRestarts restarts the members in every order, with the cluster in use: nothing fails.
func TestClusterRollingRestarts(t *testing.T) {
	// Not parallel: the load uses all the CPU that it can get, and would starve tests with short lifetimes.
	w := harness.WorldOf(t, 3, "")
	for _, m := range w.Members {
		harness.UntilVoter(t, w, m.Name)
	}
	f := &harness.Faults{World: w, Agent: w.Agent()}
	w.CreateEntry("-s", "k8s:ns:shop", "--id", "spiffe://"+harness.TrustDomain+"/shop/{k8s:sa}")
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	f.Load = harness.StartLoad(w, f.Agent)
	f.Progress()
	for _, order := range [][]int{{0, 1, 2}, {0, 2, 1}, {1, 0, 2}, {1, 2, 0}, {2, 0, 1}, {2, 1, 0}} {
		t.Run(fmt.Sprint(order), func(t *testing.T) {
			for _, i := range order {
				f.Swap(t, w.Members[i], harness.Bin)
			}
			f.Check(t)
		})
	}
}

// TestClusterLeaderKilled prints how long it takes from the leader's death to the next write, which the benchmarks
// measure.
func TestClusterLeaderKilled(t *testing.T) {
	t.Parallel()
	c := harness.NewCare(t, 3, "")
	var took []time.Duration
	for n := range 3 {
		leader, others := c.MustLeader()
		api, done, err := others[0].AdminConn()
		if err != nil {
			t.Fatal(err)
		}
		leader.Kill()
		began := time.Now()
		c.Eventually("a write goes through", func() error {
			ctx, cancel := context.WithTimeout(c.Ctx, 20*time.Second)
			defer cancel()
			_, err := api.CreateEntry(ctx, &adminv1.Entry{
				SpiffeId:  fmt.Sprintf("spiffe://%s/killed-%d-%d", harness.TrustDomain, n, time.Now().UnixNano()),
				Selectors: []string{fmt.Sprint("unix:uid:", n), "agent:kind:join_token"},
			})
			return err
		})
		took = append(took, time.Since(began).Round(time.Millisecond))
		done()
		if err := c.RestartMember(c.Ctx, leader); err != nil {
			t.Fatal(err)
		}
	}
	t.Logf("from the leader's death to the next write: %v", took)
}

// TestClusterJoinsAndLeaves lets members come and go up to a hundred times: only the original members remain.
func TestClusterJoinsAndLeaves(t *testing.T) {
	t.Parallel()
	total, atOnce := 100, 5
	if testing.Short() || harness.RaceEnabled || !harness.SlowEnabled() {
		total = 20
	}
	c := harness.NewCare(t, 3, "")
	before := c.Status(c.Members[0], "the cluster is well", well(3))
	for n := 0; n < total; n += atOnce {
		places := make([]*harness.Place, atOnce)
		tokens := make([]string, atOnce)
		var wg sync.WaitGroup
		for i := range places {
			places[i] = harness.NewPlace(t, fmt.Sprintf("guest-%d", (n+i)%17),
				"") // names are reused by different members
			tokens[i] = c.MustAdmin("token", "create", "--server")
			places[i].Configure(t, places[i].JoinFile(t, tokens[i]))
			wg.Go(func() {
				if err := places[i].RestartMember(c.Ctx, places[i].Member); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		if t.Failed() {
			t.FailNow()
		}
		if n%4 == 0 { // some before they have a vote, some after
			c.Status(c.Members[0], "the guests have their votes", well(3+atOnce))
		}
		for i, p := range places {
			at := c.Members[(n+i)%3]
			if i%2 == 0 {
				p.Process.Stop()
			}
			c.Eventually("the guest is removed", func() error {
				_, err := at.Admin(c.Ctx, harness.Bin, "cluster", "remove", p.Name())
				return err
			})
			p.Process.Kill()
		}
		// A token that admitted one admits nobody else.
		if n == 0 {
			notJoined(harness.NewPlace(t, "thief", ""), t, tokens[0], harness.ExitFailure, "was already used at",
				"Create a new token")
		}
	}
	after := c.Status(c.Members[0], "the cluster is as before", func(s *harness.ClusterStatus) bool {
		return well(3)(s)
	})
	names := func(s *harness.ClusterStatus) (out []string) {
		for _, m := range s.Members {
			out = append(out, m.ID+" "+m.Address)
		}
		slices.Sort(out)
		return out
	}
	if !slices.Equal(names(before), names(after)) {
		t.Errorf("the members were %v and are %v", names(before), names(after))
	}
	// Nor do agents and newcomers hear of those who left.
	for _, a := range parsedToken(t, c.MustAdmin("token", "create", "--agent")).Addresses {
		if !slices.ContainsFunc(c.Members, func(m *cluster.Member) bool { return m.Address == a }) {
			t.Errorf("a token names %s, which is none of the members'", a)
		}
	}
}

// TestClusterRecover brings a cluster up from one of three, and keeps the operator from doing that by mistake.
func TestClusterRecover(t *testing.T) {
	t.Parallel()
	c := harness.NewCare(t, 3, "")
	id := c.CreateEntry("-s", "unix:uid:4242", "-s", "agent:kind:join_token", "--id", "spiffe://"+harness.TrustDomain+
		"/kept")
	left, others := c.Members[1], []*cluster.Member{c.Members[0], c.Members[2]}
	c.Eventually("the member that is left has the entry", func() error {
		_, err := left.Admin(c.Ctx, harness.Bin, "entry", "show", id)
		return err
	})
	file := filepath.Join(left.Dir, "server.yaml")
	recoverBy := func(code int, stdin string, args []string, words ...string) string {
		t.Helper()
		var out bytes.Buffer
		cmd := exec.CommandContext(c.Ctx, filepath.Join(harness.Bin, "countersign"),
			append([]string{"cluster", "recover", "-c", file}, args...)...)
		cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(stdin), &out, &out
		_ = cmd.Run()
		if got := cmd.ProcessState.ExitCode(); got != code {
			t.Errorf("recover %v: exit code %d, want %d: %s", args, got, code, out.String())
		}
		for _, w := range words {
			if !strings.Contains(out.String(), w) {
				t.Errorf("recover %v: %q is not in what it said: %s", args, w, out.String())
			}
		}
		return out.String()
	}
	recoverBy(1, "ca-2\n", nil, "the member is running", "the process that uses the directory")
	for _, m := range append(others, left) {
		m.Kill()
	}
	recoverBy(1, "", nil, "confirmation does not match", "nothing was changed", "ca-1", others[0].Address, "ca-3",
		"will be removed", "split brain", "ca-2")
	recoverBy(1, "yes\n", nil, "confirmation does not match")
	recoverBy(1, "", []string{"--confirm", "ca-1"}, "confirmation does not match")
	t.Log(recoverBy(0, "ca-2\n", nil, "Recovered member ca-2", "Start the member"))
	if err := c.RestartMember(c.Ctx, left); err != nil {
		t.Fatal(err)
	}
	c.Status(left, "it leads alone", well(1))
	if out := c.Run(left, 0, "entry show "+id); !strings.Contains(out, "/kept") {
		t.Errorf("the entry is gone: %s", out)
	}
	// The others join again, with empty folders and new tokens.
	for _, m := range others {
		harness.RemoveAll(t, filepath.Join(m.Dir, "data"))
		token, err := left.Admin(c.Ctx, harness.Bin, "token", "create", "--server")
		if err != nil {
			t.Fatal(err)
		}
		p := &harness.Place{Cluster: c.Cluster, Member: m}
		harness.Change(t, filepath.Join(m.Dir, "server.yaml"), func(b []byte) []byte {
			return append(withoutLine(b, "join_token_file"), []byte(p.JoinFile(t, token))...)
		})
		if err := c.RestartMember(c.Ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	c.Status(left, "there are three again", well(3))
	if _, err := os.Stat(filepath.Join(left.Dir, "data", "member.json")); errors.Is(err, os.ErrNotExist) {
		t.Error(err)
	}
	// Try a folder that holds no member, or another member.
	file = filepath.Join(t.TempDir(), "server.yaml")
	harness.WriteFile(t, file,
		fmt.Appendf(nil, "version: 1\ntrust_domain: %s\nname: x\ndata_dir: %s\nadvertise: 127.0.0.1:1\n",
			harness.TrustDomain, filepath.Join(filepath.Dir(file), "none")))
	recoverBy(1, "", []string{"--confirm", "x"}, "contains no member data")
}

// TestClusterTwoOfOne: a copy of a member's folder does not run beside it, in one place or the other.
func TestClusterTwoOfOne(t *testing.T) {
	t.Parallel()
	c := harness.NewCare(t, 3, "")
	m := c.Members[2]
	m.Stop()
	p := harness.NewPlace(t, m.Name, filepath.Join(m.Dir, "data"))
	if err := c.RestartMember(c.Ctx, m); err != nil {
		t.Fatal(err)
	}
	p.NotStarted(t, "", harness.ExitFailure, `member "ca-3" is already running at `+m.Address,
		"is a copy of its data", "join this machine under another name")
	c.Status(c.Members[0], "the cluster is as it was", func(s *harness.ClusterStatus) bool {
		return well(3)(s) &&
			slices.ContainsFunc(s.Members, func(x harness.ClusterMember) bool {
				return x.ID == m.Name && x.Address == m.Address
			})
	})
	// A new member cannot take a name that is in use, and one cluster's folder does not work in another.
	joiner := harness.NewPlace(t, m.Name, "")
	notJoined(joiner, t, c.MustAdmin("token", "create", "--server"), harness.ExitFailure, `member "ca-3"`,
		"Choose another name", "cluster remove")
	m.Stop()
	// The copy stays out while the member is down.
	p.NotStarted(t, "", harness.ExitFailure, "will not start from this data directory")
	elsewhere := harness.NewPlace(t, m.Name, filepath.Join(m.Dir, "data"))
	elsewhere.YAML = strings.Replace(elsewhere.YAML, "trust_domain: "+harness.TrustDomain, "trust_domain: other.test",
		1)
	elsewhere.NotStarted(t, "", harness.ExitFailure, `trust domain "process.test", not "other.test"`)
}

// TestClusterRemovesTheDead: a long absent member is removed automatically, and only as long as three voters are left.
func TestClusterRemovesTheDead(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	c := harness.NewCare(t, 4, "cluster: {remove_dead_after: 1m}\n")
	c.Status(c.Members[0], "all are well", func(s *harness.ClusterStatus) bool {
		return s.Healthy && len(s.Members) == 4
	})
	c.Members[3].Kill()
	gone := func(s *harness.ClusterStatus) bool { return s.Healthy && len(s.Members) == 3 }
	for deadline := time.Now().Add(3 * time.Minute); ; {
		s, err := harness.ClusterStatusOf(c.Ctx, harness.Bin, c.Members[0])
		if err == nil && gone(s) {
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("the dead member is still there: %+v, %v", s, err)
		}
		if !harness.Pause(c.Ctx, 2*time.Second) {
			t.Fatal(c.Ctx.Err())
		}
	}
	c.Eventually("agents hear no more of it", func() error {
		if k := parsedToken(t, c.MustAdmin("token", "create", "--agent")); slices.Contains(k.Addresses,
			c.Members[3].Address) {
			return fmt.Errorf("%v", k.Addresses)
		}
		return nil
	})
}
