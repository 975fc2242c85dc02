//go:build integration

package secrets

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

const (
	kmsPage    = "../docs/secrets/kubernetes.md"
	kmsPolicy  = "countersign secret policy set transit/kube --id spiffe://example.org/kube/kms --can "
	kmsRewrite = "kubectl get secrets --all-namespaces -o json | kubectl replace -f -"
)

// kmsWorld is a control plane of three machines with one etcd, and three members.
type kmsWorld struct {
	*harness.Broker
	k        *harness.KubeAPI
	shell    *harness.Terminal
	machines []*controlPlane
	secrets  map[string]string // the values of the Secrets in namespace shop
}

// controlPlane is a machine with an agent, a provider and an API server.
type controlPlane struct {
	agent               *cluster.Agent
	provider, apiServer *cluster.Process
	log                 *harness.Lines // the provider's
	socket, config, url string
	argv                []string // starts the API server, and on the first machine etcd too
}

func newKMSWorld(t *testing.T) *kmsWorld {
	w := &kmsWorld{
		Broker: harness.NewBroker(t, harness.Bin, 3, "x509_ttl: 1m\n"), k: harness.NewKubeAPI(t),
		secrets: map[string]string{},
	}
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Minute)
	t.Cleanup(cancel)
	w.Ctx, w.k.Ctx = ctx, ctx
	w.shell = w.k.Terminal()
	w.shell.Env = append(w.shell.Env, "COUNTERSIGN_ADMIN_SOCKET="+w.Members[0].Socket)
	w.MustAdmin("entry", "delete", w.Entry)

	page, err := os.ReadFile(kmsPage)
	w.must(err)
	config := regexp.MustCompile("(?s)```yaml\n([^`]*kind: EncryptionConfiguration.*?)```").FindSubmatch(page)[1]
	first, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", w.k.Proc.PID()))
	w.must(err)
	for i := range 3 {
		m := &controlPlane{
			agent: w.labelledAgent(), socket: filepath.Join(w.Dir, fmt.Sprint("kms-", i, ".sock")),
			config: filepath.Join(w.k.Dir, fmt.Sprint("encryption-", i, ".yaml")), url: w.k.URL,
		}
		own := strings.Replace(string(config), "/run/countersign-kms/kms.sock", m.socket, 1)
		harness.WriteFile(t, m.config, []byte(own))
		if i > 0 {
			m.url = "https://" + harness.FreeAddress(t)
		}
		port := m.url[strings.LastIndexByte(m.url, ':')+1:]
		m.argv = append(strings.Split(strings.TrimSuffix(string(first), "\x00"), "\x00"), "--secure-port="+port)
		if i == 0 {
			m.apiServer, m.argv = w.k.Proc, []string{
				cluster.Tool("kubeapi/bin/kubeapi"), "-bin", cluster.Tool("kubernetes/bin"), "-dir", w.k.Dir,
				"-port", port, "--",
			}
		}
		m.argv = append(m.argv, "--encryption-provider-config="+m.config)
		w.machines = append(w.machines, m)
	}
	return w
}

func (w *kmsWorld) must(err error) {
	w.T.Helper()
	if err != nil {
		w.T.Fatal(err)
	}
}

// labelledAgent starts an agent whose join token has the page's label.
func (w *kmsWorld) labelledAgent() *cluster.Agent {
	w.AgentTokenFlags = []string{"--label", "role=control-plane"}
	a, err := w.StartAgent(w.Ctx, "")
	w.must(err)
	return a
}

// start starts a process that ends with the test.
func (w *kmsWorld) start(name string, env []string, argv ...string) (*cluster.Process, *harness.Lines) {
	log := harness.NewLines()
	p, err := w.Start(name, env, log, argv...)
	w.must(err)
	w.T.Cleanup(func() {
		if p.Kill(); w.T.Failed() {
			w.T.Logf("--- %s\n%s", name, log.Tail(8))
		}
	})
	return p, log
}

