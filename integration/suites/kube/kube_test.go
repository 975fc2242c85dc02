//go:build integration

package kube

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// asker asks one member for X.509-SVIDs as the agent of node-1 does.
func asker(w *harness.World) func(token string) (id string, err error) {
	w.T.Helper()
	ask := askerOfAll(w)
	return func(token string) (string, error) {
		all, err := ask(token)
		if err == nil && len(all) != 1 {
			err = fmt.Errorf("%d SVIDs", len(all))
		}
		if err != nil {
			return "", err
		}
		return all[0], nil
	}
}

// askerOfAll has an agent ask for all identities of a pod, in the order in which programs see it.
func askerOfAll(w *harness.World) func(token string) (ids []string, err error) {
	w.T.Helper()
	var (
		mu   sync.Mutex // guards c and conn
		c    *cluster.Client
		conn *grpc.ClientConn
	)
	// The client does not renew its SVID, which lasts five seconds in some tests. A new client replaces it in time.
	connection := func() *grpc.ClientConn {
		mu.Lock()
		defer mu.Unlock()
		if c != nil && time.Until(c.NotAfter) > 2*time.Second {
			return conn
		}
		var err error
		c, err = w.NewClient(w.Ctx, "kube/node-1")
		if err != nil {
			w.T.Fatal(err)
		}
		fresh, err := c.Dial(w.Members[0].Address)
		if err != nil {
			w.T.Fatal(err)
		}
		w.T.Cleanup(func() { fresh.Close() })
		conn = fresh
		return conn
	}
	connection()
	_, public, err := cluster.NewKey()
	if err != nil {
		w.T.Fatal(err)
	}
	return func(token string) (ids []string, err error) {
		res, err := cluster.Issue(w.Ctx, workloadv1.NewWorkloadClient(connection()), token, public)
		if err != nil {
			if strings.Contains(err.Error(), token) ||
				strings.Contains(err.Error(), token[strings.LastIndex(token, ".")+1:]) {
				w.T.Errorf("a token is in the error")
			}
			return nil, err
		}
		for _, svid := range res.Svids {
			ids = append(ids, svid.SpiffeId)
		}
		return ids, nil
	}
}

// TestKubeForms verifies real tokens in each way that a kube cluster can be registered.
func TestKubeForms(t *testing.T) {
	t.Parallel()
	k := harness.NewKubeAPI(t)
	w := harness.NewWorld(t, 1, "")
	jwks := k.Jwks()
	reviewer := k.Kubeconfig("reviewer", harness.MayReview(), harness.MayWatch())
	reader := k.Kubeconfig("reader", mayReadKeys(), harness.MayWatch())
	url := "https://kubernetes.default.svc/openid/v1/jwks"
	harness.Register(w, "--jwks-file", jwks)
	ask := asker(w)
	for i, f := range []struct {
		name string
		how  []string
		ends bool // a deleted pod's token is refused
	}{
		{"TokenReview", []string{"--token-review", "--kubeconfig", reviewer}, true},
		{"JWKS held", []string{"--jwks-file", jwks}, false},
		{"JWKS through the API server", []string{"--jwks-url", url, "--kubeconfig", reader}, true},
		{"JWKS held and TokenReview", []string{"--jwks-file", jwks, "--token-review", "--kubeconfig", reviewer}, true},
	} {
		t.Run(f.name, func(t *testing.T) {
			harness.Register(w, f.how...)
			name := fmt.Sprintf("web-%d", i)
			p := k.Pod("shop", name, "web", "node-1")
			good := k.Token(p, "countersign")
			if id, err := ask(good); err != nil || id != "spiffe://"+harness.TrustDomain+"/ns/shop/sa/web" {
				t.Fatalf("the pod's own token: got %q, %v", id, err)
			}
			elsewhere := k.Pod("shop", name+"-b", "web", "node-2")
			unscheduled := k.Pod("shop", name+"-c", "web", "")
			signed := strings.LastIndex(good, ".")
			foreign := k.Token(elsewhere, "countersign")
			for _, bad := range []struct{ what, token, says string }{
				{"of a pod of another node", foreign, "node"},
				{"of a pod on no node", k.Token(unscheduled, "countersign"), "node"},
				{"for another audience", k.Token(p, "vault"), "audience"},
				{"for the API server", k.Token(p, ""), "audience"},
				{"bound to no pod", k.Request("shop", "web", "countersign", nil), "pod"},
				{
					"with another token's signature", good[:signed] + foreign[strings.LastIndex(foreign, "."):],
					"verifying",
				},
			} {
				_, err := ask(bad.token)
				if err == nil {
					t.Errorf("a token %s was accepted", bad.what)
					continue
				}
				t.Logf("a token %s: %v", bad.what, err)
				if !strings.Contains(err.Error(), bad.says) {
					t.Errorf("a token %s: the error does not say %q: %v", bad.what, bad.says, err)
				}
			}
			deleted := time.Now()
			k.Delete(p)
			if !f.ends {
				if _, err := ask(good); err != nil {
					t.Errorf("keys alone cannot tell that a pod has gone, and yet: %v", err)
				}
				return
			}
			w.Eventually("a deleted pod's token is refused", func() error {
				if _, err := ask(good); err == nil {
					return fmt.Errorf("accepted")
				}
				return nil
			})
			t.Logf("a deleted pod's token is refused after %v", time.Since(deleted).Round(time.Millisecond))
		})
	}
}

