//go:build integration

package upgrade

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestSkewRevocationAtASite revokes at the main cluster. Its downstream cluster has an agent and a proxy of 0.4.0.
func TestSkewRevocationAtASite(t *testing.T) {
	t.Parallel()
	old := harness.BuildRelease(t, harness.FourthCommit)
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
		"the revocation is not enforced by": main, "it runs 0.4.0": w, "it has proxies that run 0.4.0": w,
	} {
		at.Eventually("the report says "+words, func() error {
			if out := at.MustAdmin("revocation", "show", w.IDOf("web"), "-o", "json"); !strings.Contains(out, words) {
				return errors.New(out)
			}
			return nil
		})
	}
}

// TestSkewNestedMembers revokes while one of two nested clusters is of 0.4.0, and then upgrades that one.
func TestSkewNestedMembers(t *testing.T) {
	t.Parallel()
	old := harness.BuildRelease(t, harness.FourthCommit)
	for older, newer := range map[string]string{"main": "site", "site": "main"} {
		t.Run("old "+older, func(t *testing.T) {
			bin := map[string]string{older: old, newer: harness.Bin}
			main, site := nestedClusters(t, bin["main"], bin["site"])
			id := "spiffe://" + main.TrustDomain
			worlds := map[string]*harness.World{"main": main, "site": site}
			main.MustAdmin("revocation", "create", "--id", id+"/web")
			const finding = "does not receive"
			awaitWords(worlds[newer], finding, true, "check", "-o", "json")

			w := worlds[older]
			upgradeAndHold(w)
			awaitWords(w, "accept the SVIDs of the cluster's pods until they expire", true, "kube", "delete", "test")
			awaitWords(worlds[newer], finding, true, "check", "-o", "json")
			w.MustAdmin("cluster", "finish-upgrade")
			awaitWords(site, "/web", true, "revocation", "list")
			awaitWords(main, "Up to date:", true, "revocation", "show", id+"/web")
			for _, w := range worlds {
				awaitWords(w, finding, false, "check", "-o", "json")
			}

			worlds[newer].MustAdmin("kube", "delete", "test")
			if r := atMember(worlds[newer], "revocation", "show", "test"); r.Code != 0 {
				t.Errorf("the removal of a kube cluster at level 6 has no report: %s", r.Errs)
			}
		})
	}
}

// TestNestedWithLastRelease revokes at the main cluster while one of two nested clusters runs the last release.
func TestNestedWithLastRelease(t *testing.T) {
	t.Parallel()
	last := harness.BuildRelease(t, harness.LastCommit)
	for name, bin := range map[string]struct{ main, site string }{
		"old main": {last, harness.Bin}, "old site": {harness.Bin, last},
	} {
		t.Run(name, func(t *testing.T) {
			main, site := nestedClusters(t, bin.main, bin.site)
			id := "spiffe://" + main.TrustDomain + "/web"
			awaitWords(site, "/web", false, "revocation", "list")
			main.MustAdmin("revocation", "create", "--id", id)
			awaitWords(site, "/web", true, "revocation", "list")
			awaitWords(main, "Up to date:", true, "revocation", "show", id)
		})
	}
}

// nestedClusters starts a main cluster and its downstream cluster, each with its own programs.
func nestedClusters(t *testing.T, mainBin, siteBin string) (main, site *harness.World) {
	main = harness.NewWorldOf(t, mainBin, 1, "")
	link := main.Agent()
	main.CreateEntry(append(main.OnlyAgent(), "--id", "spiffe://"+main.TrustDomain+"/site", "--downstream")...)
	return main, harness.NewWorldOf(t, siteBin, 1, fmt.Sprintf(
		"ca: {upstream: {countersign: {servers: ['%s'], socket: %s}}}\n", main.Members[0].Address, link.Socket))
}

func atMember(w *harness.World, args ...string) harness.Result {
	return w.Countersign([]string{"COUNTERSIGN_ADMIN_SOCKET=" + w.Members[0].Socket}, args...)
}

func awaitWords(w *harness.World, words string, want bool, args ...string) {
	w.T.Helper()
	w.Eventually(fmt.Sprintf("%v prints %q = %v", args, words, want), func() error {
		if r := atMember(w, args...); strings.Contains(r.Out+r.Errs, words) != want {
			return errors.New(r.Out + r.Errs)
		}
		return nil
	})
}

// upgradeAndHold upgrades a cluster of one member, and keeps its level.
func upgradeAndHold(w *harness.World) {
	m := w.Members[0]
	m.Stop()
	path := filepath.Join(m.Dir, "server.yaml")
	config, err := os.ReadFile(path)
	if err != nil {
		w.T.Fatalf("reading the configuration: %v", err)
	}
	if err := os.WriteFile(path, append(config, "\ncluster: {hold_level: true}\n"...), 0o600); err != nil {
		w.T.Fatalf("holding the level: %v", err)
	}
	w.Bin = harness.Bin
	if err := w.RestartMember(w.Ctx, m); err != nil {
		w.T.Fatalf("upgrading: %v", err)
	}
}
