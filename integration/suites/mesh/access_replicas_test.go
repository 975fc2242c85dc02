//go:build integration

package mesh

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
)

// replica is an instance of db: an echo program behind an inbound proxy.
type replica struct {
	w       *harness.AccessWorld
	proxy   harness.ProxyProcess
	target  string
	program net.Listener
	served  atomic.Int64
}

func (r *replica) startProgram() {
	l, err := net.Listen("tcp", r.target)
	r.w.Must(err)
	r.w.T.Cleanup(func() { l.Close() })
	r.program, r.target = l, l.Addr().String()
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() {
				defer c.Close()
				if n, _ := io.Copy(c, c); n > 0 {
					r.served.Add(1)
				}
			}()
		}
	}()
}

func (r *replica) startProxy() {
	p := &r.proxy
	p.Service, p.Health = "db", harness.FreeAddress(r.w.T)
	p.Process = r.w.Launch("db", r.w.EnvOf("db"), filepath.Join(harness.Bin, "countersign-agent"), "proxy",
		"--inbound", p.Address+"="+r.target, "--health", p.Health, "--drain", "0")
	r.w.AwaitReady(p.Process, p.Health)
}

// replicasBehindOneName starts three replicas, and a caller in whose /etc/hosts they share a name.
func replicasBehindOneName(w *harness.AccessWorld) (all []*replica, web *harness.ProxyProcess) {
	_, port, _ := net.SplitHostPort(harness.FreeAddress(w.T))
	var hosts []byte
	for i := range 3 {
		ip := fmt.Sprint("127.0.5.", i+1)
		r := &replica{w: w, target: ip + ":0", proxy: harness.ProxyProcess{Address: net.JoinHostPort(ip, port)}}
		r.startProgram()
		r.startProxy()
		all, hosts = append(all, r), fmt.Appendln(hosts, ip, "db.test")
	}

	file := filepath.Join(w.Dir, "hosts")
	w.Must(os.WriteFile(file, hosts, 0o644))
	web = &harness.ProxyProcess{Service: "web", Address: harness.FreeAddress(w.T), Health: harness.FreeAddress(w.T)}
	web.Process = w.Launch("web", w.EnvOf("web"),
		"unshare", "--mount", "sh", "-ec", `mount --bind "$0" /etc/hosts; exec "$@"`, file,
		filepath.Join(harness.Bin, "countersign-agent"), "proxy", "--same-user", "--health", web.Health,
		"--outbound", web.Address+"=db.test:"+port+","+w.IDOf("db"), "--handshake-timeout", "3s", "--drain", "0")
	w.AwaitReady(web.Process, web.Health)
	return all, web
}

// TestAccessReplicas ends a program, a proxy and a machine in turn, under traffic. Only connections that were made
// before a death was noticed may fail.
func TestAccessReplicas(t *testing.T) {
	t.Parallel()
	harness.NeedPrograms(t, "unshare", "mount")
	w := harness.NewAccessWorld(t, 1, "")
	w.Rule("web", "db", "--allow")
	replicas, web := replicasBehindOneName(w)
	w.Eventually("each replica serves calls", func() error {
		_ = web.Call() // the intention may still be on its way
		for i, r := range replicas {
			if r.served.Load() == 0 {
				return fmt.Errorf("replica %d has served none", i)
			}
		}
		return nil
	})

	// survive runs one load across the death, whose four callers may each lose the connections that they made before it
	// was noticed. A second load begins when die returns, and must lose none.
	survive := func(what string, mayFailEach int64, die, bury func()) {
		t.Helper()
		across := loadOn(w, web)
		grows(w, &across.ok)
		die()
		after := loadOn(w, web)
		grows(w, &after.ok)
		after.stop()
		bury()
		across.stop()

		if n := after.failed.Load(); n > 0 {
			t.Fatalf("%d calls failed after the death of %s, the first %v", n, what, *after.firstError.Load())
		}
		if n := across.failed.Load(); n > 4*mayFailEach {
			t.Fatalf("%d calls failed at the death of %s, the first %v", n, what, *across.firstError.Load())
		}
		t.Logf("%s: %d calls succeeded, and %d failed", what, across.ok.Load()+after.ok.Load(), across.failed.Load())
	}

	// A caller can lose the connection that the program had not yet accepted, and then the one that it refuses.
	survive("a program", 2, func() {
		replicas[0].program.Close()
		reaches(w, &replicas[0].proxy, `target_failures_total{direction="inbound"}`, 1)
	}, replicas[0].startProgram)

	survive("a proxy", 1, replicas[1].proxy.Kill, replicas[1].startProxy)

	// A stopped process stands for the machine: it neither answers nor resets anything. The calls must return to the
	// two replicas that have failed before.
	survive("a machine", 1, func() {
		const timeouts = `handshake_failures_total{direction="outbound"}`
		before := reaches(w, web, timeouts, 0)
		replicas[2].proxy.Signal(syscall.SIGSTOP)
		replicas[2].program.Close()
		for reaches(w, web, timeouts, 0) == before { // the load's callers may all hang in connections that are open
			w.Must(web.Call())
		}
	}, replicas[2].proxy.Kill)
}
