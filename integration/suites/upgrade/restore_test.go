//go:build integration

package upgrade

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/store"
)

// TestRestoreWithTheLastRelease goes back by a backup, as one must after the level has risen. The upgraded agent and
// proxies hold a revocation of the lost history, and nothing is done to them.
func TestRestoreWithTheLastRelease(t *testing.T) {
	t.Parallel()
	last := harness.BuildRelease(t, harness.LastCommit)
	for name, keep := range map[string]bool{"with revocations": true, "without revocations": false} {
		t.Run(name, func(t *testing.T) { restoreWith(t, last, keep) })
	}
}

func restoreWith(t *testing.T, last string, keepRevocations bool) {
	key, file, raw := filepath.Join(t.TempDir(), "key"), filepath.Join(t.TempDir(), "backup"), make([]byte, 32)
	rand.Read(raw)
	harness.WriteFile(t, key, raw)
	w := harness.NewAccessWorld(t, 1, "backup: {key: 'file:"+key+"'}\n", func(c *cluster.Cluster) { c.Bin = last })
	m, f := w.Members[0], &harness.Faults{World: w.World}
	levelIs(f, m, last, harness.LastLevel)
	w.Rule("web", "db", "--allow")
	w.MustAdmin("backup", "save", file)

	m.Stop()
	w.Node.Stop()
	w.Bin = harness.Bin
	w.Must(w.RestartMember(w.Ctx, m))
	w.Must(w.RestartAgent(w.Ctx, w.Node))
	finishUpgrade(f, harness.Bin, harness.LastLevel, store.Level)
	in := w.ProxyOf("db", "--inbound", w.EchoProgram())
	out := w.ProxyOf("web", "--outbound", in.Address+","+w.IDOf("db"))
	revoke := func() {
		open := w.Hold(out)
		w.MustAdmin("revocation", "create", "--id", w.IDOf("web"))
		w.AwaitCut(open)
		w.Eventually("the owner has a new SVID", out.Call)
	}
	revoke()

	m.Stop()
	data := filepath.Join(m.Dir, "data")
	kept, err := os.ReadFile(filepath.Join(data, revocation.FileName))
	w.Must(err)
	w.Must(os.RemoveAll(data))
	if keepRevocations {
		w.Must(os.Mkdir(data, 0o700))
		harness.WriteFile(t, filepath.Join(data, revocation.FileName), kept)
	}
	w.Bin = last
	_, err = m.Admin(w.Ctx, last, "backup", "restore", file, "-c", filepath.Join(m.Dir, "server.yaml"))
	w.Must(err)
	w.Must(w.RestartMember(w.Ctx, m))
	if list := w.MustAdmin("revocation", "list"); strings.Contains(list, w.IDOf("web")) != keepRevocations {
		t.Errorf("the revocations are %q, want the kept one among them: %t", list, keepRevocations)
	}

	revoke() // it covers the marks of the lost history
	open := w.Hold(out)
	w.Rule("web", "db", "--deny")
	w.AwaitCut(open)
}
