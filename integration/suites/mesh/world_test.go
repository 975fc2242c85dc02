//go:build integration

package mesh

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/integration/node"
	"countersign.io/countersign/internal/task/retry"
)

// toolsImage has Debian's PostgreSQL, psql, NATS, curl and a shell, and the program pod.
const toolsImage = "node.test/tools:it"

// meshPlay is a test's part of a cluster that has kube-proxy and the mesh.
type meshPlay struct {
	*harness.Play
	m *harness.Terminal
}

// newMeshCluster starts a Kubernetes that ends with the test, and gives it the applications' images.
func newMeshCluster(t *testing.T, domain string, kubeletFlags ...string) *meshPlay {
	t.Helper()
	return newMeshNodes(t, domain, 1, kubeletFlags...)
}

// newMeshNodes is newMeshCluster with so many nodes and members. Several nodes also have host ports.
func newMeshNodes(t *testing.T, domain string, count int, kubeletFlags ...string) *meshPlay {
	t.Helper()
	harness.NeedRoot(t)
	harness.NeedPrograms(t, "nft", "psql", "curl")
	programs, err := harness.BuildStatic()
	if err != nil {
		t.Fatal(err)
	}
	n, err := harness.StartNode(func(c *node.Config) {
		c.Services, c.HostPorts, c.Issuer = true, count > 1, "https://kubernetes."+domain
		c.KubeletFlags = kubeletFlags
	})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(5+7*count)*time.Minute)
	s := &harness.Stage{N: n, Installed: node.Installation{
		Countersign: filepath.Join(harness.Bin, "countersign"), Programs: programs, TrustDomain: domain, Members: count,
		// With the default request, a machine with two cores has room for fewer than twenty pods.
		Set: []string{"logFormat=text", "mesh.enabled=true", "mesh.proxy.resources.requests.cpu=10m"},
	}}
	p := (&meshPlay{Play: &harness.Play{Stage: s, Ctx: ctx}}).in(t, "default")
	t.Cleanup(func() {
		defer cancel()
		if t.Failed() {
			_, _, _ = p.m.Run("kubectl get pods,services -A -o wide")
			t.Log(p.Explain(ctx, errors.New("what the product wrote")))
		}
		p.must(n.Close())
	})
	images := []node.Image{harness.NginxImage(t), p.tools(programs)}
	p.must(n.Build(ctx, images...))
	for range count - 1 {
		_, err := n.AddWorker(ctx, images...)
		p.must(err)
	}
	return p
}

func (p *meshPlay) tools(programs string) node.Image {
	p.T.Helper()
	root := cluster.Tool("servers")
	postgres, _ := filepath.Glob(root + "/usr/lib/postgresql/*")
	if len(postgres) != 1 {
		p.T.Fatalf("%s has the versions %q of PostgreSQL", root, postgres)
	}
	home := postgres[0]
	passwd := filepath.Join(p.T.TempDir(), "passwd") // initdb needs a user with a name
	image := node.Image{
		Name: toolsImage, Programs: []string{filepath.Join(programs, "pod")},
		Files: map[string]string{"/etc/passwd": passwd},
	}
	psql := strings.TrimPrefix(home, root) + "/bin/psql"
	p.must(errors.Join(
		os.WriteFile(passwd, []byte("shop:x:1000:1000::/tmp:/bin/sh\n"), 0o644),
		image.AddLinked(root, home+"/bin/postgres", home+"/bin/initdb", home+"/lib/plpgsql.so",
			home+"/lib/dict_snowball.so", root+"/usr/sbin/nats-server", "/bin/sh"),
		image.AddLinked(strings.TrimPrefix(home, root), psql), image.AddLinked("/usr/bin", "/usr/bin/curl"),
		image.AddFolder(root, root+"/usr/share/postgresql"),
	))
	return image
}

