//go:build integration

package process

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestAgentRestartsWithoutMembers takes all members away, and then the agent: live SVIDs come back from memory.
func TestAgentRestartsWithoutMembers(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	state := cluster.StateDir(w.Dir, "agent-1")
	if state == "none" {
		t.Skip("there is no /dev/shm: this machine offers no tmpfs to keep SVIDs in")
	}
	a := w.Agent()
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/one")...)
	serial, err := w.Fetch(a)
	if err != nil {
		t.Fatal(err)
	}
	w.Eventually("the SVID is in the state folder", func() error {
		if files, err := filepath.Glob(filepath.Join(state, "svid", "*.json")); err != nil || len(files) != 1 {
			return fmt.Errorf("%v, %v", files, err)
		}
		return nil
	})
	w.Members[0].Kill()
	for name, end := range map[string]func(*cluster.Process){
		"stopped": (*cluster.Process).Stop, "killed": (*cluster.Process).Kill,
	} {
		end(a.Process)
		if name == "stopped" && a.Process.Code() != 0 {
			t.Errorf("stopped: exit code %d", a.Process.Code())
		}
		w.Again(a)
		w.Eventually("the SVID after the agent was "+name, func() error {
			got, err := w.Fetch(a)
			if err == nil && got != serial {
				t.Errorf("after the agent was %s: serial %s, before %s", name, got, serial)
			}
			return err
		})
		w.NotReady(a.Health, "cannot connect to any member of the CA cluster", "connection refused")
	}
	err = filepath.WalkDir(state, func(path string, d os.DirEntry, err error) error {
		if err != nil {
			return err
		}
		info, err := d.Info()
		if err == nil && info.Mode().Perm()&0o077 != 0 {
			t.Errorf("others can use %s: %v", path, info.Mode())
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}
	s := w.Watch(a)
	w.Until(s, "the identity on a stream", func(ids []string) bool { return len(ids) == 1 })
	if err := w.RestartMember(w.Ctx, w.Members[0]); err != nil {
		t.Fatal(err)
	}
	harness.UntilReady(t, w.Ctx, a.Process, a.Health)
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/two")...)
	w.Until(s, "a new entry, pushed", func(ids []string) bool { return len(ids) == 2 })
	unbroken(s, t)
}

// unbroken fails if the stream has ended in between.
func unbroken(s *harness.Stream, t *testing.T) {
	t.Helper()
	select {
	case err := <-s.Errs:
		t.Errorf("the stream ended: %v", err)
	default:
	}
}

// TestAgentLosesItsState covers a loss that neither a join token nor a lasting key can repair: the agent says what to
// do.
func TestAgentLosesItsState(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	a := w.Agent()
	a.Stop()
	if state := cluster.StateDir(w.Dir, a.Name); state != "none" {
		harness.RemoveAll(t, state)
	}
	harness.RemoveAll(t, a.KeyFile())
	w.Again(a)
	<-a.Done()
	log, err := os.ReadFile(filepath.Join(a.Dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	if lines := strings.Split(strings.TrimSpace(string(log)), "\n"); a.Code() != harness.ExitFailure ||
		!strings.Contains(lines[len(lines)-1], "was already used at") ||
		!strings.Contains(lines[len(lines)-1], "Create a new token") {
		t.Errorf("exit code %d, said %s", a.Code(), lines[len(lines)-1])
	}
	harness.WriteFile(t, filepath.Join(a.Dir, "join"), []byte(w.MustAdmin("token", "create", "--agent")))
	if err := w.RestartAgent(w.Ctx, a); err != nil {
		t.Error(err)
	}
}

// TestAgentListIsTheClusters: every member says the same about an agent, and none calls it away while a member that
// might serve it does not answer.
func TestAgentListIsTheClusters(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 3, "")
	a := w.Agent()
	holder := w.ConnectedTo()
	id := strings.TrimSpace(w.MustAdmin("agent", "list", "-o", "name"))
	_, short, _ := strings.Cut(id, "/countersign/agent/")
	says := func(m *cluster.Member, listed, shown string) {
		t.Helper()
		for line, want := range map[string]string{"agent list -o wide": listed, "agent show " + short: shown} {
			w.Eventually(fmt.Sprintf("%s on %s says %s", line, m.Name, want), func() error {
				out, err := m.Admin(w.Ctx, harness.Bin, strings.Fields(line)...)
				if err == nil && !regexp.MustCompile(want).MatchString(out) {
					err = errors.New(out)
				}
				return err
			})
		}
	}
	for _, m := range w.Members {
		says(m, ` connected +\d+ +\d+ +`+holder.Name, `State: +connected\nMembers: +`+holder.Name)
	}
	if _, err := holder.Admin(w.Ctx, harness.Bin, "agent", "evict", id[:len(id)-1]); err == nil {
		t.Error("a beginning evicts an agent")
	}
	a.Stop()
	says(w.Members[0], " away since ", `(?s)State: +away\n.*Disconnected: `)
	w.Members[2].Kill()
	says(w.Members[0], " unknown ", `State: +unknown\n`)
}

func TestBanNamesAnUnreachableMember(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 3, "")
	w.Agent()
	id := strings.TrimSpace(w.MustAdmin("agent", "list", "-o", "name"))
	banSays := func(want string) {
		t.Helper()
		w.Eventually("the ban succeeds and says "+want, func() error {
			out, err := w.Admin(w.Ctx, "agent", "ban", id, "--strict", "-o", "json")
			if err == nil && !strings.Contains(out, want) {
				err = errors.New(out)
			}
			return err
		})
	}

	banSays(`"warnings": []`)
	w.Members[2].Kill()
	banSays("member " + w.Members[2].Name + " is unreachable")
}

// TestAgentFailsOver kills the member that an agent is connected to: the workload's stream stays open, another member
// answers requests, and the next change of an entry arrives.
func TestAgentFailsOver(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 3, "")
	a := w.Agent()
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/0")...)
	s := w.Watch(a)
	w.Until(s, "the identity", func(ids []string) bool { return len(ids) == 1 })
	c, err := workloadapi.New(w.Ctx, workloadapi.WithAddr(a.Endpoint()))
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for round := range 2 {
		m := w.ConnectedTo()
		m.Kill()
		// The audience is new, so no cache can answer.
		if _, err := c.FetchJWTSVID(w.Ctx, jwtsvid.Params{Audience: fmt.Sprint("round-", round)}); err != nil {
			t.Errorf("a JWT-SVID right after the kill: %v", err)
		}
		id := fmt.Sprintf("spiffe://%s/%d", harness.TrustDomain, round+1)
		w.Eventually("a leader takes the entry", func() error {
			_, err := w.Admin(w.Ctx, append([]string{"entry", "create", "--id", id}, harness.UIDSelectors()...)...)
			if err != nil && strings.Contains(err.Error(), "already exists") {
				return nil // an earlier try whose answer was lost
			}
			return err
		})
		w.Until(s, "the entry, pushed", func(ids []string) bool { return slices.Contains(ids, id) })
		if err := w.RestartMember(w.Ctx, m); err != nil {
			t.Fatal(err)
		}
	}
	unbroken(s, t)
}

// pki is an existing PKI of the nodes'.
type pki struct {
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
	file string
}

func newPKI(t *testing.T, dir, name string) *pki {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	p := &pki{key: key, file: filepath.Join(dir, name+".pem")}
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, NotBefore: time.Now().Add(-time.Minute),
		NotAfter:              time.Now().Add(time.Hour),
		IsCA:                  true,
		BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, tmpl, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	if p.cert, err = x509.ParseCertificate(der); err != nil {
		t.Fatal(err)
	}
	harness.WriteFile(t, p.file, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	return p
}

// node writes a node's certificate and key, and returns the line that names them.
func (p *pki) node(t *testing.T, dir, cn string) string {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	tmpl := &x509.Certificate{
		SerialNumber: big.NewInt(2), Subject: pkix.Name{CommonName: cn}, NotBefore: time.Now().Add(-time.Minute),
		NotAfter: time.Now().Add(time.Hour),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, tmpl, p.cert, key.Public(), p.key)
	if err != nil {
		t.Fatal(err)
	}
	pkcs8, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	cert, keyFile := filepath.Join(dir, "node.pem"), filepath.Join(dir, "node-key.pem")
	harness.WriteFile(t, cert, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	harness.WriteFile(t, keyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: pkcs8}))
	return fmt.Sprintf("{x509pop: {cert_file: %s, key_file: %s}}", cert, keyFile)
}

// popAgent starts an agent that attests by a certificate and keeps no SVID.
func popAgent(w *harness.World, ca *pki, name, cn string) *cluster.Agent {
	w.T.Helper()
	var b struct {
		CAPin string `json:"ca_pin"`
	}
	harness.ParseJSON(w.T, w.MustAdmin("bundle", "show", "-o", "json"), &b)
	a := &cluster.Agent{Name: name, Dir: filepath.Join(w.Dir, name), Health: harness.FreeAddress(w.T)}
	a.Socket = filepath.Join(a.Dir, "agent.sock")
	if err := os.Mkdir(a.Dir, 0o755); err != nil {
		w.T.Fatal(err)
	}
	harness.WriteFile(w.T, filepath.Join(a.Dir, "log"), nil)
	harness.WriteFile(w.T, filepath.Join(a.Dir, "agent.yaml"), fmt.Appendf(nil, "version: 1\ntrust_domain: %s\n"+
		"servers: [%s]\nca_pin: %s\nsocket: %s\nstate_dir: none\nhealth: %s\nattest: %s\n",
		harness.TrustDomain, w.Members[0].Address, b.CAPin, a.Socket, a.Health, ca.node(w.T, a.Dir, cn)))
	w.Again(a)
	return a
}

// ended waits for the stream's end.
func ended(s *harness.Stream, t *testing.T, ctx context.Context) error {
	t.Helper()
	for {
		select {
		case <-s.Updates:
		case err := <-s.Errs:
			return err
		case <-ctx.Done():
			t.Fatalf("the stream did not end: %v", ctx.Err())
		}
	}
}

// TestAgentX509Pop attests an agent by a certificate of a PKI that is not ours; it comes back without an operator after
// a restart and after its eviction, and not after a ban.
func TestAgentX509Pop(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	ca := newPKI(t, dir, "nodes")
	w := harness.WorldOf(t, 1, "x509pop: {ca_file: "+ca.file+", kube_cluster: test}\n")
	a := popAgent(w, ca, "pop", "node-7")
	harness.UntilReady(t, w.Ctx, a.Process, a.Health)
	var list struct {
		Agents []struct {
			ID, Kind, KubeCluster string
			KubeNode              string `json:"kube_node"`
			Selectors             []string
		}
	}
	harness.ParseJSON(t, w.MustAdmin("agent", "list", "-o", "json"), &list)
	if len(list.Agents) != 1 || list.Agents[0].Kind != "x509pop" || list.Agents[0].KubeNode != "node-7" {
		t.Fatalf("agents: %+v", list.Agents)
	}
	id := list.Agents[0].ID
	w.CreateEntry("-s", fmt.Sprintf("unix:uid:%d", os.Getuid()), "-s", "agent:x509-cn:node-7",
		"--id", "spiffe://"+harness.TrustDomain+"/node/{agent:x509-cn}")
	s := w.Watch(a)
	w.Until(s, "the identity", func(ids []string) bool {
		return slices.Equal(ids, []string{"spiffe://" + harness.TrustDomain + "/node/node-7"})
	})

	t.Run("its node's pods", func(t *testing.T) {
		for node, ok := range map[string]bool{"node-7": true, "node-8": false} {
			file, err := w.Iss.Pod("shop", "pod-of-"+node, node)
			if err != nil {
				t.Fatal(err)
			}
			cmd := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign-agent"), "fetch", "x509",
				"--endpoint", a.Endpoint())
			cmd.Env = append(os.Environ(), "COUNTERSIGN_DEV_POD="+file)
			out, err := cmd.CombinedOutput()
			if got := err == nil && strings.Contains(string(out), "/ns/shop/sa/pod-of-"+node); got != ok {
				t.Errorf("a pod of %s: %v %s", node, err, out)
			}
		}
	})
	t.Run("restart", func(t *testing.T) {
		a.Kill()
		w.Again(a)
		harness.UntilReady(t, w.Ctx, a.Process, a.Health)
		s = w.Watch(a)
		w.Until(s, "the identity after a restart", func(ids []string) bool { return len(ids) == 1 })
	})
	t.Run("evicted", func(t *testing.T) {
		w.MustAdmin("agent", "evict", id)
		w.Eventually("the agent has attested again", func() error {
			_, err := w.Admin(w.Ctx, "agent", "show", id)
			return err
		})
		harness.UntilReady(t, w.Ctx, a.Process, a.Health)
		second := w.CreateEntry("-s", fmt.Sprintf("unix:uid:%d", os.Getuid()), "-s", "agent:kind:x509pop",
			"--id", "spiffe://"+harness.TrustDomain+"/second")
		w.Until(s, "a new entry, pushed", func(ids []string) bool { return len(ids) == 2 })
		unbroken(s, t) // the workload did nothing wrong
		w.MustAdmin("entry", "delete", second)
		w.Until(s, "its end", func(ids []string) bool { return len(ids) == 1 })
	})
	t.Run("a certificate of another PKI", func(t *testing.T) {
		stranger := popAgent(w, newPKI(t, dir, "others"), "stranger", "node-7")
		w.NotReady(stranger.Health, "x509pop", "this member's x509pop roots")
		stranger.Stop()
	})
	t.Run("banned", func(t *testing.T) {
		w.MustAdmin("agent", "ban", id)
		if err := ended(s, t, w.Ctx); status.Code(err) != codes.PermissionDenied {
			t.Errorf("the stream ended with %v, want PermissionDenied", err)
		}
		w.NotReady(a.Health, "is banned")
		a.Stop()
		w.Again(a)
		w.NotReady(a.Health, "is banned")
		if _, err := w.Fetch(a); err == nil {
			t.Error("a banned agent serves an SVID")
		}
	})
}

