//go:build integration

package mesh

import (
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// reports waits until the report of a revocation has the words.
func (w *theft) reports(name, words string) {
	w.T.Helper()
	w.Eventually("the report says "+words, func() error {
		out, err := w.Admin(w.Ctx, "revocation", "show", name, "-o", "json")
		if err == nil && !strings.Contains(out, words) {
			return errors.New(out)
		}
		return err
	})
}

// TestAccessStolenAcrossClusters: the job and db each run in a main cluster and in its downstream cluster.
func TestAccessStolenAcrossClusters(t *testing.T) {
	harness.Slow(t)
	t.Parallel()
	world := harness.NewAccessWorld(t, 1, "")
	uplink := world.Node
	world.CreateEntry(append(world.OnlyAgent(), "--id", world.IDOf("site"), "--downstream")...)
	site := theftIn(harness.NewAccessWorld(t, 1, fmt.Sprintf(
		"ca: {upstream: {countersign: {servers: ['%s'], socket: %s}}}\n", world.Members[0].Address, uplink.Socket)))
	world.Node = world.Agent()
	main := theftIn(world)
	job, both := main.IDOf("job"), []*theft{main, site}
	rightful := []*harness.ProxyProcess{
		main.out, main.ProxyOf("job", "--outbound", site.in.Address+","+main.IDOf("db"), "--id", job),
		site.out, site.ProxyOf("job", "--outbound", main.in.Address+","+main.IDOf("db"), "--id", job),
	}
	jobsGoOn := func() {
		t.Helper()
		for i, out := range rightful {
			main.Eventually(fmt.Sprintf("rightful job %d gets in", i), out.Call)
		}
	}
	isShutOut := func(copied keptSVID, at *theft) {
		t.Helper()
		at.Eventually("the copy is refused", func() error {
			if copied.call(at.in) == nil {
				return errors.New("it gets in")
			}
			return nil
		})
	}

	ofMain, serial, _ := main.steal()
	main.Must(ofMain.call(site.in))
	main.MustAdmin("revocation", "create", "--serial", serial)
	isShutOut(ofMain, site)
	if _, err := site.Admin(site.Ctx, "revocation", "delete", serial); !strings.Contains(fmt.Sprint(err), "upstream") {
		t.Errorf("the site deletes the upstream's revocation: %v", err)
	}
	for _, order := range [][]*theft{{site, main}, {main}, {main, site}} {
		main.ownSVIDWorks()
		site.ownSVIDWorks()
		ofMain, _, _ = main.steal()
		ofSite, _, _ := site.steal()
		for _, at := range order {
			at.MustAdmin("revocation", "create", "--id", job)
			isShutOut(ofMain, site)
			if at == site && order[0] == site { // a site has no power over the main cluster
				main.Must(ofMain.call(main.in))
			}
		}
		for _, at := range both {
			isShutOut(ofMain, at)
			isShutOut(ofSite, at)
		}
		jobsGoOn()
	}
	main.reports(job, "has it")
	site.reports(job, "revoke again at the upstream")
	main.MustAdmin("revocation", "delete", job)
	main.Eventually("the copy gets in again", func() error { return ofMain.call(main.in) })

	admin, svid := site.IDOf("admin"), filepath.Join(t.TempDir(), "admin")
	site.CreateEntry("-s", "k8s:cluster:test", "-s", "k8s:ns:ci", "-s", "k8s:sa:admin", "--id", admin,
		"--admin-role", "operator")
	site.MustAdmin("x509", "mint", "--id", admin, "--write", svid)
	main.MustAdmin("revocation", "create", "--id", admin, "--block", "1h")
	site.reports(admin, "is an admin of this cluster") // so the deletion has arrived too
	site.MustAdmin("entry", "list", "--member", site.Members[0].Address, "--svid", svid)
	site.MustAdmin("x509", "mint", "--id", admin, "--write", svid+"2")
	site.staysOut(ofMain, "after the main cluster has deleted its revocation")
	jobsGoOn()

	site.Members[0].Kill()
	ofMain, _, _ = main.steal()
	main.MustAdmin("revocation", "create", "--id", job)
	main.reports(job, "it is disconnected, and gets the revocation")
	site.Must(site.RestartMember(site.Ctx, site.Members[0]))
	isShutOut(ofMain, site)
	jobsGoOn()
}
