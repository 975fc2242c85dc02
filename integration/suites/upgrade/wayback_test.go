//go:build integration

package upgrade

import (
	"context"
	"errors"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/store"
)

// proxiedCalls calls an echo server continuously through two proxies.
type proxiedCalls struct {
	w      *harness.AccessWorld
	target string

	mu      sync.Mutex // held during a call
	out, in *harness.ProxyProcess
	calls   int
}

func (p *proxiedCalls) run(ctx context.Context) {
	for harness.Pause(ctx, 10*time.Millisecond) {
		p.mu.Lock()
		err := p.out.Call()
		p.calls++
		p.mu.Unlock()
		if err != nil {
			p.w.T.Errorf("a call through the proxies failed: %v", err)
		}
	}
}

// replace starts proxies of a release, moves the calls to them, and stops the former ones, as a rollout does.
func (p *proxiedCalls) replace(bin string) {
	w := p.w
	start := func(name, direction, target string) *harness.ProxyProcess {
		x := &harness.ProxyProcess{Address: harness.FreeAddress(w.T), Health: harness.FreeAddress(w.T)}
		x.Process = w.Launch(name, w.EnvOf(name), filepath.Join(bin, "countersign-agent"), "proxy",
			direction, x.Address+"="+target, "--health", x.Health, "--drain", "1s", "--same-user")
		w.AwaitReady(x.Process, x.Health)
		return x
	}
	in := start("db", "--inbound", p.target)
	out := start("web", "--outbound", in.Address+","+w.IDOf("db"))
	p.mu.Lock()
	p.out, p.in, out, in = out, in, p.out, p.in
	p.mu.Unlock()
	if out != nil {
		out.Stop()
		in.Stop()
	}
}

// TestWayBack upgrades members, an agent and proxies under load with the level held, and returns them all to the last
// release. Then it upgrades the members again, and finishes the upgrade.
func TestWayBack(t *testing.T) {
	t.Parallel()
	last := harness.BuildRelease(t, harness.LastCommit)
	newLevel := harness.LastLevel < store.Level // otherwise there is nothing to hold or to finish
	w := harness.NewAccessWorld(t, 3, "", func(c *cluster.Cluster) { c.Bin = last })
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/me")...)
	w.Rule("web", "db", "--allow")
	for _, m := range w.Members {
		harness.UntilVoter(t, w.World, m.Name)
	}
	f := &harness.Faults{World: w.World, Agent: w.Node, Load: harness.StartLoad(w.World, w.Node)}
	proxies := &proxiedCalls{w: w, target: w.EchoProgram()}
	proxies.replace(last)
	f.Load.Wg.Go(func() { proxies.run(f.Load.Ctx) })
	swapAgent := func(bin string) {
		f.Load.Agent.Down()
		w.Node.Stop()
		w.Bin = bin
		w.Must(w.RestartAgent(w.Ctx, w.Node))
		f.Load.Agent.Up(f.Load.Ctx)
		f.Progress()
	}
	a, b, c := w.Members[0], w.Members[1], w.Members[2]
	says := func(command, want string) {
		t.Helper()
		w.Eventually(command+" says "+want, func() error {
			r := w.Countersign(nil, append(strings.Fields(command), "--socket", a.Socket)...)
			if said := strings.Join(strings.Fields(r.Out+r.Errs), " "); !strings.Contains(said, want) {
				return errors.New(said)
			}
			return nil
		})
	}

	c.Env = append(c.Env, "COUNTERSIGN_HOLD_LEVEL=true") // on one member only, and also under the last release
	f.Swap(t, a, harness.Bin)
	f.Swap(t, b, harness.Bin)
	if newLevel {
		says("cluster finish-upgrade", "an older release runs on ca-3")
	}
	f.Swap(t, c, harness.Bin)
	swapAgent(harness.Bin)
	proxies.replace(harness.Bin)
	if newLevel {
		says("cluster status", "Upgrade held by: ca-3. To finish the upgrade, which rules out a rollback, run: "+
			"countersign cluster finish-upgrade")
		says("check", "held by cluster.hold_level on ca-3")
	}
	w.Rule("cron", "db", "--allow")
	w.MustAdmin("revocation", "create", "--id", w.IDOf("stolen"))
	f.Check(t)

	f.Stand(b).Down()
	b.Kill() // a bad release may not stop in order
	w.Bin = last
	f.Restart(t, b)
	f.Swap(t, a, last)
	f.Swap(t, c, last)
	swapAgent(last)
	proxies.replace(last)
	levelIs(f, a, last, harness.LastLevel)
	says("revocation list", w.IDOf("stolen"))
	f.Check(t)

	// The rule that the new release stored still counts, and the returned agent and proxy follow a later deny.
	cron := w.ProxyOf("cron", "--outbound", proxies.in.Address+","+w.IDOf("db"))
	open := w.Hold(cron)
	w.Rule("cron", "db", "--deny")
	w.AwaitCut(open)

	for _, m := range w.Members {
		f.Swap(t, m, harness.Bin)
	}
	if newLevel {
		says("cluster finish-upgrade", "Raised the cluster's feature level from")
	}
	levelIs(f, c, harness.Bin, store.Level)
	says("cluster finish-upgrade", "already")
	f.Progress()
	f.Load.Stop()
	f.Load.Wg.Wait()
	f.Check(t)
	if proxies.calls == 0 {
		t.Error("no call went through the proxies")
	}
}