// installMesh installs the chart with more values.
func (p *meshPlay) installMesh(set ...string) {
	p.T.Helper()
	p.Installed.Set = append(p.Installed.Set, set...)
	p.must(p.N.Install(p.Ctx, p.Installed))
	p.awaitWebhook()
}

// awaitWebhook waits until the API server reaches the webhook, which is a moment after its pod is ready.
func (p *meshPlay) awaitWebhook() {
	p.T.Helper()
	p.Apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: trial, labels: {countersign.io/mesh: strict}}\n")
	p.eventually("the webhook answers", func() error {
		trial := corev1.Pod{Spec: corev1.PodSpec{Containers: []corev1.Container{{Name: "main", Image: toolsImage}}}}
		trial.Name = "trial"
		return p.N.Do(p.Ctx, "POST", "/api/v1/namespaces/trial/pods?dryRun=All", trial, nil)
	})
}

// in returns the same cluster for a test and a namespace.
func (p *meshPlay) in(t *testing.T, ns string) *meshPlay {
	q := &harness.Play{Stage: p.Stage, T: t, Ctx: p.Ctx, NS: ns}
	return &meshPlay{q, q.Terminal()}
}

// namespace makes a namespace under the restricted Pod Security Standard. mode is its mesh label, or empty.
func (p *meshPlay) namespace(name, mode string) *meshPlay {
	p.T.Helper()
	p.Apply("apiVersion: v1\nkind: Namespace\nmetadata: {name: " + name +
		", labels: {pod-security.kubernetes.io/enforce: restricted}}\n")
	q := p.in(p.T, name)
	if mode != "" {
		q.label(mode)
	}
	p.T.Cleanup(func() {
		if p.T.Failed() {
			q.showPods()
		}
		// Idle pods would take the processors from later steps.
		_ = p.N.Do(p.Ctx, "DELETE", "/api/v1/namespaces/"+name, nil, nil)
	})
	return q
}

func (p *meshPlay) showPods() {
	_, _, _ = p.m.Run("kubectl get pods -o wide -n " + p.NS + "; kubectl events --types Warning -n " + p.NS)
	pods, _ := p.N.Pods(p.Ctx, p.NS, "")
	for _, pod := range pods {
		for _, c := range slices.Concat(pod.Spec.InitContainers, pod.Spec.Containers) {
			if out, _ := p.N.Logs(p.Ctx, p.NS, pod.Name, c.Name); out != "" {
				p.T.Logf("--- %s/%s %s\n%s", p.NS, pod.Name, c.Name, out[max(0, len(out)-2000):])
			}
		}
	}
}

func (p *meshPlay) label(mode string) {
	p.T.Helper()
	p.m.OK("kubectl label --overwrite namespace " + p.NS + " countersign.io/mesh=" + mode)
}

func (p *meshPlay) must(err error) {
	p.T.Helper()
	if err != nil {
		p.T.Fatal(err)
	}
}

// sideBySide runs subtests at the same time, however few the processors: they wait for pods most of the time.
func (p *meshPlay) sideBySide(steps map[string]func(*meshPlay)) {
	var all sync.WaitGroup
	for name, step := range steps {
		all.Go(func() { p.T.Run(name, func(t *testing.T) { step(p.in(t, p.NS)) }) })
	}
	all.Wait()
}

// eventually retries, for what no event announces.
func (p *meshPlay) eventually(what string, ok func() error) {
	p.T.Helper()
	p.eventuallyWithin(time.Minute, what, ok)
}

// recordsDelay is how long an allowed call may take to show in the records.
const recordsDelay = 150 * time.Second

func (p *meshPlay) eventuallyWithin(limit time.Duration, what string, ok func() error) {
	p.T.Helper()
	for first := time.Now(); ; {
		began := time.Now()
		err := ok()
		if err == nil {
			p.T.Logf("%s: after %v", what, harness.Since(first))
			return
		}
		if time.Since(first) > limit || !retry.Sleep(p.Ctx, harness.PollPause(began)) {
			p.T.Fatalf("%s: %v", what, err)
		}
	}
}