// startProvider replaces a machine's provider, and waits until it logs the text.
func (w *kmsWorld) startProvider(m *controlPlane, key, text string) {
	w.T.Helper()
	if m.provider != nil {
		m.provider.Kill() // which leaves its socket behind
	}
	line := "countersign-agent kms --key " + key + " --listen unix://" + m.socket
	m.provider, m.log = w.start("provider", append(slices.Clone(w.shell.Env),
		"SPIFFE_ENDPOINT_SOCKET="+m.agent.Endpoint()), "bash", "-c", "exec "+line)
	w.logs(m, text)
	harness.NoteRun(w.T, line)
}

func (w *kmsWorld) logs(m *controlPlane, text string) {
	w.T.Helper()
	m.log.Wait(w.T, w.Ctx, text, func(lines []string) bool { return harness.Contains(lines, text) })
}

// startAPIServer replaces a machine's API server, and does not wait for it.
func (w *kmsWorld) startAPIServer(m *controlPlane) {
	if m.apiServer != nil {
		m.apiServer.Kill()
	}
	m.apiServer, _ = w.start("kube-apiserver", nil, m.argv...)
}

// until waits long enough for an API server to start on a busy machine, or to ask its provider again.
func (w *kmsWorld) until(what string, f func() error) {
	w.T.Helper()
	for deadline := time.Now().Add(5 * time.Minute); ; time.Sleep(2 * time.Second) {
		err := f()
		if err == nil {
			w.T.Log(what)
			return
		}
		if time.Now().After(deadline) {
			w.T.Fatalf("%s: %v", what, err)
		}
	}
}

func (w *kmsWorld) call(m *controlPlane, method, path string, in, out any) error {
	k := *w.k
	k.URL = m.url
	return k.Do(method, path, in, out)
}

func (w *kmsWorld) ready(m *controlPlane) error { return w.call(m, "GET", "/readyz", nil, nil) }

// unready waits until an API server is not ready because of its provider.
func (w *kmsWorld) unready(m *controlPlane) {
	w.T.Helper()
	w.until("the API server waits for its provider", func() error {
		if err := w.ready(m); !strings.Contains(fmt.Sprint(err), "[-]kms-providers failed") {
			return fmt.Errorf("its readiness: %v", err)
		}
		return nil
	})
}

// write creates a Secret through one API server, and returns its name.
func (w *kmsWorld) write(m *controlPlane) string {
	w.T.Helper()
	name, value := fmt.Sprint("s", len(w.secrets)), w.Value()
	w.must(w.call(m, "POST", "/api/v1/namespaces/shop/secrets", harness.KubeObject{
		"metadata": harness.KubeObject{"name": name}, "stringData": harness.KubeObject{"v": value},
	}, nil))
	w.secrets[name] = value
	return name
}

func (w *kmsWorld) read(m *controlPlane, name string) error {
	var got struct{ Data map[string][]byte }
	err := w.call(m, "GET", "/api/v1/namespaces/shop/secrets/"+name, nil, &got)
	if err == nil && string(got.Data["v"]) != w.secrets[name] {
		err = fmt.Errorf("the Secret %s has another value", name)
	}
	return err
}

// works waits until each machine is ready and reads all Secrets, and has it write one more.
func (w *kmsWorld) works(when string, machines ...*controlPlane) {
	w.T.Helper()
	for _, m := range machines {
		w.until(when+": "+m.url+" works", func() error {
			err := w.ready(m)
			for name := range w.secrets {
				if err == nil {
					err = w.read(m, name)
				}
			}
			return err
		})
		w.write(m)
	}
}

// stored returns what etcd has below a name.
func (w *kmsWorld) stored(name string) string {
	etcdctl := *w.shell
	etcdctl.Dir = w.k.Dir
	_, _, err := etcdctl.Run("ETCDCTL_API=3 etcdctl --endpoints unix://localhost:1 --command-timeout 1m get --prefix " +
		"/registry/secrets/shop/" + name + " >dump")
	w.must(err)
	raw, err := os.ReadFile(filepath.Join(w.k.Dir, "dump"))
	w.must(err)
	return string(raw)
}

