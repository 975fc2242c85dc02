package integration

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

// accessWorld is a trust domain with one agent, for tests of proxies. A service's name is its service account.
type accessWorld struct {
	*world
	node *cluster.Agent
	pods map[string]string // token files by name
}

func newAccessWorld(t *testing.T, members int, serverYAML string, edits ...func(*cluster.Cluster)) *accessWorld {
	t.Helper()
	w := newWorldOf(t, bin, members, serverYAML, edits...)
	t.Cleanup(func() { soundLogs(t, w.Dir) })
	return &accessWorld{world: w, node: w.agent(), pods: map[string]string{}}
}

func (w *accessWorld) must(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *accessWorld) idOf(name string) string {
	return "spiffe://" + w.TrustDomain + "/ns/shop/sa/" + name
}

// envOf makes a process the pod of a service.
func (w *accessWorld) envOf(name string) []string {
	if w.pods[name] == "" {
		token, err := w.iss.Pod("shop", name, "node-1")
		w.must(err)
		w.pods[name] = token
	}
	return []string{"SPIFFE_ENDPOINT_SOCKET=" + w.node.Endpoint(), "COUNTERSIGN_DEV_POD=" + w.pods[name]}
}

// rule creates an intention and returns its ID.
func (w *accessWorld) rule(from, to string, flags ...string) string {
	w.t.Helper()
	var r struct{ ID string }
	args := []string{"intention", "create", "-o", "json", "--from", w.idOf(from), "--to", w.idOf(to)}
	parseJSON(w.t, w.admin(append(args, flags...)...), &r)
	return r.ID
}

// launch starts a program whose log is checked at the end, and shown after a failure.
func (w *accessWorld) launch(name string, env []string, argv ...string) *cluster.Process {
	w.t.Helper()
	dir, err := os.MkdirTemp(w.Dir, name+"-")
	w.must(err)
	log, err := os.Create(filepath.Join(dir, "log"))
	w.must(err)
	defer log.Close()
	p, err := w.Start(name, env, log, argv...)
	w.must(err)
	return p
}

// proxyProcess is a proxy with one listener.
type proxyProcess struct {
	*cluster.Process
	name, address, health string
	flags                 []string
}

// proxyOf starts a service's proxy on a free port. target is what follows "LISTEN=".
func (w *accessWorld) proxyOf(name, direction, target string, flags ...string) *proxyProcess {
	w.t.Helper()
	p := &proxyProcess{name: name, address: freeAddress(w.t), health: freeAddress(w.t)}
	p.flags = append([]string{direction, p.address + "=" + target, "--health", p.health, "--drain", "1s"}, flags...)
	w.startProxy(p)
	return p
}

func (w *accessWorld) startProxy(p *proxyProcess) {
	w.t.Helper()
	p.Process = w.launch(p.name, w.envOf(p.name),
		slices.Concat([]string{filepath.Join(bin, "countersign-agent"), "proxy"}, p.flags)...)
	w.awaitReady(p.Process, p.health)
}

func (w *accessWorld) awaitReady(p *cluster.Process, health string) {
	w.t.Helper()
	ctx, cancel := context.WithTimeout(w.ctx, time.Minute)
	defer cancel()
	untilReady(w.t, ctx, p, health)
}

// link puts two proxies between a caller and the program at target.
func (w *accessWorld) link(from, to, target string, inboundFlags ...string) (out, in *proxyProcess) {
	w.t.Helper()
	in = w.proxyOf(to, "--inbound", target, inboundFlags...)
	return w.proxyOf(from, "--outbound", in.address+","+w.idOf(to)), in
}

// echoProgram starts a server that returns what it gets.
func (w *accessWorld) echoProgram() string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	w.must(err)
	w.t.Cleanup(func() { l.Close() })
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() { _, _ = io.Copy(c, c); c.Close() }()
		}
	}()
	return l.Addr().String()
}

func echoOn(c net.Conn) error {
	_ = c.SetDeadline(time.Now().Add(time.Minute))
	got := make([]byte, 5)
	_, sendErr := io.WriteString(c, "hello")
	if _, err := io.ReadFull(c, got); string(got) != "hello" {
		return fmt.Errorf("the echo is %q: %v", got, errors.Join(sendErr, err))
	}
	return nil
}

// call gets one echo on a new connection.
func (p *proxyProcess) call() error {
	c, err := net.Dial("tcp", p.address)
	if err != nil {
		return err
	}
	defer c.Close()
	return echoOn(c)
}

// hold waits until calls get through, and returns an open connection.
func (w *accessWorld) hold(out *proxyProcess) net.Conn {
	w.t.Helper()
	w.eventually("a call gets through", out.call)
	c, err := net.Dial("tcp", out.address)
	w.must(err)
	w.t.Cleanup(func() { c.Close() })
	w.must(echoOn(c))
	return c
}

// awaitCut waits until the other side closes an idle connection.
func (w *accessWorld) awaitCut(c net.Conn) {
	w.t.Helper()
	_ = c.SetDeadline(time.Now().Add(time.Minute))
	if _, err := io.ReadAll(c); errors.Is(err, os.ErrDeadlineExceeded) {
		w.t.Fatal("the connection is still open")
	}
}

func (w *accessWorld) isRefused(out *proxyProcess, when string) {
	w.t.Helper()
	if out.call() == nil {
		w.t.Fatalf("a call got through %s", when)
	}
}

// onRecord waits for a connect record that has all the words.
func (w *accessWorld) onRecord(outcome string, words ...string) {
	w.t.Helper()
	w.eventually(fmt.Sprint("a record with ", words), func() error {
		out := w.admin("audit", "query", "--action", "connect", "--outcome", outcome, "-o", "json")
		for line := range strings.Lines(out) {
			if !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(line, word) }) {
				return nil
			}
		}
		return errors.New(out)
	})
}