// countersign runs an operator's command that must succeed.
func (p *meshPlay) countersign(args ...string) string {
	p.T.Helper()
	out, err := p.Admin(p.Ctx, args...)
	p.T.Logf("$ countersign %s\n%s", strings.Join(args, " "), out)
	p.must(err)
	return out
}

// id returns the name of a service account of the namespace, or with "*" of them all.
func (p *meshPlay) id(account string) string {
	if account != "*" {
		account = "sa/" + account
	}
	return "spiffe://" + p.Installed.TrustDomain + "/ns/" + p.NS + "/" + account
}

// rule creates an intention and returns its ID.
func (p *meshPlay) rule(from, to string, flags ...string) string {
	p.T.Helper()
	var made struct{ ID string }
	harness.ParseJSON(p.T, p.countersign(append([]string{"intention", "create", "-o", "json", "--from", from, "--to",
		to}, flags...)...), &made)
	return made.ID
}

// allowAll lets the whole trust domain call the namespace.
func (p *meshPlay) allowAll() string {
	p.T.Helper()
	return p.rule("spiffe://"+p.Installed.TrustDomain, p.id("*"), "--allow")
}

// ready waits until an app has exactly so many pods, all ready, and returns the first.
func (p *meshPlay) ready(app string, count int) *meshPod {
	p.T.Helper()
	pods, err := p.N.WaitReady(p.Ctx, p.NS, "app="+app, count)
	p.must(err)
	return &meshPod{p, &pods[0]}
}

// restart replaces the pods of workloads such as deployment/web, and waits for the new ones.
func (p *meshPlay) restart(workload string) {
	p.T.Helper()
	p.m.OK(fmt.Sprintf("kubectl rollout restart -n %s %s && kubectl rollout status --timeout=3m -n %[1]s %s",
		p.NS, workload))
}

// await waits until a pod is as wanted.
func (p *meshPlay) await(name, what string, ok func(*corev1.Pod) bool) {
	p.T.Helper()
	p.must(node.WaitFor(p.Ctx, p.N, "/api/v1/namespaces/"+p.NS+"/pods", name, what, ok))
}

// meshPod is a pod whose container "main" has toolsImage.
type meshPod struct {
	p *meshPlay
	*corev1.Pod
}

// call is a client's command line. It prints the word if the server answers, and the word passes the network.
type call func(word string) []string

func byHTTP(address string) call {
	return func(word string) []string {
		return []string{"/curl", "-sSfg", "-m", "10", "http://" + address + "/" + word}
	}
}

func bySQL(host string) call {
	return func(word string) []string {
		return []string{"/bin/psql", "postgresql://shop@" + host + "/postgres?connect_timeout=10", "-Atc",
			"select '" + word + "'"}
	}
}

func byNATS(address string) call {
	return func(word string) []string { return []string{"/pod", "publish", address, word} }
}

// try makes one call with a new word.
func (c *meshPod) try(call call) (word string, err error) {
	word = "word" + harness.Random(8)
	out, err := c.p.N.Exec(c.p.Ctx, c.Namespace, c.Name, "main", call(word)...)
	if err == nil && !strings.Contains(out, word) {
		err = errors.New("another answer")
	}
	if err != nil {
		err = fmt.Errorf("%w: %s", err, out)
	}
	return word, err
}

// reaches waits until a call succeeds, and returns its word.
func (c *meshPod) reaches(call call) (word string) {
	c.p.T.Helper()
	c.p.eventually(fmt.Sprint(c.Name, " succeeds with ", call("")), func() (err error) {
		word, err = c.try(call)
		return err
	})
	return word
}

// refusedSoon waits until a call is refused. A timeout or an unknown name is no refusal.
func (c *meshPod) refusedSoon(call call) {
	c.p.T.Helper()
	c.p.eventually(fmt.Sprint(c.Name, " is refused with ", call("")), func() error { return c.refusal(call) })
}

