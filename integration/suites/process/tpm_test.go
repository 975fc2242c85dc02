//go:build integration

package process

import (
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-tpm/legacy/tpm2"
	"github.com/google/go-tpm/tpmutil"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/attestor/tpm"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// makeTPM manufactures an swtpm in a new folder of dir. With certified, the CA in dir signs its endorsement key.
func makeTPM(t *testing.T, dir, name string, certified bool) {
	state := filepath.Join(dir, name)
	if err := os.Mkdir(state, 0o700); err != nil {
		t.Fatal(err)
	}
	if !certified {
		return
	}
	harness.WriteFile(t, filepath.Join(dir, "ca.conf"), fmt.Appendf(nil, "statedir = %[1]s\n"+
		"signingkey = %[1]s/ca.key\nissuercert = %[1]s/ca.pem\ncertserial = %[1]s/serial\n", dir))
	harness.WriteFile(t, filepath.Join(dir, "ca.options"),
		[]byte("--platform-manufacturer test\n--platform-version 1\n--platform-model test\n"))
	harness.WriteFile(t, filepath.Join(dir, "setup.conf"), fmt.Appendf(nil, "create_certs_tool = swtpm_localca\n"+
		"create_certs_tool_config = %[1]s/ca.conf\ncreate_certs_tool_options = %[1]s/ca.options\n", dir))
	if out, err := exec.Command("swtpm_setup", "--tpm2", "--tpmstate", state, "--create-ek-cert",
		"--config", filepath.Join(dir, "setup.conf")).CombinedOutput(); err != nil {
		t.Fatalf("swtpm_setup: %v: %s", err, out)
	}
}

// startTPM returns the TPM's socket.
func startTPM(w *harness.World, dir, name string) string {
	socket := filepath.Join(w.Dir, name+".sock")
	_, err := w.Start("swtpm-"+name, nil, nil, "swtpm", "socket", "--tpm2", "--flags", "not-need-init,startup-clear",
		"--tpmstate", "dir="+filepath.Join(dir, name), "--server", "type=unixio,path="+socket)
	if err != nil {
		w.T.Fatal(err)
	}
	w.Eventually("swtpm listens", func() error {
		conn, err := net.Dial("unix", socket)
		if err == nil {
			conn.Close()
		}
		return err
	})
	return socket
}

// TestTPM runs real agents against swtpm: one TPM with an endorsement certificate, and one without.
func TestTPM(t *testing.T) {
	harness.Slow(t, "apt:swtpm", "apt:swtpm-tools")
	t.Parallel()
	harness.TypesManual(t)
	dir := t.TempDir()
	makeTPM(t, dir, "certified", true)
	makeTPM(t, dir, "bare", false)
	keys, ca := filepath.Join(dir, "keys"), filepath.Join(dir, "ca.pem")
	harness.WriteFile(t, keys, nil)
	w := harness.NewWorldOf(t, harness.Bin, 3, "tpm: {keys_file: "+keys+"}\n",
		func(c *cluster.Cluster) { c.TrustDomain = "example.org" })
	certified, bare := startTPM(w, dir, "certified"), startTPM(w, dir, "bare")

	places := map[string]string{"/dev/tpmrm0": bare, "unix:user:postgres": fmt.Sprint("unix:uid:", os.Getuid())}
	hash := strings.TrimSpace(typeLines(w, places, "countersign-agent"))
	places["HASH"] = hash
	harness.DeclarePlaces(t, places)
	typeLines(w, places, "countersign entry")

	// The key is refused until it is listed, which needs no restart.
	a := machine(w, "db", "{tpm: {device: "+bare+"}}")
	w.NotReady(a.Health, hash+" is not in")
	harness.WriteFile(t, keys, []byte(hash+" db-1\n"))
	w.Serves(a)
	agent := listed(w, "tpm")
	if agent.Name != "db-1" || agent.ID != "spiffe://example.org/countersign/agent/tpm/"+hash {
		t.Errorf("listed as %+v", agent)
	}
	remembers(w, a)
	w.Members[2].Kill() // the only one in the agent's settings
	w.Reboot(a)
	w.Serves(a)
	if err := w.RestartMember(w.Ctx, w.Members[2]); err != nil {
		t.Fatal(err)
	}
	w.MustAdmin("agent", "ban", agent.ID)
	w.NotReady(a.Health, "is banned")
	a.Kill()

	byCA := harness.NewWorld(t, 1, "tpm: {ca_file: "+ca+", private_ca: true}\n")
	byCA.CreateEntry("-s", "agent:kind:tpm", "--id", "spiffe://"+harness.TrustDomain+"/any")
	a, stranger := machine(byCA, "a", "{tpm: {device: "+certified+"}}"), machine(byCA, "b", "{tpm: {device: "+bare+"}}")
	byCA.Serves(a)
	byCA.NotReady(stranger.Health, "the TPM has no endorsement certificate")
	a.Kill()
	stranger.Kill()

	checkTPMProofs(t, ca, certified, bare)
}

// checkTPMProofs plays a caller that stands between a machine and the member.
func checkTPMProofs(t *testing.T, ca, certified, bare string) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	v, err := tpm.NewVerifier("", ca)
	must(err)
	key := []byte("the machine's key")
	begin, respond, err := (&tpm.Prover{Device: certified}).Prove(t.Context(), key)
	must(err)
	verify := func(evidence, key []byte, respond node.Responder) error {
		r := node.Request{Begin: node.OtherEvidence(node.KindTPM, evidence), Challenge: respond, Now: time.Now}
		r.Begin.PublicKey = key
		_, err := v.Verify(t.Context(), r)
		return err
	}
	evidence, recorded := begin.GetOther().GetData(), []byte(nil)
	must(verify(evidence, key, func(challenge []byte) (_ []byte, err error) {
		recorded, err = respond(challenge)
		return recorded, err
	}))
	if err := verify(evidence, []byte("the relay's key"), respond); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("a challenge relayed for another key: %v", err)
	}
	replay := func([]byte) ([]byte, error) { return recorded, nil }
	if err := verify(evidence, key, replay); !errors.Is(err, identity.ErrUnauthenticated) {
		t.Errorf("a replayed proof: %v", err)
	}

	// Another TPM shows its own attestation key with the machine's endorsement key and certificate.
	other, otherResponds, err := (&tpm.Prover{Device: bare}).Prove(t.Context(), key)
	must(err)
	var genuine, forged map[string]any
	must(errors.Join(json.Unmarshal(evidence, &genuine), json.Unmarshal(other.GetOther().GetData(), &forged)))
	maps.Copy(forged, map[string]any{"ek": genuine["ek"], "certificate": genuine["certificate"]})
	data, err := json.Marshal(forged)
	must(err)
	if err := verify(data, key, otherResponds); !strings.Contains(fmt.Sprint(err), "credential activation") {
		t.Errorf("another TPM: %v", err)
	}
}

