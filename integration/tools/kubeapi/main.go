// Command kubeapi starts the smallest real Kubernetes control plane for tests: etcd on Unix sockets, and
// kube-apiserver. This process becomes the API server, so signals reach it directly, and etcd ends with it.
//
//	kubeapi -bin DIR -dir DIR -port 16443 [-node NAME] [-bind ADDRESS] [-address ADDRESS] [API server flag ...]
//
// It writes DIR/pki (admin.kubeconfig among it), where there is none yet, and prints READY once the API server says so.
// With -node it is the control plane of a node with that name: it has pairs for the kubelet, the controller manager and
// the scheduler as well, and may call the kubelet.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

func main() {
	dir := flag.String("dir", "", "state folder")
	port := flag.Int("port", 16443, "port")
	bind := flag.String("bind", "127.0.0.1", "address to listen on")
	address := flag.String("address", "127.0.0.1", "address by which clients and the node reach it")
	node := flag.String("node", "", "name of the node, if there is one")
	issuer := flag.String("issuer", "https://kubernetes.default.svc.cluster.local", "issuer of service account tokens")
	bin := flag.String("bin", "", "directory with etcd and kube-apiserver")
	wait := flag.Bool("wait", false, "only wait for the API server, and print READY")
	flag.Parse()
	p := place{*dir, *bind, *address, *port, *node}
	if *wait {
		waitReady(p.server(), filepath.Join(p.dir, "pki"))
		return
	}
	fmt.Fprintln(os.Stderr, "kubeapi:", run(p, *bin, *issuer)) // run returns only if it cannot start the API server
	os.Exit(1)
}

// place holds the control plane's folder, addresses and node.
type place struct {
	dir, bind, address string
	port               int
	node               string
}

func (p place) server() string { return "https://" + net.JoinHostPort(p.address, fmt.Sprint(p.port)) }

func run(p place, bin, issuer string) error {
	if !filepath.IsAbs(p.dir) {
		return fmt.Errorf("-dir %q: want an absolute path", p.dir)
	}
	server, pki := p.server(), filepath.Join(p.dir, "pki")
	if err := writePKI(pki, p); err != nil {
		return fmt.Errorf("making the keys: %w", err)
	}
	// Parent-death signals belong to a thread, and only the thread that calls exec survives it.
	runtime.LockOSThread()
	if err := unix.Prctl(unix.PR_SET_PDEATHSIG, uintptr(unix.SIGKILL), 0, 0, 0); err != nil {
		return fmt.Errorf("setting the parent-death signal: %w", err)
	}
	if err := os.WriteFile(filepath.Join(p.dir, "etcd.yaml"), []byte(etcdConfig), 0o600); err != nil {
		return err
	}
	if err := os.RemoveAll(filepath.Join(p.dir, "localhost:1")); err != nil { // a killed etcd leaves its socket
		return err
	}
	if err := startChild(p.dir, filepath.Join(bin, "etcd"), "--config-file", "etcd.yaml"); err != nil {
		return fmt.Errorf("starting etcd: %w", err)
	}
	if err := startChild(p.dir, "/proc/self/exe", append([]string{"-wait"}, os.Args[1:]...)...); err != nil {
		return fmt.Errorf("starting the readiness check: %w", err)
	}
	file := func(name string) string { return filepath.Join(pki, name) }
	args := []string{
		"--etcd-servers=unix://" + filepath.Join(p.dir, "localhost:1"),
		"--bind-address=" + p.bind, fmt.Sprintf("--secure-port=%d", p.port),
		"--advertise-address=" + p.address, // otherwise it looks for a default route, and a test has none
		"--endpoint-reconciler-type=none",
		"--tls-cert-file=" + file("apiserver.crt"), "--tls-private-key-file=" + file("apiserver.key"),
		"--client-ca-file=" + file("ca.crt"),
		"--service-account-issuer=" + issuer,
		"--service-account-jwks-uri=" + server + "/openid/v1/jwks",
		"--service-account-signing-key-file=" + file("sa.key"),
		"--service-account-key-file=" + file("sa.pub"),
		"--authorization-mode=Node,RBAC",
		"--service-cluster-ip-range=10.96.0.0/24",
		"--cert-dir=" + pki,
	}
	if p.node != "" {
		args = append(args,
			"--allow-privileged=true",
			"--enable-admission-plugins=NodeRestriction",
			"--kubelet-client-certificate="+file("admin.crt"), "--kubelet-client-key="+file("admin.key"),
			"--kubelet-certificate-authority="+file("ca.crt"),
			"--kubelet-preferred-address-types=InternalIP",
		)
	}
	program := filepath.Join(bin, "kube-apiserver")
	err := syscall.Exec(program, slices.Concat([]string{program}, args, flag.Args()), os.Environ())
	return fmt.Errorf("starting %s: %w", program, err)
}

// etcdConfig turns fsync off, because the state is thrown away. etcd 3.4 requires a socket's name to look like
// host:port, and creates it in its working directory.
const etcdConfig = `name: test
data-dir: etcd
logger: zap
log-level: error
unsafe-no-fsync: true
enable-grpc-gateway: false
listen-client-urls: unix://localhost:1
advertise-client-urls: unix://localhost:1
listen-peer-urls: unix://localhost:2
initial-advertise-peer-urls: unix://localhost:2
initial-cluster: test=unix://localhost:2
`

func startChild(dir, program string, args ...string) error {
	cmd := exec.Command(program, args...)
	cmd.Dir, cmd.Stdout, cmd.Stderr = dir, os.Stdout, os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd.Start()
}

func waitReady(server, pki string) {
	ca, err := os.ReadFile(filepath.Join(pki, "ca.crt"))
	if err != nil {
		return
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(ca)
	cert, err := tls.LoadX509KeyPair(filepath.Join(pki, "admin.crt"), filepath.Join(pki, "admin.key"))
	if err != nil {
		return
	}
	c := http.Client{
		Timeout:   15 * time.Second,
		Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: pool, Certificates: []tls.Certificate{cert}}},
	}
	for range time.Tick(100 * time.Millisecond) {
		req, err := http.NewRequestWithContext(context.Background(), http.MethodGet, server+"/readyz", nil)
		if err != nil {
			return
		}
		if res, err := c.Do(req); err == nil {
			res.Body.Close()
			if res.StatusCode == http.StatusOK {
				fmt.Println("READY")
				return
			}
		}
	}
}
