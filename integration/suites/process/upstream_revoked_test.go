//go:build integration

package process

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestRevokedAuthorityIsNoMember revokes an authority below an upstream, and then starts a copy of the member from
// before that at its address. The copy's certificate chains to the same root. Every kind of client refuses it.
func TestRevokedAuthorityIsNoMember(t *testing.T) {
	for name, revoke := range map[string][]string{
		"rotated": {"bundle", "rotate", "--kind", "x509"},
		"tainted": {"authority", "taint", "--now", "--kind", "x509"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			revokedAuthorityIsNoMember(t, append(revoke, "--use-deadline", "2s", "--watch"), name == "tainted")
		})
	}
}

func revokedAuthorityIsNoMember(t *testing.T, revoke []string, tainted bool) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	pki := harness.NewCompanyPKI(t)
	pki.Nested = 1
	pki.Replace()
	w := harness.NewWorld(t, 1, pki.YAML())
	m, a := w.Members[0], w.Agent()
	admin := "spiffe://" + harness.TrustDomain + "/admin"
	self := w.OnlyAgent()
	adminEntry := append(slices.Clone(self), "--id", admin, "--admin-role", "reader")
	if !tainted { // the agent's one SVID is then that of a cluster below
		adminEntry[1] = "unix:uid:4242"
	}
	w.CreateEntry(adminEntry...)
	w.KeyIsOnRecord(a)
	data, svid := filepath.Join(m.Dir, "data"), filepath.Join(w.Dir, "svid")
	m.Stop()
	must(exec.CommandContext(w.Ctx, "cp", "-a", data, data+".old").Run())
	must(w.RestartMember(w.Ctx, m))
	w.MustAdmin(revoke...)
	w.Eventually("the agent has saved the revocation", func() error {
		_, err := os.Stat(a.KeyFile() + ".compromised")
		return err
	})
	w.MustAdmin("x509", "mint", "--id", admin, "--write", svid)
	harness.WriteFile(t, filepath.Join(w.Dir, "pod"), []byte(w.Token("web", "node-1")))
	harness.WriteFile(t, filepath.Join(w.Dir, "join"), []byte(w.MustAdmin("token", "create", "--agent")))
	health := harness.FreeAddress(t)
	harness.WriteFile(t, filepath.Join(w.Dir, "new.yaml"), fmt.Appendf(nil,
		"version: 1\nsocket: %[1]s/new.sock\nstate_dir: none\nkey_file: none\nhealth: %[2]s\n"+
			"attest: {join_token_file: %[1]s/join}\n", w.Dir, health))

	run := func(program string, args ...string) error {
		cmd := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, program), args...)
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	}
	clients := map[string]func() error{
		"an admin with minted files": func() error {
			return run("countersign", "entry", "list", "--member", m.Address, "--svid", svid)
		},
		"a pod without an agent": func() error {
			return run("countersign-agent", "fetch", "x509", "--direct", "--server", m.Address,
				"--token-path", filepath.Join(w.Dir, "pod"), "--bundle-file", filepath.Join(svid, "bundle.pem"))
		},
	}
	if tainted {
		clients["an admin with an agent"] = func() error {
			return run("countersign", "entry", "list", "--member", m.Address, "--socket", a.Socket)
		}
	}
	for name, call := range clients {
		w.Eventually(name+" accepts the real member", call)
	}
	w.Agent() // a new token admits too
	var below *harness.World
	if !tainted {
		w.CreateEntry(append(self, "--id", "spiffe://"+harness.TrustDomain+"/below", "--downstream")...)
		below = harness.NewWorld(t, 1,
			fmt.Sprintf("ca: {upstream: {countersign: {servers: [%q], socket: %s}}}\n", m.Address, a.Socket))
		w.Eventually("the cluster below has saved the revocation", func() error {
			_, err := os.Stat(filepath.Join(below.Members[0].Dir, "data", "compromised.json"))
			return err
		})
	}

	m.Stop()
	must(os.RemoveAll(data))
	must(os.Rename(data+".old", data))
	must(w.RestartMember(w.Ctx, m))
	for name, call := range clients {
		if err := call(); err == nil || !strings.Contains(err.Error(), "revoked") {
			t.Errorf("%s: %v", name, err)
		}
	}
	if below != nil {
		below.Degraded("revoked authority")
	}
	w.Reboot(a)
	w.NotReady(a.Health, "revoked")
	_, err := w.Start("new-agent", nil, io.Discard,
		filepath.Join(harness.Bin, "countersign-agent"), "run", "-c", filepath.Join(w.Dir, "new.yaml"))
	must(err)
	w.NotReady(health, "matches the CA pin")
	must(os.Remove(filepath.Join(svid, "compromised.json")))
	must(clients["a pod without an agent"]()) // only the list told the two members apart

	// If the copy was a restore, a new authority brings the agent back, without a new token.
	w.MustAdmin(append(revoke, "--ack-deadline", "1s")...)
	w.CreateEntry(append(harness.UIDSelectors(), "--id", harness.ClientID)...)
	w.Serves(a)
}
