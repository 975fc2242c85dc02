//go:build integration

package mesh

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/task/retry"
)

// callLoad makes new connections through a proxy until it is stopped.
type callLoad struct {
	ok, failed atomic.Int64
	firstError atomic.Pointer[error]
	stop       func()
}

func loadOn(w *harness.AccessWorld, out *harness.ProxyProcess) *callLoad {
	ctx, cancel := context.WithCancel(w.Ctx)
	var callers sync.WaitGroup
	l := &callLoad{stop: func() { cancel(); callers.Wait() }}
	w.T.Cleanup(l.stop)
	for range 4 {
		callers.Go(func() {
			for retry.Sleep(ctx, 15*time.Millisecond) {
				if err := out.Call(); err != nil {
					l.firstError.CompareAndSwap(nil,
						new(fmt.Errorf("at %s: %w", time.Now().Format(time.StampMilli), err)))
					l.failed.Add(1)
				} else {
					l.ok.Add(1)
				}
			}
		})
	}
	return l
}

// grows waits for fifty more calls in a count.
func grows(w *harness.AccessWorld, n *atomic.Int64) {
	w.T.Helper()
	want := n.Load() + 50
	w.Eventually("more calls", func() error {
		if n.Load() < want {
			return fmt.Errorf("%d of %d", n.Load(), want)
		}
		return nil
	})
}

// reaches waits until one of a proxy's metrics has at least this value, and returns it.
func reaches(w *harness.AccessWorld, p *harness.ProxyProcess, name string, least float64) (got float64) {
	w.T.Helper()
	w.Eventually(name+" of "+p.Service, func() error {
		if got, _ = w.Metric(p.Health, "countersign_proxy_"+name); got < least {
			return fmt.Errorf("got %v, want %v", got, least)
		}
		return nil
	})
	return got
}

// TestAccessUnderLoad replaces the root, the agent and a member. No new connection fails, and an old one stays open.
func TestAccessUnderLoad(t *testing.T) {
	t.Parallel()
	w := harness.NewAccessWorld(t, 3, "x509_ttl: 20s\njwt_ttl: 10s\nmax_staleness: 1m\n")
	w.Rule("web", "db", "--allow")
	web, db := w.Link("web", "db", w.EchoProgram())
	open, load := w.Hold(web), loadOn(w, web)
	unharmed := func(by string) {
		t.Helper()
		if grows(w, &load.ok); load.failed.Load() > 0 {
			t.Fatalf("%s: %d calls failed, the first %v", by, load.failed.Load(), *load.firstError.Load())
		}
		if err := harness.EchoOn(open); err != nil {
			t.Fatalf("%s: the old connection: %v", by, err)
		}
	}
	for _, end := range []func(*cluster.Process){(*cluster.Process).Stop, (*cluster.Process).Kill} {
		end(w.Node.Process)
		unharmed("the agent's end")
		w.Must(w.RestartAgent(w.Ctx, w.Node))
		reaches(w, db, "agent_connected", 1)
		unharmed("the agent's return")
	}
	w.MustAdmin("bundle", "rotate", "--watch")
	unharmed("a new root")
	w.ConnectedTo().Kill()
	unharmed("the loss of the agent's member")
	t.Logf("%d connections, none failed", load.ok.Load())

	w.Eventually("a leader", func() error { _, err := w.Admin(w.Ctx, "intention", "list"); return err })
	w.Rule("*", "db", "--deny")
	w.AwaitCut(open)
}

// TestAccessCompromised revokes a tainted root: new connections go on, and those that rest on it are closed.
func TestAccessCompromised(t *testing.T) {
	t.Parallel()
	w := harness.NewAccessWorld(t, 1, "")
	w.Rule("web", "db", "--allow")
	web, _ := w.Link("web", "db", w.EchoProgram())
	open, load := w.Hold(web), loadOn(w, web)
	w.MustAdmin("authority", "taint", "--now", "--watch")
	w.AwaitCut(open)
	if grows(w, &load.ok); load.failed.Load() > 4 { // each of the four callers may have had one open
		t.Errorf("%d calls failed, the first %v", load.failed.Load(), *load.firstError.Load())
	}
}

