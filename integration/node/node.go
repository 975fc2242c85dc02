// Package node starts a whole Kubernetes of one node for tests: API server, controller manager, scheduler, kubelet,
// containerd, runc and the bridge plugin, all real, and a name server for headless services. They run in PID, mount and
// network namespaces of their own, so that they touch nothing of the machine's but control groups, and end with the
// process that started them. It needs root, iproute2, and the tools kubernetes, kubeapi and containerd.
//
// AddWorker adds nodes, each with its own namespaces, kubelet and containerd. DefaultStorageClass provisions volumes.
//
// Without Config.Services there is no kube-proxy: of all services with an address of their own, only "kubernetes" and
// the name server work.
package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	corev1 "k8s.io/api/core/v1"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/internal/task/retry"
)

// Name is what the API server calls the first node.
const Name = "node-1"

// KubeletDir is the kubelet's folder, as the node sees it.
const KubeletDir = "/var/lib/kubelet"

// PauseImage is the one that keeps a pod's namespaces.
const PauseImage = "node.test/pause:1"

// Config locates the programs and files of a node.
type Config struct {
	Dir   string // of this node, empty, with a path of 40 characters at the most: sockets live in it
	Hold  string // the command hold, built
	Pause string // a static program that waits, for PauseImage
	// Sandbox has runsc and containerd-shim-runsc-v1, gVisor's, for the handlers RunscOpen and RunscClosed of a
	// RuntimeClass; empty: neither.
	Sandbox string
	// Issuer of service account tokens; the API server's flags beyond the usual.
	Issuer   string
	APIFlags []string
	// KubeletFlags are the kubelet's flags beyond the usual.
	KubeletFlags []string
	// Services adds kube-proxy, names for cluster IPs, and IPv6 beside IPv4 for pods and Services. It needs the program
	// nft.
	Services bool
	// HostPorts makes the hostPort of a container work. It needs the program iptables.
	HostPorts bool
}

// Node is a node of Kubernetes: the first one, which runs the control plane, or a worker. Its methods can be called
// concurrently, except for AddWorker, PowerOff, PowerOn and Close.
type Node struct {
	URL  string       // of the API server, within the node
	HTTP *http.Client // reaches it as its administrator

	conf  Config
	group string // name of the control groups that its pods are in
	slice string // folder of the control groups of its daemons; empty: there are none
	hold  *holder

	first   *Node   // runs the control plane; nil: this node does
	index   int     // 0 for the first node
	workers []*Node // only the first node has them

	mu    sync.Mutex // guards kinds
	kinds map[string]map[string]kind

	background context.Context // for the goroutines in this process
	stop       context.CancelFunc
	done       sync.WaitGroup
}

// Start starts a node and waits until it is ready for pods. What it started ends with Close, or with this process.
func Start(ctx context.Context, conf Config) (*Node, error) {
	if len(conf.Dir) > 40 {
		return nil, fmt.Errorf("starting a node: the path %s is too long for sockets", conf.Dir)
	}
	for _, f := range []string{
		cluster.Tool("kubeapi/bin/kubeapi"), component("kubelet"), deb("bin/containerd"),
	} {
		if _, err := os.Stat(f); err != nil {
			return nil, fmt.Errorf("starting a node: %w: run integration/tools/install kubernetes kubeapi containerd",
				err)
		}
	}
	n := &Node{
		conf: conf, group: GroupName(filepath.Base(conf.Dir)), kinds: map[string]map[string]kind{},
		URL: "https://" + Address,
	}
	n.background, n.stop = context.WithCancel(context.Background())
	if err := n.start(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("starting a node: %w", err), n.Close())
	}
	return n, nil
}

// GroupName names a control group after this process. That lets integration/run tell what a dead process left behind
// from the groups of a run beside it.
func GroupName(suffix string) string { return fmt.Sprintf("cs-it-%d-%s", os.Getpid(), suffix) }

// deb is a file of a Debian package.
func deb(name string) string { return cluster.Tool("containerd/usr/" + name) }

// component returns the path of a Kubernetes program.
func component(name string) string { return cluster.Tool("kubernetes/bin/" + name) }

// boot makes the namespaces and the control groups.
func (n *Node) boot() error {
	if err := os.MkdirAll(n.path("log"), 0o755); err != nil {
		return err
	}
	log, err := os.Create(n.path("log/hold"))
	if err != nil {
		return err
	}
	defer log.Close()
	if n.hold, err = newHolder(n.conf.Hold, n.conf.Dir, n.address(), log); err != nil {
		return err
	}
	return n.makeGroups()
}

