//go:build integration

package process

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestEmptyDiskStartsNoSecondCA takes the data directory from a first member, as when its volume is not mounted.
func TestEmptyDiskStartsNoSecondCA(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	m := w.Members[0]
	p := &harness.Place{Cluster: w.Cluster, Member: m}
	conf, data := filepath.Join(m.Dir, "server.yaml"), filepath.Join(m.Dir, "data")
	roots := func() string { return w.MustAdmin("bundle", "show", "--format", "pem") }
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	startWithoutData := func() {
		t.Helper()
		m.Stop()
		must(os.Rename(data, data+".unmounted"))
		must(w.LaunchMember(m))
		w.NotReady(m.Health, "does not create a new CA")
	}
	before := roots()

	allowNewCA(t, p, harness.TrustDomain, harness.ExitFailure, "holds a member's data")

	startWithoutData()
	out, err := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign"), "check", "-c", conf,
		"--socket", m.Socket).Output()
	if err == nil || strings.Contains(string(out), "Healthy") || !strings.Contains(string(out), "has no data") {
		t.Errorf("check printed %q and ended with %v, want it to report the member without data", out, err)
	}
	if _, err := w.Admin(w.Ctx, "status"); err == nil || !strings.Contains(err.Error(), "allow-new-ca") {
		t.Errorf("status ended with %v, want the reason why the member waits", err)
	}
	must(os.Rename(data, data+".below"))
	must(os.Rename(data+".unmounted", data))
	must(w.WaitReady(w.Ctx, m))
	if roots() != before {
		t.Fatal("the member has another CA after its volume has returned")
	}

	startWithoutData()
	allowNewCA(t, p, "other.example", harness.ExitFailure, "confirmation does not match")
	allowNewCA(t, p, harness.TrustDomain, 0, "Allowed a new CA")
	must(w.WaitReady(w.Ctx, m))
	if roots() == before {
		t.Error("the member has its old CA after a fresh start")
	}
}

func allowNewCA(t *testing.T, p *harness.Place, confirm string, code int, says string) {
	t.Helper()
	p.Refused(t, code, []string{says}, "countersign", "server", "allow-new-ca",
		"-c", filepath.Join(p.Member.Dir, "server.yaml"), "--confirm", confirm)
}