var kmsKeyID = regexp.MustCompile(`countersign:kube:v\d+:[0-9a-f]{32}`)

// rewrite waits until all API servers write under a version, moves all Secrets to it, and returns its key ID.
func (w *kmsWorld) rewrite(version string, machines ...*controlPlane) string {
	w.T.Helper()
	for _, m := range machines {
		w.until(m.url+" writes with "+version, func() error {
			w.must(w.ready(m)) // this also makes it ask its provider sooner
			if id := kmsKeyID.FindString(w.stored(w.write(m))); !strings.Contains(id, ":"+version+":") {
				return fmt.Errorf("the key ID is %q", id)
			}
			return nil
		})
	}
	w.shell.OK(kmsRewrite)
	all := w.stored("")
	w.NoPlaintext("etcd", []byte(all))
	ids := kmsKeyID.FindAllString(all, -1)
	if len(ids) != len(w.secrets) || len(slices.Compact(slices.Clone(ids))) != 1 {
		w.T.Fatalf("%d Secrets are stored under the key IDs %q", len(w.secrets), ids)
	}
	return ids[0]
}

func (w *kmsWorld) wantsBackup(want bool) {
	w.T.Helper()
	if out, _, _ := w.shell.Run("countersign check -o json"); strings.Contains(out, "transit key kube") != want {
		w.T.Errorf("check should ask for a backup: %v", want)
	}
}

