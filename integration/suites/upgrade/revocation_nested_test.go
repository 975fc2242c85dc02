//go:build integration

package upgrade

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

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
