//go:build integration

package process

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// TestTeamMovesAServiceToAPod follows docs/admin/scopes.md. With only its role in one scope, a team moves a service
// from a host process to a pod, under the same ID and while another service calls it.
func TestTeamMovesAServiceToAPod(t *testing.T) {
	t.Parallel()
	w := harness.NewAccessWorld(t, 3, "")
	dir, domain := t.TempDir(), "spiffe://"+w.TrustDomain
	agent := strings.TrimSpace(w.MustAdmin("agent", "show", "node-1", "-o", "name"))
	w.MustAdmin("scope", "create", "shop", "--id", domain+"/ns/shop/*",
		"--selector", "agent:id:"+agent+",or,k8s:cluster:test,k8s:ns:shop")
	w.CreateEntry("--id", domain+"/ci/shop", "-s", "k8s:cluster:test", "-s", "k8s:ns:ci",
		"--admin-role", "operator", "--admin-scope", "shop")
	w.MustAdmin("x509", "mint", "--id", domain+"/ci/shop", "--write", filepath.Join(dir, "ci"))
	asTeam := func(args ...string) (out string) {
		t.Helper()
		args = append(args, "--member", w.Members[0].Address, "--svid", filepath.Join(dir, "ci"))
		w.Eventually(args[0], func() error {
			got := w.Countersign(nil, args...)
			out = got.Out
			if got.Code != 0 {
				return fmt.Errorf("got %+v", got)
			}
			return nil
		})
		return out
	}

	api := domain + "/ns/shop/api"
	onMachine := fmt.Sprintf("{spiffe_id: %s, selectors: ['agent:id:%s', unix:uid:%d]}", api, agent, os.Getuid())
	inPod := fmt.Sprintf("{spiffe_id: %s, selectors: [k8s:cluster:test, k8s:ns:shop, k8s:sa:api]}", api)
	apply := func(entries ...string) {
		t.Helper()
		file := filepath.Join(dir, "shop.yaml")
		harness.WriteFile(t, file, fmt.Appendf(nil, "entries: [%s]\nintentions: [{from: %s, to: %s, action: allow}]\n",
			strings.Join(entries, ", "), w.IDOf("web"), api))
		asTeam("apply", "-f", file, "--owner", "shop", "--prune")
	}

	apply(onMachine)
	program, address, health := w.EchoProgram(), harness.FreeAddress(t), harness.FreeAddress(t)
	old := w.Launch("machine", []string{"SPIFFE_ENDPOINT_SOCKET=" + w.Node.Endpoint()},
		filepath.Join(harness.Bin, "countersign-agent"), "proxy", "--inbound", address+"="+program,
		"--health", health, "--drain", "1s")
	w.AwaitReady(old, health)
	var backend atomic.Value
	backend.Store(address)
	out := w.ProxyOf("web", "--outbound", loadBalancer(t, &backend)+","+api)
	w.Eventually("the first call", out.Call)

	var calls atomic.Int64
	var calling sync.WaitGroup
	done := make(chan struct{})
	defer calling.Wait()
	defer close(done)
	calling.Go(func() {
		for {
			select {
			case <-done:
				return
			default:
			}
			if err := out.Call(); err != nil {
				t.Errorf("a call failed during the move: %v", err)
			}
			calls.Add(1)
		}
	})
	awaitCalls := func() {
		t.Helper()
		want := calls.Load() + 10
		w.Eventually("further calls", func() error {
			if got := calls.Load(); got < want {
				return fmt.Errorf("%d calls, want %d", got, want)
			}
			return nil
		})
	}

	apply(onMachine, inPod)
	backend.Store(w.ProxyOf("api", "--inbound", program).Address)
	awaitCalls()
	old.Stop()
	apply(inPod)
	awaitCalls()

	if got := asTeam("agent", "list"); !strings.Contains(got, "node-1") {
		t.Errorf("the team's agents are %s, want node-1", got)
	}
	if got := asTeam("check"); strings.Contains(got, "answer") {
		t.Errorf("the team's check says %s, want an answer from all members", got)
	}
}

// loadBalancer forwards each connection to the present backend, and returns its own address.
func loadBalancer(t *testing.T, backend *atomic.Value) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	forward := func(from net.Conn) {
		defer from.Close()
		to, err := net.Dial("tcp", backend.Load().(string))
		if err != nil {
			return
		}
		go func() {
			_, _ = io.Copy(to, from)
			to.Close()
		}()
		_, _ = io.Copy(from, to)
	}
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go forward(c)
		}
	}()
	return l.Addr().String()
}