// TestKubeIssuerChanges: an API server has a new issuer and still accepts tokens of the old one. The cluster is
// registered with the old issuer, and stays the same cluster.
func TestKubeIssuerChanges(t *testing.T) {
	t.Parallel()
	const before = "https://before.example.org"
	k := harness.NewKubeAPI(t, "--service-account-issuer="+before)
	w := harness.NewWorld(t, 1, "")
	jwks := k.Jwks()
	seeing := k.Kubeconfig("seeing", harness.MayReview(), harness.MayWatch(), mayReadKeys())
	harness.Register(w, "--jwks-file", jwks)
	ask := asker(w)
	token := k.Token(k.Pod("shop", "web", "web", "node-1"), "countersign")
	for _, how := range [][]string{
		{"--token-review", "--kubeconfig", seeing},
		{"--jwks-url", "https://kubernetes.default.svc/openid/v1/jwks", "--kubeconfig", seeing},
		{"--jwks-file", jwks, "--kubeconfig", seeing},
		{"--jwks-file", jwks, "--issuer", harness.KubeIssuer},
	} {
		w.MustAdmin(append([]string{
			"kube", "add", "kube", "--replace", "--issuer", before, "--default-id", identity.DefaultKubeID,
		}, how...)...)
		if id, err := ask(token); err != nil || id != "spiffe://"+harness.TrustDomain+"/ns/shop/sa/web" {
			t.Errorf("registered with %q: got %q, %v", how, id, err)
		}
	}
	w.MustAdmin("kube", "add", "kube", "--replace", "--issuer", before, "--default-id", identity.DefaultKubeID,
		"--jwks-file", jwks)
	if id, err := ask(token); err == nil {
		t.Errorf("nobody vouches for the issuer, and yet the pod is %s", id)
	}
	w.Eventually("kube list says so", func() error {
		if out := w.MustAdmin("kube", "list"); !strings.Contains(out, harness.KubeIssuer) ||
			!strings.Contains(out, "cannot get new SVIDs") {
			return fmt.Errorf("%s", out)
		}
		return nil
	})
}

