//go:build integration

package integration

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
	"countersign.io/countersign/internal/retry"
)

// callLoad makes new connections through a proxy until it is stopped.
type callLoad struct {
	ok, failed atomic.Int64
	firstError atomic.Pointer[error]
	stop       func()
}

func (w *accessWorld) loadOn(out *proxyProcess) *callLoad {
	ctx, cancel := context.WithCancel(w.ctx)
	var callers sync.WaitGroup
	l := &callLoad{stop: func() { cancel(); callers.Wait() }}
	w.t.Cleanup(l.stop)
	for range 4 {
		callers.Go(func() {
			for retry.Sleep(ctx, 15*time.Millisecond) {
				if err := out.call(); err != nil {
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
func (w *accessWorld) grows(n *atomic.Int64) {
	w.t.Helper()
	want := n.Load() + 50
	w.eventually("more calls", func() error {
		if n.Load() < want {
			return fmt.Errorf("%d of %d", n.Load(), want)
		}
		return nil
	})
}

// reaches waits until one of a proxy's metrics has at least this value, and returns it.
func (w *accessWorld) reaches(p *proxyProcess, name string, least float64) (got float64) {
	w.t.Helper()
	w.eventually(name+" of "+p.name, func() error {
		if got, _ = w.metric(p.health, "countersign_proxy_"+name); got < least {
			return fmt.Errorf("got %v, want %v", got, least)
		}
		return nil
	})
	return got
}

// TestAccessUnderLoad replaces the root, the agent and a member. No new connection fails, and an old one stays open.
func TestAccessUnderLoad(t *testing.T) {
	t.Parallel()
	w := newAccessWorld(t, 3, "x509_ttl: 20s\njwt_ttl: 10s\nmax_staleness: 1m\n")
	w.rule("web", "db", "--allow")
	web, db := w.link("web", "db", w.echoProgram())
	open, load := w.hold(web), w.loadOn(web)
	unharmed := func(by string) {
		t.Helper()
		if w.grows(&load.ok); load.failed.Load() > 0 {
			t.Fatalf("%s: %d calls failed, the first %v", by, load.failed.Load(), *load.firstError.Load())
		}
		if err := echoOn(open); err != nil {
			t.Fatalf("%s: the old connection: %v", by, err)
		}
	}
	for _, end := range []func(*cluster.Process){(*cluster.Process).Stop, (*cluster.Process).Kill} {
		end(w.node.Process)
		unharmed("the agent's end")
		w.must(w.RestartAgent(w.ctx, w.node))
		w.reaches(db, "agent_connected", 1)
		unharmed("the agent's return")
	}
	w.admin("bundle", "rotate", "--watch")
	unharmed("a new root")
	w.connectedTo().Kill()
	unharmed("the loss of the agent's member")
	t.Logf("%d connections, none failed", load.ok.Load())

	w.eventually("a leader", func() error { _, err := w.Admin(w.ctx, "intention", "list"); return err })
	w.rule("*", "db", "--deny")
	w.awaitCut(open)
}

// TestAccessCompromised revokes a tainted root: new connections go on, and those that rest on it are closed.
func TestAccessCompromised(t *testing.T) {
	t.Parallel()
	w := newAccessWorld(t, 1, "")
	w.rule("web", "db", "--allow")
	web, _ := w.link("web", "db", w.echoProgram())
	open, load := w.hold(web), w.loadOn(web)
	w.admin("authority", "taint", "--now", "--watch")
	w.awaitCut(open)
	if w.grows(&load.ok); load.failed.Load() > 4 { // each of the four callers may have had one open
		t.Errorf("%d calls failed, the first %v", load.failed.Load(), *load.firstError.Load())
	}
}

// TestAccessProxyEnds kills each proxy under load, and then drains one.
func TestAccessProxyEnds(t *testing.T) {
	t.Parallel()
	w := newAccessWorld(t, 1, "")
	w.rule("*", "db", "--allow")
	w.rule("lab", "db", "--deny")
	web, db := w.link("web", "db", w.echoProgram(), "--drain", "1h")
	toDB := db.address + "," + w.idOf("db")
	load, denied := w.loadOn(web), w.loadOn(w.proxyOf("lab", "--outbound", toDB))
	for _, p := range []*proxyProcess{db, web} {
		open := w.hold(web)
		p.Kill()
		w.awaitCut(open)
		w.isRefused(web, "without the proxy of "+p.name)
		w.startProxy(p)
		w.grows(&load.ok)
	}
	load.stop()
	if denied.stop(); denied.ok.Load() > 0 || denied.failed.Load() == 0 {
		t.Errorf("the denied caller got through %d times and failed %d times", denied.ok.Load(), denied.failed.Load())
	}

	ofWeb, ofJob := w.hold(web), w.hold(w.proxyOf("job", "--outbound", toDB))
	db.Signal(syscall.SIGTERM)
	w.notReady(db.health, "stopping")
	w.awaitDrain(db)
	deny := w.rule("web", "db", "--deny")
	w.awaitCut(ofWeb)
	w.must(echoOn(ofJob))
	db.Signal(syscall.SIGTERM)
	w.awaitCut(ofJob)
	if <-db.Done(); db.Code() != 0 {
		t.Errorf("exit code %d", db.Code())
	}
	w.onRecord("refused", deny, `"cut"`)
}

// TestAccessAway: the last rules count until the destination's SVID ends, and no longer. The callers' SVIDs last an
// hour.
func TestAccessAway(t *testing.T) {
	t.Parallel()
	for _, who := range []string{"agent", "members"} {
		t.Run(who, func(t *testing.T) {
			t.Parallel()
			w := newAccessWorld(t, 1, "")
			w.createEntry("-s", "k8s:cluster:test", "-s", "k8s:ns:shop", "-s", "k8s:sa:db", "--id", w.idOf("db"),
				"--x509-ttl", "12s")
			w.rule("web", "db", "--allow")
			web, db := w.link("web", "db", w.echoProgram())
			lab, open := w.proxyOf("lab", "--outbound", db.address+","+w.idOf("db")), w.hold(web)
			away, back := w.node.Process, func() error { return w.RestartAgent(w.ctx, w.node) }
			if m := w.Members[0]; who == "members" {
				away, back = m.Process, func() error { return w.RestartMember(w.ctx, m) }
			}
			away.Kill()
			w.must(errors.Join(web.call(), echoOn(open)))
			w.isRefused(lab, "without a rule")
			ends := time.Unix(int64(w.reaches(db, "rules_not_after_timestamp_seconds", 1)), 0)
			if w.awaitCut(open); time.Now().Before(ends) {
				t.Errorf("the connection was closed %s before the SVID's end", time.Until(ends))
			}
			w.isRefused(web, "after the SVID's end")
			w.notReady(db.health)

			w.must(back())
			w.eventually("calls get through again", web.call)
			w.onRecord("refused", w.idOf("lab"), "no rule allows it") // from the time of the outage
			w.isRefused(lab, "after the outage")
		})
	}
}

// TestAccessFederated: a rule for a foreign name counts only while the destination federates with its trust domain.
func TestAccessFederated(t *testing.T) {
	t.Parallel()
	domain := func(name string) *accessWorld {
		public := freeAddress(t)
		return newAccessWorld(t, 1,
			fmt.Sprintf("public: {listen: %q, url: %q}\noidc: {off: true}\n", public, "https://"+public),
			func(c *cluster.Cluster) { c.TrustDomain = name })
	}
	federate := func(w *accessWorld, name string, with *accessWorld) string {
		return w.createEntry("-s", "k8s:cluster:test", "-s", "k8s:ns:shop", "-s", "k8s:sa:"+name, "--id", w.idOf(name),
			"--federates-with", with.TrustDomain)
	}
	home, partner := domain("home.test"), domain("partner.test")
	answer := partner.admin("federation", "accept", home.admin("federation", "invite"))
	federate(partner, "web", home)
	federate(partner, "lab", home)
	home.admin("intention", "create", "--from", partner.idOf("web"), "--to", home.idOf("db"), "--allow")
	home.rule("lab", "db", "--allow")
	db := home.proxyOf("db", "--inbound", home.echoProgram())
	toDB := db.address + "," + home.idOf("db")
	web := partner.proxyOf("web", "--outbound", toDB)
	home.isRefused(web, "from an unknown trust domain")
	home.admin("federation", "accept", "--no-token", answer)
	home.isRefused(web, "from a trust domain that the destination's entry does not name")
	home.reaches(db, `handshake_failures_total{direction="inbound"}`, 2)

	entry := federate(home, "db", partner)
	open := home.hold(web)
	home.isRefused(partner.proxyOf("lab", "--outbound", toDB), "by the rule of the same path in another trust domain")
	home.isRefused(partner.proxyOf("web", "--outbound", db.address+","+partner.idOf("db")), "to the wrong name")
	home.admin("entry", "delete", entry)
	home.awaitCut(open)
	home.isRefused(web, "after the federation's end")
}

// TestAccessRestored restores an older backup under a running agent and its proxies, twice. The backup's rules count,
// and so do later changes.
func TestAccessRestored(t *testing.T) {
	t.Parallel()
	key := filepath.Join(t.TempDir(), "key")
	writeFile(t, key, []byte(rand.Text() + rand.Text())[:32])
	w := newAccessWorld(t, 1, "backup: {key: 'file:"+key+"'}\n")
	m, file := w.Members[0], filepath.Join(w.Dir, "backup")
	w.rule("web", "db", "--allow")
	w.rule("job", "db", "--allow")
	web, db := w.link("web", "db", w.echoProgram())
	toDB := db.address + "," + w.idOf("db")
	lab, ofJob := w.proxyOf("lab", "--outbound", toDB), w.hold(w.proxyOf("job", "--outbound", toDB))
	w.admin("backup", "save", file)
	denyWeb := func() string {
		open, deny := w.hold(web), w.rule("web", "db", "--deny")
		w.awaitCut(open)
		return deny
	}
	denyWeb()
	for range 2 {
		w.rule("lab", "db", "--allow")
		ofLab := w.hold(lab)
		m.Kill()
		w.must(os.RemoveAll(filepath.Join(m.Dir, "data")))
		_, err := m.Admin(w.ctx, bin, "backup", "restore", file, "-c", filepath.Join(m.Dir, "server.yaml"))
		w.must(err)
		w.must(w.RestartMember(w.ctx, m))
		w.awaitCut(ofLab)
		w.onRecord("refused", denyWeb(), `"cut"`)
		w.must(echoOn(ofJob))
		nextSecond := time.Now().Truncate(time.Second).Add(time.Second) // a restore's revisions come from the clock
		time.Sleep(time.Until(nextSecond))
	}
}

// TestAccessIdentityLost deletes a destination's only entry. The cut is on record all the same.
func TestAccessIdentityLost(t *testing.T) {
	t.Parallel()
	w := newAccessWorld(t, 1, "")
	entry := w.createEntry(append(uidSelectors(), "--id", w.idOf("db"))...)
	in, health := freeAddress(t), freeAddress(t)
	db := w.launch("db", nil, filepath.Join(bin, "countersign-agent"), "proxy", "--endpoint", w.node.Endpoint(),
		"--inbound", in+"="+w.echoProgram(), "--health", health)
	w.awaitReady(db, health)
	allow := w.rule("*", "db", "--allow")
	w.createEntry("-s", "k8s:cluster:test", "-s", "k8s:ns:shop", "-s", "k8s:sa:web", "--id", w.idOf("web"))
	open := w.hold(w.proxyOf("web", "--outbound", in+","+w.idOf("db"), "--id", w.idOf("web")))
	w.admin("entry", "delete", entry)
	w.awaitCut(open)
	w.onRecord("refused", w.idOf("db"), `"cut"`)
	db.Stop()
	w.onRecord("ok", allow)
}

// TestAccessManyRules brings a large set of many parts to one proxy, and then one more rule. COUNTERSIGN_RULES=100000
// takes over a minute.
func TestAccessManyRules(t *testing.T) {
	rules := 4000
	if n, err := strconv.Atoi(os.Getenv("COUNTERSIGN_RULES")); err == nil {
		rules = n
	}
	w := newAccessWorld(t, 1, "")
	conn, err := grpc.NewClient("unix:"+w.Members[0].Socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	w.must(err)
	defer conn.Close()
	began := time.Now()
	lap := func(what string) { t.Logf("%s: %s", what, time.Since(began)); began = time.Now() }
	g, ctx := errgroup.WithContext(w.ctx)
	g.SetLimit(128)
	for i := range rules {
		g.Go(func() error {
			_, err := adminv1.NewIntentionsClient(conn).CreateIntention(ctx, &adminv1.PutIntentionRequest{
				Intention: &meshv1.Intention{From: w.idOf(fmt.Sprint("web-", i)), To: w.idOf("db"), Action: "allow"},
			})
			return err
		})
	}
	w.must(g.Wait())
	lap("created")
	web, db := w.link(fmt.Sprint("web-", rules-1), "db", w.echoProgram())
	lap("the proxies are ready")
	w.reaches(db, "rules", float64(rules))
	w.isRefused(w.proxyOf("lab", "--outbound", db.address+","+w.idOf("db")), "without a rule")
	open := w.hold(web)
	lap("called")
	w.rule("*", "db", "--deny")
	w.awaitCut(open)
	lap("denied and cut")
	memory, _ := w.metric(db.health, "process_resident_memory_bytes")
	t.Logf("the proxy has %.0f MiB", memory/(1<<20))
}

// TestSkewAccess starts proxies beside an agent and a member of the first release, and upgrades those under them.
func TestSkewAccess(t *testing.T) {
	t.Parallel()
	old := buildOld(t)
	w := newAccessWorld(t, 1, "", func(c *cluster.Cluster) { c.Bin = old })
	in, health := freeAddress(t), freeAddress(t)
	db := w.launch("db", w.envOf("db"), filepath.Join(bin, "countersign-agent"), "proxy",
		"--inbound", in+"="+w.echoProgram(), "--health", health)
	web := w.proxyOf("web", "--outbound", in+","+w.idOf("db")) // is ready without rules
	w.notReady(health, "upgrade the agent")
	w.isRefused(web, "with an old agent")

	w.Bin = bin
	w.node.Stop()
	w.must(w.RestartAgent(w.ctx, w.node))
	w.notReady(health, "a member of this version")
	w.isRefused(web, "with an old member")

	w.Members[0].Stop()
	w.must(w.RestartMember(w.ctx, w.Members[0]))
	w.awaitReady(db, health)
	w.eventually("the cluster takes rules", func() error {
		_, err := w.Admin(w.ctx, "intention", "create", "--from", w.idOf("web"), "--to", w.idOf("db"), "--allow")
		return err
	})
	w.eventually("a call gets through", web.call)
}