func (n *Node) start(ctx context.Context) error {
	if err := n.boot(); err != nil {
		return err
	}
	if n.conf.Services {
		if err := n.prepareServices(ctx); err != nil {
			return err
		}
	}
	if err := n.StartAPI(ctx); err != nil {
		return err
	}
	var err error
	if n.HTTP, err = n.administrator(); err != nil {
		return err
	}
	if err := n.serveNames(n.background); err != nil {
		return err
	}
	for _, start := range []func(context.Context) error{n.startControllers, n.startRuntime, n.StartKubelet} {
		if err := start(ctx); err != nil {
			return err
		}
	}
	if err := WaitFor(ctx, n, "/api/v1/nodes", Name, "the node is ready", Ready); err != nil {
		return err
	}
	if n.conf.Services {
		if err := n.startProxy(ctx); err != nil {
			return err
		}
	}
	// A controller creates the account, and no pod can be created without it.
	any := func(*corev1.ServiceAccount) bool { return true }
	return WaitFor(ctx, n, "/api/v1/namespaces/default/serviceaccounts", "default",
		"there is the service account default", any)
}

// Ready reports whether a node has the condition Ready.
func Ready(n *corev1.Node) bool {
	for _, c := range n.Status.Conditions {
		if c.Type == corev1.NodeReady {
			return c.Status == corev1.ConditionTrue
		}
	}
	return false
}

// Dir is the node's folder.
func (n *Node) Dir() string { return n.conf.Dir }

func (n *Node) path(name string) string { return filepath.Join(n.conf.Dir, name) }

// Close ends everything and removes the control groups; the folder is the caller's.
func (n *Node) Close() error {
	n.stop()
	var err error
	for _, w := range n.workers {
		err = errors.Join(err, w.PowerOff())
	}
	err = errors.Join(err, n.PowerOff())
	n.done.Wait()
	return err
}

// Log is the last part of what a daemon wrote.
func (n *Node) Log(name string) string {
	data, _ := os.ReadFile(n.path("log/" + name))
	return string(data[max(0, len(data)-6000):])
}

// daemon starts a program in the node.
func (n *Node) daemon(ctx context.Context, name string, argv ...string) error {
	if n.slice != "" {
		// As systemd does: a group for each daemon, beside that of all pods. Otherwise each of their many processes
		// would get as large a share of the processors as all pods together, those of members and agents among them.
		argv = append([]string{
			"/bin/sh", "-ec", `mkdir -p "$0"; echo 0 > "$0/cgroup.procs"; exec "$@"`, filepath.Join(n.slice, name),
		}, argv...)
	}
	path := deb("bin") + ":" + deb("sbin") + ":" + os.Getenv("PATH")
	if n.conf.Sandbox != "" {
		path = n.conf.Sandbox + ":" + path // containerd finds a shim there by its name
	}
	if _, err := n.hold.ask(ctx,
		Request{Name: name, Argv: argv, Env: []string{"PATH=" + path}, Log: n.path("log/" + name)}); err != nil {
		return fmt.Errorf("starting %s: %w", name, err)
	}
	return nil
}

// Run runs a program in the node's namespaces to its end.
func (n *Node) Run(ctx context.Context, stdin string, argv ...string) (string, error) {
	out, err := n.hold.ask(ctx, Request{Argv: argv, Stdin: stdin})
	if err != nil {
		return out, fmt.Errorf("%s: %w", strings.Join(argv, " "), err)
	}
	return out, nil
}

// StartAPI starts the API server, also one that was stopped before; one that runs is left alone.
func (n *Node) StartAPI(ctx context.Context) error {
	if n.hold.runs("api") {
		return nil
	}
	argv := []string{
		cluster.Tool("kubeapi/bin/kubeapi"), "-bin", cluster.Tool("kubernetes/bin"),
		"-dir", n.conf.Dir, "-port", "443", "-bind", "0.0.0.0",
		"-address", Address, "-node", Name,
	}
	if n.conf.Issuer != "" {
		argv = append(argv, "-issuer", n.conf.Issuer)
	}
	argv = append(argv, "--")
	if n.conf.Services { // the API server then publishes its own endpoint, for kube-proxy
		argv = append(argv, "--service-cluster-ip-range="+serviceSubnets, "--endpoint-reconciler-type=lease")
	}
	log := n.path("log/api")
	before, _ := os.Stat(log)
	if err := n.daemon(ctx, "api", append(argv, n.conf.APIFlags...)...); err != nil {
		return err
	}
	return n.poll(ctx, "the API server", func() error {
		data, err := os.ReadFile(log)
		if err != nil {
			return err
		}
		if before != nil {
			data = data[min(before.Size(), int64(len(data))):]
		}
		if !strings.Contains("\n"+string(data), "\nREADY\n") {
			return fmt.Errorf("it does not say READY: %s", tail(data))
		}
		return nil
	})
}