// TestKubePodEnds holds streams open in pods that end.
func TestKubePodEnds(t *testing.T) {
	t.Parallel()
	k := harness.NewKubeAPI(t)
	w := harness.NewWorld(t, 3, harness.ShortTTL)
	seeing := k.Kubeconfig("seeing", harness.MayReview(), harness.MayWatch())
	blind := k.Kubeconfig("blind", harness.MayReview())
	harness.Register(w, "--token-review", "--kubeconfig", seeing)
	a, err := w.StartAgent(w.Ctx, "kube/node-1")
	if err != nil {
		t.Fatal(err)
	}
	n := newKubelet(t, w.Ctx, w.Cluster, a.Socket)
	for _, f := range []struct {
		name, kubeconfig string
		within           time.Duration // a generous limit; the measured time is logged below
	}{
		{"pods watched", seeing, 15 * time.Second},
		{"pods not watched", blind, 40 * time.Second},
	} {
		t.Run(f.name, func(t *testing.T) {
			harness.Register(w, "--token-review", "--kubeconfig", f.kubeconfig)
			stays := k.Pod("shop", "stays-"+harness.Random(2), "stays", "node-1")
			goes := k.Pod("shop", "goes-"+harness.Random(2), "goes", "node-1")
			in := n.sandbox(goes.UID, "cgroupfs", k.Token(goes, "countersign"))
			gone, here := in.watch(), n.sandbox(stays.UID, "systemd", k.Token(stays, "countersign")).watch()
			for account, l := range map[string]*harness.Lines{"goes": gone, "stays": here} {
				l.Wait(t, w.Ctx, "the first SVID of "+account, func(l []string) bool {
					return harness.Contains(l, "spiffe://"+harness.TrustDomain+"/ns/shop/sa/"+account+" ")
				})
			}
			deleted := time.Now()
			k.Delete(goes)
			gone.Wait(t, w.Ctx, "PermissionDenied on the stream", func(l []string) bool {
				return harness.Contains(l, "permission denied")
			})
			took := time.Since(deleted)
			t.Logf("the stream of a deleted pod ended after %v: %s", took.Round(time.Millisecond), gone.Tail(1))
			if took > f.within {
				t.Errorf("the stream ended after %v", took)
			}
			if out := in.ask(); !strings.HasPrefix(out, "refused PermissionDenied") {
				t.Errorf("a deleted pod asks anew: %s", out)
			}
			svids := harness.Count(here.All(), "serial")
			here.Wait(t, w.Ctx, "the other pod's next SVID", func(l []string) bool {
				return harness.Count(l, "serial") > svids
			})
			if harness.Contains(here.All(), "permission denied") {
				t.Errorf("the other pod lost its identity meanwhile: %s", here.Tail(5))
			}
		})
	}
}

// TestKubeAgent attests node agents by the Kubernetes token of their own pod.
func TestKubeAgent(t *testing.T) {
	t.Parallel()
	k := harness.NewKubeAPI(t)
	w := harness.NewWorld(t, 1, harness.ShortTTL)
	k.Namespace("countersign")
	harness.Register(w, "--token-review", "--kubeconfig", k.Kubeconfig("reviewer", harness.MayReview(),
		harness.MayWatch()), "--agent-account", "countersign/agent")
	start := func(name string, p harness.KubePod) (*cluster.Process, string, func() error) {
		return startKubeAgent(w, name, "kube", k.Token(p, "countersign"))
	}

	listed := k.Pod("countersign", "agent-1", "agent", "node-1")
	proc, socket, ready := start("listed", listed)
	w.Eventually("the agent is ready", ready)
	id := "spiffe://" + harness.TrustDomain + "/countersign/agent/kube/kube/node-1"
	if out := w.MustAdmin("agent", "list"); !strings.Contains(out, id) {
		t.Errorf("agent list does not show %s:\n%s", id, out)
	}
	web := k.Pod("shop", "web", "web", "node-1")
	n := newKubelet(t, w.Ctx, w.Cluster, socket)
	in := n.sandbox(web.UID, "systemd", k.Token(web, "countersign"))
	if out := in.ask(); !strings.Contains(out, "/ns/shop/sa/web") {
		t.Errorf("a pod behind that agent: %s", out)
	}
	other := k.Pod("shop", "other", "web", "node-2")
	if out := n.sandbox(other.UID, "systemd", k.Token(other, "countersign")).ask(); !strings.HasPrefix(out,
		"refused PermissionDenied") {
		t.Errorf("a pod of another node: %s", out)
	}

	t.Run("restart", func(t *testing.T) {
		proc.Kill()
		if err := os.RemoveAll(cluster.StateDir(w.Dir, "listed")); err != nil { // as after a boot: nothing is kept
			t.Fatal(err)
		}
		_, again, ready := start("listed", listed)
		w.Eventually("the restarted agent is ready without an operator", ready)
		if again != socket {
			t.Fatal("the socket has moved")
		}
		if out := in.ask(); !strings.Contains(out, "/ns/shop/sa/web") {
			t.Errorf("a pod behind the restarted agent: %s", out)
		}
	})
	t.Run("account not listed", func(t *testing.T) {
		impostor := k.Pod("shop", "agent", "agent", "node-2") // shop/agent is not countersign/agent
		_, _, ready := start("unlisted", impostor)
		log := filepath.Join(w.Dir, "unlisted", "log")
		w.Eventually("the agent says why it is refused", func() error {
			if ready() == nil {
				t.Fatal("the agent is ready")
			}
			data, _ := os.ReadFile(log)
			if !strings.Contains(string(data), "shop/agent") {
				return fmt.Errorf("the log does not name the account: %s", data)
			}
			return nil
		})
		if out := w.MustAdmin("agent", "list"); strings.Contains(out, "node-2") {
			t.Errorf("agent list shows the impostor:\n%s", out)
		}
	})
	t.Run("banned", func(t *testing.T) {
		w.MustAdmin("agent", "ban", id)
		w.Eventually("the pods lose their identity", func() error {
			if out := in.ask(); strings.Contains(out, "/ns/shop/sa/web") {
				return fmt.Errorf("still served: %s", out)
			}
			return nil
		})
	})
}

