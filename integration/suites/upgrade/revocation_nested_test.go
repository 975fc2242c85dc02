//go:build integration

package upgrade

import (
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestSkewRevocationAtASite revokes at the main cluster. Its downstream cluster has an agent and a proxy of 0.4.0.
func TestSkewRevocationAtASite(t *testing.T) {
	t.Parallel()
	old := harness.BuildRelease(t, harness.LastCommit)
	main := harness.NewAccessWorld(t, 3, "")
	main.CreateEntry(append(main.OnlyAgent(), "--id", main.IDOf("site"), "--downstream")...)
	w := harness.NewAccessWorld(t, 1, fmt.Sprintf("ca: {upstream: {countersign: {servers: ['%s'], socket: %s}}}\n",
		main.Members[2].Address, main.Node.Socket)) // not the member that makes the report
	w.Rule("web", "db", "--allow")
	in := w.ProxyOf("db", "--inbound", w.EchoProgram())
	oldIn, health := harness.FreeAddress(t), harness.FreeAddress(t)
	w.AwaitReady(w.Launch("db", w.EnvOf("db"), filepath.Join(old, "countersign-agent"), "proxy",
		"--inbound", oldIn+"="+w.EchoProgram(), "--health", health), health)
	w.Bin = old
	w.Node = w.Agent()
	w.Bin = harness.Bin
	toNew := w.ProxyOf("web", "--outbound", in.Address+","+w.IDOf("db"))
	toOld := w.ProxyOf("web", "--outbound", oldIn+","+w.IDOf("db"))
	cut := w.Hold(toNew)

	main.MustAdmin("revocation", "create", "--id", w.IDOf("web"))
	w.AwaitCut(cut)
	w.Eventually("the old agent has renewed the SVID", toNew.Call)
	w.Must(toOld.Call())
	for words, at := range map[string]*harness.AccessWorld{
		"do not enforce it": main, "it is of 0.4.0": w, "it has proxies of 0.4.0": w,
	} {
		at.Eventually("the report says "+words, func() error {
			if out := at.MustAdmin("revocation", "show", w.IDOf("web"), "-o", "json"); !strings.Contains(out, words) {
				return errors.New(out)
			}
			return nil
		})
	}
}