// StopAPI ends the API server at once, and its etcd with it.
func (n *Node) StopAPI(ctx context.Context) error { return n.hold.kill(ctx, "api") }

// HangAPI has the API server answer nobody, and ContinueAPI has it go on.
func (n *Node) HangAPI(ctx context.Context) error { return n.signal(ctx, "api", unix.SIGSTOP) }

// ContinueAPI undoes HangAPI.
func (n *Node) ContinueAPI(ctx context.Context) error { return n.signal(ctx, "api", unix.SIGCONT) }

// StopKubelet makes the node look lost to the API server: its pods keep running, but their status is not reported.
func (n *Node) StopKubelet(ctx context.Context) error { return n.hold.kill(ctx, "kubelet") }

func (n *Node) signal(ctx context.Context, name string, s syscall.Signal) error {
	_, err := n.hold.ask(ctx, Request{Name: name, Signal: int(s)})
	return err
}

// poll retries for at most a minute, for conditions that no event signals.
func (n *Node) poll(ctx context.Context, what string, ok func() error) error {
	return n.pollFor(ctx, time.Minute, what, ok)
}

func (n *Node) pollFor(ctx context.Context, limit time.Duration, what string, ok func() error) error {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	for first := time.Now(); ; {
		err := ok()
		var stop final
		if err == nil || errors.As(err, &stop) {
			return err
		}
		// The pause grows, or a dozen waiting tests would take the processors from what they wait for.
		if !retry.Sleep(ctx, min(50*time.Millisecond+time.Since(first)/10, time.Second)) {
			return fmt.Errorf("waiting for %s: %w: %w", what, ctx.Err(), err)
		}
	}
}

func tail(data []byte) string { return string(data[max(0, len(data)-2000):]) }

// Enter calls f on a thread in the node's network namespace: sockets that are made there stay there.
func (n *Node) Enter(f func() error) error {
	result := make(chan error, 1)
	go func() {
		runtime.LockOSThread() // and never unlocked: the thread ends with the goroutine
		if err := unix.Setns(int(n.hold.net.Fd()), unix.CLONE_NEWNET); err != nil {
			result <- fmt.Errorf("entering the node's network: %w", err)
			return
		}
		result <- f()
	}()
	return <-result
}

func writeFile(name, text string, mode os.FileMode) error {
	if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		return err
	}
	return os.WriteFile(name, []byte(text), mode)
}

// Import gives the node images: archives of this machine.
func (n *Node) Import(ctx context.Context, archives ...string) error {
	for _, a := range archives {
		if _, err := n.ctr(ctx, "images", "import", "--digests", a); err != nil {
			return err
		}
	}
	return nil
}

// Build makes images and imports them.
func (n *Node) Build(ctx context.Context, images ...Image) error {
	for _, i := range images {
		file := n.path("image.tar")
		f, err := os.Create(file)
		if err != nil {
			return err
		}
		if err := errors.Join(i.Write(f), f.Close(), n.Import(ctx, file), os.Remove(file)); err != nil {
			return err
		}
	}
	return nil
}

// Push copies an image of the node to a registry without TLS. The node does not get the image under its new name. It
// needs containerd 2.
func (n *Node) Push(ctx context.Context, image, to, userAndPassword string) error {
	_, err := n.ctr(ctx, "images", "push", "--local", "--plain-http", "--user", userAndPassword, to, image)
	return err
}

// Volumes makes so many persistent volumes of the node's disk, for claims without a storage class.
func (n *Node) Volumes(ctx context.Context, count int) error {
	var manifest strings.Builder
	for i := range count {
		dir := n.path(fmt.Sprintf("volume-%d", i))
		if err := os.Mkdir(dir, 0o755); err != nil {
			return err
		}
		fmt.Fprintf(&manifest, `---
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-%d}
spec:
  capacity: {storage: 10Gi}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  local: {path: %q}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [%s]}]}]}}
`, i, dir, Name)
	}
	return n.Apply(ctx, manifest.String())
}

func (n *Node) ctr(ctx context.Context, args ...string) (string, error) {
	argv := []string{deb("bin/ctr"), "-a", n.path("cri.sock"), "-n", "k8s.io"}
	return n.Run(ctx, "", append(argv, args...)...)
}

var _ io.Closer = (*Node)(nil)