// TestKMS follows docs/secrets/kubernetes.md with real API servers and etcd.
func TestKMS(t *testing.T) {
	harness.Slow(t, "kubernetes", "kubeapi")
	harness.TypesManual(t)
	w := newKMSWorld(t)
	w.SetBackupKey()
	all, first, last := w.machines, w.machines[0], w.machines[2]
	if name := w.write(first); !strings.Contains(w.stored(name), w.secrets[name]) {
		t.Fatal("the test does not find the plaintext of a Secret that is not encrypted")
	}

	t.Log("=== set it up, with the usual slips")
	w.shell.OK("countersign transit create kube")
	w.shell.OK("countersign entry create -s agent:label:role:control-plane -s unix:uid:0 " +
		"--id spiffe://example.org/kube/kms")
	w.shell.OK("countersign secret policy set transit/other --id spiffe://example.org/kube/kms --can encrypt,decrypt")
	w.until("the members have the entry and the policy", w.everyMemberKnows)
	w.startProvider(first, "kube", "no policy allows spiffe://example.org/kube/kms to encrypt transit/kube")
	w.startProvider(first, "other", "there is no transit key other")
	w.shell.OK(kmsPolicy + "encrypt,decrypt")
	for _, m := range all {
		w.startProvider(m, "kube", "KMS provider started")
	}
	w.startAPIServer(first)
	w.works("encrypting", first)
	w.startAPIServer(all[1])
	w.startAPIServer(last)
	w.works("encrypting", all...)
	w.wantsBackup(true)
	w.shell.OK("countersign backup save ca.backup")
	w.wantsBackup(false)
	w.rewrite("v1", all...)

	t.Log("=== rotate")
	if out := w.shell.OK("countersign transit rotate kube"); !strings.Contains(out, kmsRewrite) {
		t.Errorf("rotate does not print the command:\n%s", out)
	}
	w.wantsBackup(true)
	second := w.rewrite("v2", all...)
	for _, line := range []string{
		"update kube --min-version 2", "delete kube --confirm kube", "delete kube --dry-run",
	} {
		w.Refused("countersign transit "+line, "--kubernetes-rewritten")
	}
	w.shell.OK("countersign transit update kube --min-version 2 --kubernetes-rewritten")
	w.shell.OK("countersign backup save v2.backup")
	w.works("after the rotation", all...)

	t.Log("=== restart an agent and a provider")
	last.agent.Kill()
	w.must(w.RestartAgent(w.Ctx, last.agent))
	w.startProvider(all[1], "kube", "the transit key works")
	w.works("after restarts", all...)

	t.Log("=== an outage that outlasts the API server's three minutes, and the SVIDs")
	for _, m := range w.Members {
		m.Kill()
	}
	w.startAPIServer(last)
	for began := time.Now(); time.Since(began) < 200*time.Second; time.Sleep(10 * time.Second) {
		w.must(errors.Join(w.ready(first), w.read(all[1], w.write(first)), w.read(first, "s0")))
	}
	w.logs(first, "no member answers")
	w.unready(last)
	for _, m := range w.Members {
		w.must(w.LaunchMember(m))
	}
	w.works("after a cold start", last)
	all[1].apiServer.Kill()
	last.apiServer.Kill()

	t.Log("=== restore a backup that lacks the newest version")
	w.shell.OK("countersign transit rotate kube")
	lost := w.rewrite("v3", first)
	for _, m := range w.Members {
		m.Kill()
		w.must(os.Rename(filepath.Join(m.Dir, "data"), filepath.Join(m.Dir, "lost")))
	}
	m := w.Members[0]
	w.shell.OK(fmt.Sprintf("countersign backup restore v2.backup -c %s/server.yaml --key %s", m.Dir, w.BackupKey()))
	w.must(w.RestartMember(w.Ctx, m))
	if id := w.rewrite("v2", first); id != second {
		t.Errorf("version 2 had the key ID %s, and now has %s", second, id)
	}
	w.Refused("countersign transit delete kube --confirm kube", "--kubernetes-rewritten")
	w.shell.OK("countersign transit rotate kube")
	if id := w.rewrite("v3", first); id == lost {
		t.Errorf("other key material has the key ID %s again", id)
	}
	w.startAPIServer(first)
	w.works("after the restore and a restart of etcd", first)

	t.Log("=== take the key away")
	w.shell.OK(kmsPolicy + "encrypt")
	w.unready(first)
	w.logs(first, "no policy allows spiffe://example.org/kube/kms to decrypt transit/kube")
	w.NoPlaintext("etcd", []byte(w.stored("")))
}

// TestKMSSeedInAnOutage: only the API server that lacks another's seed stops being ready, and it recovers by itself.
func TestKMSSeedInAnOutage(t *testing.T) {
	harness.Slow(t, "kubernetes", "kubeapi")
	w := newKMSWorld(t)
	reader, writer := w.machines[0], w.machines[1]
	w.shell.OK("countersign transit create kube")
	w.shell.OK("countersign entry create -s agent:label:role:control-plane -s unix:uid:0 " +
		"--id spiffe://example.org/kube/kms")
	w.shell.OK(kmsPolicy + "encrypt,decrypt")
	w.until("the members have the entry and the policy", w.everyMemberKnows)
	for _, m := range []*controlPlane{reader, writer} {
		w.startProvider(m, "kube", "the transit key works")
		w.startAPIServer(m)
		w.until(m.url+" is ready", func() error { return w.ready(m) })
	}
	w.must(w.read(writer, w.write(reader)))
	for _, m := range w.Members {
		m.Kill()
	}
	w.write(writer)
	w.unready(reader)
	w.must(errors.Join(w.ready(writer), w.read(writer, w.write(reader))))
	for _, m := range w.Members {
		w.must(w.LaunchMember(m))
	}
	w.works("after the outage", reader, writer)
}

// everyMemberKnows returns nil once all members have every write, which an admin's read waits for.
func (w *kmsWorld) everyMemberKnows() (err error) {
	for _, m := range w.Members {
		_, e := m.Admin(w.Ctx, harness.Bin, "transit", "list")
		err = errors.Join(err, e)
	}
	return err
}