// TestTPMIsShared has a TPM as Intel's are, with its issuer in the chip, on which other programs have stored keys.
func TestTPMIsShared(t *testing.T) {
	harness.Slow(t, "apt:swtpm", "apt:swtpm-tools")
	t.Parallel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dir := t.TempDir()
	makeTPM(t, dir, "chip", true)
	socket := startTPM(harness.NewWorld(t, 1, ""), dir, "chip")
	chip, err := tpmutil.OpenTPM(socket)
	must(err)
	hash, err := (&tpm.Prover{Device: socket}).KeyHash()
	must(err)
	harness.WriteFile(t, filepath.Join(dir, "keys"), []byte(hash))
	v, err := tpm.NewVerifier(filepath.Join(dir, "keys"), filepath.Join(dir, "swtpm-localca-rootca-cert.pem"))
	must(err)
	handles := func() (all []any) {
		for _, kind := range []tpm2.HandleType{
			tpm2.HandleTypePersistent, tpm2.HandleTypeTransient, tpm2.HandleTypeLoadedSession,
		} {
			some, _, err := tpm2.GetCapability(chip, tpm2.CapabilityHandles, 64, uint32(kind)<<24)
			must(err)
			all = append(all, some...)
		}
		return all
	}
	join := func() error {
		before := handles()
		begin, respond, err := (&tpm.Prover{Device: socket}).Prove(t.Context(), []byte("key"))
		must(err)
		begin.PublicKey = []byte("key")
		_, err = v.Verify(t.Context(), node.Request{Begin: begin, Challenge: respond, Now: time.Now})
		if after := handles(); !slices.Equal(before, after) {
			t.Errorf("the TPM's handles were %x, and are %x", before, after)
		}
		return err
	}
	if err := join(); !strings.Contains(fmt.Sprint(err), "unknown authority") {
		t.Errorf("without its issuer: %v", err)
	}

	text, err := os.ReadFile(filepath.Join(dir, "ca.pem"))
	must(err)
	issuer, _ := pem.Decode(text)
	index := tpmutil.Handle(0x01c00100)
	for part := range slices.Chunk(append(issuer.Bytes, 0, 0, 0), 600) {
		must(tpm2.NVDefineSpace(chip, tpm2.HandleOwner, index, "", "", nil,
			tpm2.AttrOwnerWrite|tpm2.AttrAuthRead|tpm2.AttrNoDA, uint16(len(part))))
		must(tpm2.NVWrite(chip, tpm2.HandleOwner, index, "", part, 0))
		index++
	}
	must(join())

	const endorsementKey, storageKey = 0x81010001, 0x81000001
	must(tpm2.EvictControl(chip, "", tpm2.HandleOwner, endorsementKey, endorsementKey))
	must(join())

	other, _, err := tpm2.CreatePrimary(chip, tpm2.HandleOwner, tpm2.PCRSelection{}, "", "password", tpm2.Public{
		Type: tpm2.AlgECC, NameAlg: tpm2.AlgSHA256, Attributes: tpm2.FlagSignerDefault &^ tpm2.FlagRestricted,
		ECCParameters: &tpm2.ECCParams{CurveID: tpm2.CurveNISTP256},
	})
	must(err)
	must(tpm2.EvictControl(chip, "", tpm2.HandleOwner, other, endorsementKey))
	must(tpm2.EvictControl(chip, "", tpm2.HandleOwner, other, storageKey))
	must(tpm2.FlushContext(chip, other))
	must(tpm2.HierarchyChangeAuth(chip, tpm2.HandleOwner,
		tpm2.AuthCommand{Session: tpm2.HandlePasswordSession, Attributes: tpm2.AttrContinueSession}, "password"))
	must(join())
}
