package harness

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/integration/cluster"
)

// AccessWorld is a trust domain with one agent, for tests of proxies. A service's name is its service account.
type AccessWorld struct {
	*World
	Node *cluster.Agent
	pods map[string]string // token files by name
}

func NewAccessWorld(t *testing.T, members int, serverYAML string, edits ...func(*cluster.Cluster)) *AccessWorld {
	t.Helper()
	w := NewWorldOf(t, Bin, members, serverYAML, edits...)
	t.Cleanup(func() { SoundLogs(t, w.Dir) })
	return &AccessWorld{World: w, Node: w.Agent(), pods: map[string]string{}}
}

func (w *AccessWorld) Must(err error) {
	w.T.Helper()
	if err != nil {
		w.T.Fatal(err)
	}
}

func (w *AccessWorld) IDOf(name string) string {
	return "spiffe://" + w.TrustDomain + "/ns/shop/sa/" + name
}

// EnvOf makes a process the pod of a service.
func (w *AccessWorld) EnvOf(name string) []string {
	if w.pods[name] == "" {
		token, err := w.Iss.Pod("shop", name, "node-1")
		w.Must(err)
		w.pods[name] = token
	}
	return []string{"SPIFFE_ENDPOINT_SOCKET=" + w.Node.Endpoint(), "COUNTERSIGN_DEV_POD=" + w.pods[name]}
}

// Rule creates an intention and returns its ID.
func (w *AccessWorld) Rule(from, to string, flags ...string) string {
	w.T.Helper()
	var r struct{ ID string }
	args := []string{"intention", "create", "-o", "json", "--from", w.IDOf(from), "--to", w.IDOf(to)}
	ParseJSON(w.T, w.MustAdmin(append(args, flags...)...), &r)
	return r.ID
}

// Launch starts a program whose log is checked at the end, and shown after a failure.
func (w *AccessWorld) Launch(name string, env []string, argv ...string) *cluster.Process {
	w.T.Helper()
	dir, err := os.MkdirTemp(w.Dir, name+"-")
	w.Must(err)
	log, err := os.Create(filepath.Join(dir, "log"))
	w.Must(err)
	defer log.Close()
	p, err := w.Start(name, env, log, argv...)
	w.Must(err)
	return p
}

// ProxyProcess is a proxy with one listener.
type ProxyProcess struct {
	*cluster.Process
	Service, Address, Health string
	flags                    []string
}

// ProxyOf starts a service's proxy on a free port. target is what follows "LISTEN=".
func (w *AccessWorld) ProxyOf(name, direction, target string, flags ...string) *ProxyProcess {
	w.T.Helper()
	p := &ProxyProcess{Service: name, Address: FreeAddress(w.T), Health: FreeAddress(w.T)}
	p.flags = append([]string{direction, p.Address + "=" + target, "--health", p.Health, "--drain", "1s"}, flags...)
	if direction == "--outbound" {
		p.flags = append(p.flags, "--same-user=false") // tests call as several users, and some close at once
	}
	w.MustStartProxy(p)
	return p
}

func (w *AccessWorld) MustStartProxy(p *ProxyProcess) {
	w.T.Helper()
	p.Process = w.Launch(p.Service, w.EnvOf(p.Service),
		slices.Concat([]string{filepath.Join(Bin, "countersign-agent"), "proxy"}, p.flags)...)
	w.AwaitReady(p.Process, p.Health)
}

func (w *AccessWorld) AwaitReady(p *cluster.Process, health string) {
	w.T.Helper()
	ctx, cancel := context.WithTimeout(w.Ctx, time.Minute)
	defer cancel()
	UntilReady(w.T, ctx, p, health)
}

// Link puts two proxies between a caller and the program at target.
func (w *AccessWorld) Link(from, to, target string, inboundFlags ...string) (out, in *ProxyProcess) {
	w.T.Helper()
	in = w.ProxyOf(to, "--inbound", target, inboundFlags...)
	return w.ProxyOf(from, "--outbound", in.Address+","+w.IDOf(to)), in
}

// EchoProgram starts a server that returns what it gets.
func (w *AccessWorld) EchoProgram() string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	w.Must(err)
	w.T.Cleanup(func() { l.Close() })
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() { _, _ = io.Copy(c, c); c.Close() }()
		}
	}()
	return l.Addr().String()
}

func EchoOn(c net.Conn) error {
	_ = c.SetDeadline(time.Now().Add(time.Minute))
	got := make([]byte, 5)
	_, sendErr := io.WriteString(c, "hello")
	if _, err := io.ReadFull(c, got); string(got) != "hello" {
		return fmt.Errorf("the echo is %q: %v", got, errors.Join(sendErr, err))
	}
	return nil
}

// Call gets one echo on a new connection.
func (p *ProxyProcess) Call() error {
	c, err := net.Dial("tcp", p.Address)
	if err != nil {
		return err
	}
	defer c.Close()
	return EchoOn(c)
}

// Hold waits until calls get through, and returns an open connection.
func (w *AccessWorld) Hold(out *ProxyProcess) net.Conn {
	w.T.Helper()
	w.Eventually("a call gets through", out.Call)
	c, err := net.Dial("tcp", out.Address)
	w.Must(err)
	w.T.Cleanup(func() { c.Close() })
	w.Must(EchoOn(c))
	return c
}

// AwaitCut waits until the other side closes an idle connection.
func (w *AccessWorld) AwaitCut(c net.Conn) {
	w.T.Helper()
	_ = c.SetDeadline(time.Now().Add(time.Minute))
	if _, err := io.ReadAll(c); errors.Is(err, os.ErrDeadlineExceeded) {
		w.T.Fatal("the connection is still open")
	}
}

func (w *AccessWorld) IsRefused(out *ProxyProcess, when string) {
	w.T.Helper()
	if out.Call() == nil {
		w.T.Fatalf("a call got through %s", when)
	}
}

// OnRecord waits for a connect record that has all the words.
func (w *AccessWorld) OnRecord(outcome string, words ...string) {
	w.T.Helper()
	w.Eventually(fmt.Sprint("a record with ", words), func() error {
		out := w.MustAdmin("audit", "query", "--action", "connect", "--outcome", outcome, "-o", "json")
		for line := range strings.Lines(out) {
			if !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(line, word) }) {
				return nil
			}
		}
		return errors.New(out)
	})
}