// TestAccessProxyEnds kills each proxy under load, and then drains one.
func TestAccessProxyEnds(t *testing.T) {
	t.Parallel()
	w := harness.NewAccessWorld(t, 1, "")
	w.Rule("*", "db", "--allow")
	w.Rule("lab", "db", "--deny")
	web, db := w.Link("web", "db", w.EchoProgram(), "--drain", "1h")
	toDB := db.Address + "," + w.IDOf("db")
	load, denied := loadOn(w, web), loadOn(w, w.ProxyOf("lab", "--outbound", toDB))
	for _, p := range []*harness.ProxyProcess{db, web} {
		open := w.Hold(web)
		p.Kill()
		w.AwaitCut(open)
		w.IsRefused(web, "without the proxy of "+p.Service)
		w.MustStartProxy(p)
		grows(w, &load.ok)
	}
	load.stop()
	if denied.stop(); denied.ok.Load() > 0 || denied.failed.Load() == 0 {
		t.Errorf("the denied caller got through %d times and failed %d times", denied.ok.Load(), denied.failed.Load())
	}

	ofWeb, ofJob := w.Hold(web), w.Hold(w.ProxyOf("job", "--outbound", toDB))
	db.Signal(syscall.SIGTERM)
	w.NotReady(db.Health, "stopping")
	w.AwaitDrain(db)
	deny := w.Rule("web", "db", "--deny")
	w.AwaitCut(ofWeb)
	w.Must(harness.EchoOn(ofJob))
	db.Signal(syscall.SIGTERM)
	w.AwaitCut(ofJob)
	if <-db.Done(); db.Code() != 0 {
		t.Errorf("exit code %d", db.Code())
	}
	w.OnRecord("refused", deny, `"cut"`)
}

// TestAccessAway: the last rules count until the destination's SVID ends, and no longer. The callers' SVIDs last an
// hour.
func TestAccessAway(t *testing.T) {
	t.Parallel()
	for _, who := range []string{"agent", "members"} {
		t.Run(who, func(t *testing.T) {
			t.Parallel()
			w := harness.NewAccessWorld(t, 1, "")
			w.CreateEntry("-s", "k8s:cluster:test", "-s", "k8s:ns:shop", "-s", "k8s:sa:db", "--id", w.IDOf("db"),
				"--x509-ttl", "12s")
			w.Rule("web", "db", "--allow")
			web, db := w.Link("web", "db", w.EchoProgram())
			lab, open := w.ProxyOf("lab", "--outbound", db.Address+","+w.IDOf("db")), w.Hold(web)
			away, back := w.Node.Process, func() error { return w.RestartAgent(w.Ctx, w.Node) }
			if m := w.Members[0]; who == "members" {
				away, back = m.Process, func() error { return w.RestartMember(w.Ctx, m) }
			}
			away.Kill()
			w.Must(errors.Join(web.Call(), harness.EchoOn(open)))
			w.IsRefused(lab, "without a rule")
			ends := time.Unix(int64(reaches(w, db, "rules_not_after_timestamp_seconds", 1)), 0)
			if w.AwaitCut(open); time.Now().Before(ends) {
				t.Errorf("the connection was closed %s before the SVID's end", time.Until(ends))
			}
			w.IsRefused(web, "after the SVID's end")
			w.NotReady(db.Health)

			w.Must(back())
			w.Eventually("calls get through again", web.Call)
			w.OnRecord("refused", w.IDOf("lab"), "no rule allows it") // from the time of the outage
			w.IsRefused(lab, "after the outage")
		})
	}
}

// TestAccessFederated: a rule for a foreign name counts only while the destination federates with its trust domain.
func TestAccessFederated(t *testing.T) {
	t.Parallel()
	domain := func(name string) *harness.AccessWorld {
		public := harness.FreeAddress(t)
		return harness.NewAccessWorld(t, 1,
			fmt.Sprintf("public: {listen: %q, url: %q}\noidc: {off: true}\n", public, "https://"+public),
			func(c *cluster.Cluster) { c.TrustDomain = name })
	}
	federate := func(w *harness.AccessWorld, name string, with *harness.AccessWorld) string {
		return w.CreateEntry("-s", "k8s:cluster:test", "-s", "k8s:ns:shop", "-s", "k8s:sa:"+name, "--id", w.IDOf(name),
			"--federates-with", with.TrustDomain)
	}
	home, partner := domain("home.test"), domain("partner.test")
	answer := partner.MustAdmin("federation", "accept", home.MustAdmin("federation", "invite"))
	federate(partner, "web", home)
	federate(partner, "lab", home)
	home.MustAdmin("intention", "create", "--from", partner.IDOf("web"), "--to", home.IDOf("db"), "--allow")
	home.Rule("lab", "db", "--allow")
	db := home.ProxyOf("db", "--inbound", home.EchoProgram())
	toDB := db.Address + "," + home.IDOf("db")
	web := partner.ProxyOf("web", "--outbound", toDB)
	home.IsRefused(web, "from an unknown trust domain")
	home.MustAdmin("federation", "accept", "--no-token", answer)
	home.IsRefused(web, "from a trust domain that the destination's entry does not name")
	reaches(home, db, `handshake_failures_total{direction="inbound"}`, 2)

	entry := federate(home, "db", partner)
	open := home.Hold(web)
	home.IsRefused(partner.ProxyOf("lab", "--outbound", toDB), "by the rule of the same path in another trust domain")
	home.IsRefused(partner.ProxyOf("web", "--outbound", db.Address+","+partner.IDOf("db")), "to the wrong name")
	home.MustAdmin("entry", "delete", entry)
	home.AwaitCut(open)
	home.IsRefused(web, "after the federation's end")
}