// TestAgentBanned bans an agent: its workloads lose their SVIDs at once, the agent says why, and its state folder does
// not bring anything back.
func TestAgentBanned(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	a := w.Agent()
	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/one")...)
	s := w.Watch(a)
	w.Until(s, "the identity", func(ids []string) bool { return len(ids) == 1 })
	var list struct{ Agents []struct{ ID string } }
	harness.ParseJSON(t, w.MustAdmin("agent", "list", "-o", "json"), &list)
	w.MustAdmin("agent", "ban", list.Agents[0].ID)
	if err := ended(s, t, w.Ctx); status.Code(err) != codes.PermissionDenied {
		t.Errorf("the stream ended with %v, want PermissionDenied", err)
	}
	w.NotReady(a.Health, "is banned")
	if _, err := w.Fetch(a); err == nil {
		t.Error("it still serves an SVID")
	}
	if state := cluster.StateDir(w.Dir, a.Name); state != "none" {
		w.Eventually("the SVID has left the state folder", func() error {
			if files, err := filepath.Glob(filepath.Join(state, "svid", "*.json")); err != nil || len(files) > 0 {
				return fmt.Errorf("%v, %v", files, err)
			}
			return nil
		})
	}
	a.Kill()
	w.Again(a)
	w.Eventually("it says after a restart too that it is banned, or ends", func() error {
		if a.Exited() {
			return nil
		}
		if _, err := w.Fetch(a); err == nil {
			t.Error("it serves an SVID after a restart")
			return nil
		}
		code, why, err := harness.Readiness(w.Ctx, a.Health)
		if code != http.StatusServiceUnavailable || !strings.Contains(why, "is banned") {
			return fmt.Errorf("%d %s %v", code, why, err)
		}
		return nil
	})
}

// TestAgentEvicted evicts an agent whose join token is spent. It cannot return by itself and says why. A new token
// readmits it.
func TestAgentEvicted(t *testing.T) {
	t.Parallel()
	w := harness.WorldOf(t, 1, "")
	a := w.Agent()
	var list struct{ Agents []struct{ ID string } }
	harness.ParseJSON(t, w.MustAdmin("agent", "list", "-o", "json"), &list)
	w.MustAdmin("agent", "evict", list.Agents[0].ID)
	w.NotReady(a.Health, "agent "+list.Agents[0].ID)
	a.Stop()
	if state := cluster.StateDir(w.Dir, a.Name); state != "none" {
		harness.RemoveAll(t, state)
	}
	harness.WriteFile(t, filepath.Join(a.Dir, "join"), []byte(w.MustAdmin("token", "create", "--agent")))
	if err := w.RestartAgent(w.Ctx, a); err != nil {
		t.Error(err)
	}
}