// refused checks that the very next call is refused.
func (c *meshPod) refused(call call) {
	c.p.T.Helper()
	if err := c.refusal(call); err != nil {
		c.p.T.Errorf("%s with %v: %v", c.Name, call(""), err)
	}
}

func (c *meshPod) refusal(call call) error {
	_, err := c.try(call)
	if err == nil {
		return errors.New("the call succeeded")
	}
	for _, sign := range []string{
		"reset by peer", "onnection refused", "curl: (7)", "curl: (52)", "curl: (55)", "error: 403",
		"closed the connection", "no message came back: <nil>",
	} {
		if strings.Contains(err.Error(), sign) {
			return nil
		}
	}
	return fmt.Errorf("no refusal: %w", err)
}

// onTheWire makes calls that must succeed, and checks whether their words can be read between the pods.
func (c *meshPod) onTheWire(readable bool, calls ...call) {
	c.p.T.Helper()
	for _, call := range calls {
		c.reaches(call)
		var word string
		tap := c.p.tapped(func() {
			var err error
			word, err = c.try(call)
			c.p.must(err)
		})
		if tap.Saw(word) != readable {
			c.p.T.Errorf("%s with %v: readable on the wire: %t, want %t", c.Name, call(""), !readable, readable)
		}
	}
}

// taps has the packets of each node.
type taps []*node.Tap

func (all taps) Saw(text string) bool {
	return slices.ContainsFunc(all, func(t *node.Tap) bool { return t.Saw(text) })
}

// tapped returns the packets that passed the nodes while f ran.
func (p *meshPlay) tapped(f func()) (all taps) {
	p.T.Helper()
	for _, n := range p.N.All() {
		tap, err := n.Tap()
		p.must(err)
		defer tap.Close()
		all = append(all, tap)
	}
	f()
	// Packets are read in order, so a tap has all of f's once it has a later one.
	for i, n := range p.N.All() {
		last, err := n.Dial(p.Ctx, "udp", "127.0.0.1:9")
		p.must(err)
		defer last.Close()
		mark := "mark" + harness.Random(8)
		_, err = last.Write([]byte(mark))
		p.must(err)
		for !all[i].Saw(mark) {
			if !retry.Sleep(p.Ctx, 5*time.Millisecond) {
				p.T.Fatal("the tap has lost packets")
			}
		}
	}
	return all
}

// follow opens the output of a container.
func (c *meshPod) follow(container string) *harness.RunningPod {
	c.p.T.Helper()
	out, err := c.p.N.Output(c.p.Ctx, c.Pod, container)
	c.p.must(err)
	c.p.T.Cleanup(func() { out.Close() })
	return &harness.RunningPod{P: c.p.Play, Pod: c.Pod, Out: out}
}

// unharmed checks that "pod load" is served before and after a disturbance, and that no request fails in between.
func unharmed(what string, disturb func(), loads ...*harness.RunningPod) {
	from := make([]int, len(loads))
	for i, r := range loads {
		r.P.T.Helper()
		r.Next("served", len(r.Seen()))
		from[i] = len(r.Seen())
	}
	began := time.Now()
	disturb()
	for i, r := range loads {
		r.Next("served", len(r.Seen())+1)
		seen := r.Seen()[from[i]:]
		failed := slices.DeleteFunc(slices.Clone(seen), func(g harness.Glimpse) bool { return g.Event != "failed" })
		r.P.T.Logf("%s: %s had %d requests served and %d failed in %v",
			what, r.Pod.Name, 20*(len(seen)-len(failed)), len(failed), harness.Since(began))
		if len(failed) > 0 {
			r.P.T.Errorf("%s: requests of %s failed: %v", what, r.Pod.Name, failed[:min(5, len(failed))])
		}
	}
}