// TestAccessRestored restores an older backup under a running agent and its proxies, twice. The backup's rules count,
// and so do later changes.
func TestAccessRestored(t *testing.T) {
	t.Parallel()
	key := filepath.Join(t.TempDir(), "key")
	harness.WriteFile(t, key, []byte(rand.Text() + rand.Text())[:32])
	w := harness.NewAccessWorld(t, 1, "backup: {key: 'file:"+key+"'}\n")
	m, file := w.Members[0], filepath.Join(w.Dir, "backup")
	w.Rule("web", "db", "--allow")
	w.Rule("job", "db", "--allow")
	web, db := w.Link("web", "db", w.EchoProgram())
	toDB := db.Address + "," + w.IDOf("db")
	lab, ofJob := w.ProxyOf("lab", "--outbound", toDB), w.Hold(w.ProxyOf("job", "--outbound", toDB))
	w.MustAdmin("backup", "save", file)
	denyWeb := func() string {
		open, deny := w.Hold(web), w.Rule("web", "db", "--deny")
		w.AwaitCut(open)
		return deny
	}
	denyWeb()
	for range 2 {
		w.Rule("lab", "db", "--allow")
		ofLab := w.Hold(lab)
		m.Kill()
		w.Must(os.RemoveAll(filepath.Join(m.Dir, "data")))
		_, err := m.Admin(w.Ctx, harness.Bin, "backup", "restore", file, "-c", filepath.Join(m.Dir, "server.yaml"))
		w.Must(err)
		w.Must(w.RestartMember(w.Ctx, m))
		w.AwaitCut(ofLab)
		w.OnRecord("refused", denyWeb(), `"cut"`)
		w.Must(harness.EchoOn(ofJob))
		nextSecond := time.Now().Truncate(time.Second).Add(time.Second) // a restore's revisions come from the clock
		time.Sleep(time.Until(nextSecond))
	}
}

// TestAccessIdentityLost deletes a destination's only entry. The cut is on record all the same.
func TestAccessIdentityLost(t *testing.T) {
	t.Parallel()
	w := harness.NewAccessWorld(t, 1, "")
	entry := w.CreateEntry(append(harness.UIDSelectors(), "--id", w.IDOf("db"))...)
	in, health := harness.FreeAddress(t), harness.FreeAddress(t)
	db := w.Launch("db", nil, filepath.Join(harness.Bin, "countersign-agent"), "proxy", "--endpoint", w.Node.Endpoint(),
		"--inbound", in+"="+w.EchoProgram(), "--health", health)
	w.AwaitReady(db, health)
	allow := w.Rule("*", "db", "--allow")
	w.CreateEntry("-s", "k8s:cluster:test", "-s", "k8s:ns:shop", "-s", "k8s:sa:web", "--id", w.IDOf("web"))
	open := w.Hold(w.ProxyOf("web", "--outbound", in+","+w.IDOf("db"), "--id", w.IDOf("web")))
	w.MustAdmin("entry", "delete", entry)
	w.AwaitCut(open)
	w.OnRecord("refused", w.IDOf("db"), `"cut"`)
	db.Stop()
	w.OnRecord("ok", allow)
}

// TestAccessManyRules brings a large set of many parts to one proxy, and then one more rule. COUNTERSIGN_RULES=100000
// takes over a minute.
func TestAccessManyRules(t *testing.T) {
	rules := 4000
	if n, err := strconv.Atoi(os.Getenv("COUNTERSIGN_RULES")); err == nil {
		rules = n
	}
	w := harness.NewAccessWorld(t, 1, "")
	conn, err := grpc.NewClient("unix:"+w.Members[0].Socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	w.Must(err)
	defer conn.Close()
	began := time.Now()
	lap := func(what string) { t.Logf("%s: %s", what, time.Since(began)); began = time.Now() }
	g, ctx := errgroup.WithContext(w.Ctx)
	g.SetLimit(128)
	for i := range rules {
		g.Go(func() error {
			_, err := adminv1.NewIntentionsClient(conn).CreateIntention(ctx, &adminv1.PutIntentionRequest{
				Intention: &meshv1.Intention{From: w.IDOf(fmt.Sprint("web-", i)), To: w.IDOf("db"), Action: "allow"},
			})
			return err
		})
	}
	w.Must(g.Wait())
	lap("created")
	web, db := w.Link(fmt.Sprint("web-", rules-1), "db", w.EchoProgram())
	lap("the proxies are ready")
	reaches(w, db, "rules", float64(rules))
	w.IsRefused(w.ProxyOf("lab", "--outbound", db.Address+","+w.IDOf("db")), "without a rule")
	open := w.Hold(web)
	lap("called")
	w.Rule("*", "db", "--deny")
	w.AwaitCut(open)
	lap("denied and cut")
	memory, _ := w.Metric(db.Health, "process_resident_memory_bytes")
	t.Logf("the proxy has %.0f MiB", memory/(1<<20))
}