// startKubeAgent starts an agent whose own pod has that token; ready asks it, as a probe does.
func startKubeAgent(w *harness.World,
	name, kubeCluster, token string) (p *cluster.Process, socket string, ready func() error) {
	w.T.Helper()
	dir := filepath.Join(w.Dir, name)
	health, err := cluster.FreeAddress()
	if err != nil {
		w.T.Fatal(err)
	}
	var b struct {
		CAPin string `json:"ca_pin"`
	}
	harness.ParseJSON(w.T, w.MustAdmin("bundle", "show", "-o", "json"), &b)
	state := cluster.StateDir(w.Dir, name)
	w.T.Cleanup(func() { os.RemoveAll(state) })
	socket = filepath.Join(dir, "agent.sock")
	yaml := fmt.Sprintf("version: 1\ntrust_domain: %s\nservers: [%q]\nca_pin: %s\nsocket: %s\nstate_dir: %s\n"+
		"health: %s\nattest: {kube: {cluster: %s, token_path: %s}}\n",
		w.TrustDomain, w.Members[0].Address, b.CAPin, socket, state, health, kubeCluster, filepath.Join(dir, "token"))
	if err := os.MkdirAll(dir, 0o755); err != nil {
		w.T.Fatal(err)
	}
	for file, text := range map[string]string{"token": token, "agent.yaml": yaml} {
		if err := os.WriteFile(filepath.Join(dir, file), []byte(text), 0o600); err != nil {
			w.T.Fatal(err)
		}
	}
	log, err := os.OpenFile(filepath.Join(dir, "log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		w.T.Fatal(err)
	}
	w.T.Cleanup(func() { log.Close() })
	if p, err = w.Start(name, nil, log, filepath.Join(harness.Bin, "countersign-agent"), "run",
		"-c", filepath.Join(dir, "agent.yaml")); err != nil {
		w.T.Fatal(err)
	}
	return p, socket, func() error {
		if p.Exited() {
			return fmt.Errorf("the agent has ended: see its log")
		}
		res, err := http.Get("http://" + health + "/ready")
		if err != nil {
			return err
		}
		defer res.Body.Close()
		if res.StatusCode != http.StatusOK {
			return fmt.Errorf("not ready: %s", res.Status)
		}
		return nil
	}
}

// TestKubeDown takes the API server away: first it hangs, then it is gone.
func TestKubeDown(t *testing.T) {
	t.Parallel()
	k := harness.NewKubeAPI(t)
	w := harness.NewWorld(t, 1, harness.ShortTTL)
	seeing := k.Kubeconfig("seeing", harness.MayReview(), harness.MayWatch(), mayReadKeys())
	jwks := k.Jwks()
	harness.Register(w, "--jwks-file", jwks, "--kubeconfig", seeing)
	a, err := w.StartAgent(w.Ctx, "kube/node-1")
	if err != nil {
		t.Fatal(err)
	}
	n := newKubelet(t, w.Ctx, w.Cluster, a.Socket)
	early := k.Pod("shop", "early", "web", "node-1")
	running := n.sandbox(early.UID, "cgroupfs", k.Token(early, "countersign")).watch()
	running.Wait(t, w.Ctx, "the first SVID", func(l []string) bool { return harness.Contains(l, "serial") })
	late := k.Pod("shop", "late", "late", "node-1")
	token := k.Token(late, "countersign")
	good := func(what string) {
		t.Helper()
		if out := n.sandbox(late.UID, "systemd", token).ask(); !strings.Contains(out, "/ns/shop/sa/late") {
			t.Errorf("%s, a new container: %s", what, out)
		}
		before := harness.Count(running.All(), "serial")
		running.Wait(t, w.Ctx, what+", the next two SVIDs", func(l []string) bool {
			return harness.Count(l, "serial") > before+1
		})
	}
	unavailable := func(what string) {
		t.Helper()
		out := n.sandbox(late.UID, "systemd", token).ask()
		t.Logf("%s, TokenReview asked for: %s", what, out)
		if !strings.HasPrefix(out, "refused Unavailable") || !strings.Contains(out, "TokenReview") {
			t.Errorf("%s, TokenReview asked for: want Unavailable and the reason, got: %s", what, out)
		}
	}
	w.Eventually("the watch has begun", func() error {
		p := k.Pod("shop", "probe-"+harness.Random(3), "web", "node-1")
		tok := k.Token(p, "countersign")
		k.Delete(p)
		if out := n.sandbox(p.UID, "systemd", tok).ask(); strings.Contains(out, "/ns/shop") {
			return fmt.Errorf("a deleted pod has an identity: %s", out)
		}
		return nil
	})

	k.Proc.Signal(syscall.SIGSTOP)
	defer k.Proc.Signal(syscall.SIGCONT)
	good("hanging, keys held")
	harness.Register(w, "--token-review", "--kubeconfig", seeing, "--untried")
	unavailable("hanging")

	k.Proc.Signal(syscall.SIGCONT)
	again := func(what string) {
		t.Helper()
		w.Eventually(what, func() error {
			if out := n.sandbox(late.UID, "systemd", token).ask(); !strings.Contains(out, "/ns/shop/sa/late") {
				return fmt.Errorf("%s", out)
			}
			return nil
		})
	}
	again("TokenReview serves when the API server is back")
	harness.Register(w, "--jwks-url", "https://kubernetes.default.svc/openid/v1/jwks", "--kubeconfig", seeing)
	again("fetched keys serve")
	k.Proc.Kill()
	good("gone, keys fetched before")
	harness.Register(w, "--jwks-file", jwks)
	good("gone, keys held, no kubeconfig")
	harness.Register(w, "--token-review", "--kubeconfig", seeing, "--untried")
	unavailable("gone")
	harness.Register(w, "--jwks-file", jwks, "--token-review", "--kubeconfig", seeing)
	unavailable("gone, keys and TokenReview")
}

// TestKubeDownAlone hangs an API server that many pods of a node depend on. Workloads that do not depend on it are
// served as usual.
func TestKubeDownAlone(t *testing.T) {
	t.Parallel()
	k := harness.NewKubeAPI(t)
	w := harness.NewWorld(t, 1, harness.ShortTTL)
	harness.Register(w, "--token-review", "--kubeconfig", k.Kubeconfig("seeing", harness.MayReview(),
		harness.MayWatch()))
	a, err := w.StartAgent(w.Ctx, "kube/node-1")
	if err != nil {
		t.Fatal(err)
	}
	n := newKubelet(t, w.Ctx, w.Cluster, a.Socket)
	w.CreateEntry(append(harness.UIDSelectors(), "--id", harness.ClientID)...)
	var pods []*harness.Lines
	for i := range 24 {
		p := k.Pod("shop", fmt.Sprintf("web-%d", i), "web", "node-1")
		pods = append(pods, n.sandbox(p.UID, "cgroupfs", k.Token(p, "countersign")).watch())
	}
	for _, p := range pods {
		p.Wait(t, w.Ctx, "the first SVID", func(l []string) bool { return harness.Contains(l, "serial") })
	}
	s := w.Watch(a)
	w.Until(s, "the process's identity", func(ids []string) bool { return len(ids) == 1 })
	k.Proc.Signal(syscall.SIGSTOP)
	defer k.Proc.Signal(syscall.SIGCONT)
	hung := time.Now()
	for i := range 6 {
		select {
		case <-s.Updates:
			t.Logf("rotation %d of the process after %v", i+1, time.Since(hung).Round(time.Millisecond))
		case err := <-s.Errs:
			t.Fatalf("the process lost its stream after %v: %v", time.Since(hung), err)
		case <-w.Ctx.Done():
			t.Fatal(w.Ctx.Err())
		}
	}
}

// TestKubeTwoClusters registers two kube clusters that look alike: the same namespace, account, pod and node names, and
// the same issuer. What tells them apart is their keys.
func TestKubeTwoClusters(t *testing.T) {
	t.Parallel()
	first, second := harness.NewKubeAPI(t), harness.NewKubeAPI(t)
	w := harness.NewWorld(t, 1, harness.ShortTTL)
	add := func(name, path string, k *harness.KubeAPI) {
		w.MustAdmin("kube", "add", name, "--issuer", harness.KubeIssuer, "--jwks-file", k.Jwks(), "--token-review",
			"--kubeconfig", k.Kubeconfig("member", harness.MayReview(), harness.MayWatch()), "--default-id", path,
			"--agent-account", "shop/agent")
	}
	add("first", "/first/ns/{k8s:ns}/sa/{k8s:sa}", first)
	add("second", "/second/ns/{k8s:ns}/sa/{k8s:sa}", second)
	node := map[string]*cluster.Agent{}
	for _, name := range []string{"first", "second"} {
		a, err := w.StartAgent(w.Ctx, name+"/node-1")
		if err != nil {
			t.Fatal(err)
		}
		node[name] = a
	}
	of := func(k *harness.KubeAPI) harness.KubePod { return k.Pod("shop", "web", "web", "node-1") }
	pods := map[string]harness.KubePod{"first": of(first), "second": of(second)}
	tokens := map[string]string{
		"first": first.Token(pods["first"], "countersign"), "second": second.Token(pods["second"], "countersign"),
	}
	for _, here := range []string{"first", "second"} {
		n := newKubelet(t, w.Ctx, w.Cluster, node[here].Socket)
		want := "identity spiffe://" + harness.TrustDomain + "/" + here + "/ns/shop/sa/web"
		if out := n.sandbox(pods[here].UID, "cgroupfs", tokens[here]).ask(); out != want {
			t.Errorf("a pod of cluster %s: got %q, want %q", here, out, want)
		}
		there := map[string]string{"first": "second", "second": "first"}[here]
		// Simulate a pod's volume that was copied to the other cluster with all its claims.
		if out := n.sandbox(pods[there].UID, "systemd", tokens[there]).ask(); !strings.HasPrefix(out,
			"refused PermissionDenied") {
			t.Errorf("a pod of cluster %s behind an agent of cluster %s: %s", there, here, out)
		}
		if out := n.sandbox(pods[here].UID, "systemd", tokens[there]).ask(); !strings.HasPrefix(out,
			"refused PermissionDenied") {
			t.Errorf("a token of cluster %s in a pod of cluster %s: %s", there, here, out)
		}
	}

	// A token with one cluster's claims and the other's signature matches no key, and each API server accepts only its
	// own tokens.
	mixed := tokens["first"][:strings.LastIndex(tokens["first"], ".")] +
		tokens["second"][strings.LastIndex(tokens["second"], "."):]
	n := newKubelet(t, w.Ctx, w.Cluster, node["first"].Socket)
	if out := n.sandbox(pods["first"].UID, "cgroupfs", mixed).ask(); !strings.HasPrefix(out, "refused") {
		t.Errorf("a token with the other cluster's signature: %s", out)
	}
	// Deleting a pod in one cluster does not affect the other cluster's pod.
	first.Delete(pods["first"])
	w.Eventually("a deleted pod's token is refused", func() error {
		if out := n.sandbox(pods["first"].UID, "systemd", tokens["first"]).ask(); strings.HasPrefix(out, "identity") {
			return fmt.Errorf("%s", out)
		}
		return nil
	})
	if out := newKubelet(t, w.Ctx, w.Cluster, node["second"].Socket).sandbox(pods["second"].UID, "systemd",
		tokens["second"]).ask(); !strings.HasPrefix(out, "identity") {
		t.Errorf("the other cluster's pod of the same name: %s", out)
	}
	// An agent's own token is bound to its cluster too.
	agent := second.Pod("shop", "agent", "agent", "node-1")
	_, _, ready := startKubeAgent(w, "carried", "first", second.Token(agent, "countersign"))
	log := filepath.Join(w.Dir, "carried", "log")
	w.Eventually("the agent says why it is refused", func() error {
		if ready() == nil {
			t.Fatal("the agent is ready")
		}
		data, _ := os.ReadFile(log)
		if !strings.Contains(string(data), "is from Kubernetes cluster") {
			return fmt.Errorf("the log does not say: %s", data)
		}
		return nil
	})
}
