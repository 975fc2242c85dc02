//go:build integration

package upgrade

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestSkewRevocation revokes the ID of a workload whose agent is of 0.3.0, and that calls proxies of both releases.
func TestSkewRevocation(t *testing.T) {
	t.Parallel()
	old := harness.BuildRelease(t, harness.ThirdCommit)
	w := harness.NewAccessWorld(t, 1, "")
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
	cut, kept := w.Hold(toNew), w.Hold(toOld)

	w.MustAdmin("revocation", "create", "--id", w.IDOf("web"), "--reason", "key leaked")
	w.AwaitCut(cut)
	w.Eventually("the old agent has renewed the SVID", toNew.Call)
	w.Must(harness.EchoOn(kept))
	w.Must(toOld.Call())
	w.Eventually("the old agent and the old proxy are named", func() error {
		out := w.MustAdmin("revocation", "show", w.IDOf("web"), "-o", "json")
		if !strings.Contains(out, "does not support revocations") || !strings.Contains(out, "0.3.0 or earlier") {
			return errors.New(out)
		}
		return nil
	})
}
