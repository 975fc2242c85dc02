//go:build integration

package consumers

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/timestamppb"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// Each test in this file runs one scenario of testdata/console/console.js.

// TestConsoleOfAShop follows a shop from health to denied calls, an expired secret and a rotation. UPDATE=1 rewrites
// the picture of the README. SLOW=1 also stops the API's proxy, and waits until the check reports the calls that fail.
func TestConsoleOfAShop(t *testing.T) {
	w := newEmptyConsoleWorld(t, 1)
	program := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	t.Cleanup(program.Close)
	client := http.Client{Timeout: 30 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	get := func(url string) {
		if resp, err := client.Get(url); err == nil { // the pages tell what became of the call
			resp.Body.Close()
		}
	}

	urls := map[string]string{} // by destination
	var destinations []*harness.ProxyProcess
	for _, call := range []struct{ from, to, path string }{
		{"gateway", "web", "/"}, {"web", "api", "/products"}, {"api", "payments", "/pay"}, {"api", "stock", "/items"},
	} {
		w.Rule(call.from, call.to, "--allow", "--http", "GET "+call.path)
		out, in := w.Link(call.from, call.to, program.Listener.Addr().String())
		urls[call.to], destinations = "http://"+out.Address+call.path, append(destinations, in)
		for range 40 {
			get(urls[call.to])
		}
	}
	for _, in := range destinations {
		in.Stop() // it reports what it allowed
		w.MustStartProxy(in)
	}
	w.Eventually("the allowed calls are on record", func() error {
		if seen := w.adminAt(0, "intention", "traffic", "-o", "json"); strings.Count(seen, `"responses"`) < len(urls) {
			return fmt.Errorf("a service has no responses in %s", seen)
		}
		return nil
	})
	w.MustAdmin("secret", "policy", "set", "database/shop", "--id", w.IDOf("api"), "--can", "read")

	var calling sync.WaitGroup
	defer calling.Wait()
	ctx, cancel := context.WithCancel(w.Ctx)
	defer cancel()
	input := map[string]any{"link": w.console("--socket", w.Members[0].Socket), "api": w.IDOf("api")}
	input["report"] = w.IDOf("report")
	w.browse("shop", input, map[string]func() string{
		"make 206 denied calls": func() string {
			for range 206 {
				get(urls["api"] + "/admin")
			}
			destinations[1].Stop()
			w.MustStartProxy(destinations[1])
			return ""
		},
		"start the report": w.startReport,
		"let its secret expire": func() string {
			w.putReadableSecret("shop/key", w.IDOf("report"), "--ttl", "2s")
			return ""
		},
		"report a plaintext call": w.reportPlaintext,
		"rotate the JWT key": func() string {
			w.MustAdmin("jwt", "mint", "--id", w.IDOf("api"), "--audience", "shop") // the rotation waits for its expiry
			return w.MustAdmin("bundle", "rotate", "--kind", "jwt")
		},
		"roll the JWT key back": func() string { return w.MustAdmin("bundle", "rollback", "--kind", "jwt") },
		"stop the API's proxy, and keep calling": func() string {
			destinations[1].Stop()
			calling.Go(func() {
				for harness.Pause(ctx, time.Second) {
					get(urls["api"])
				}
			})
			return ""
		},
	})
}

// startReport runs a program that needs a secret. As in the tutorial, its process first gets an ID from a template,
// which is returned. Only a pattern allows it to call anything.
func (w *consoleWorld) startReport() string {
	program := filepath.Join(w.Dir, "report-agent")
	content, err := os.ReadFile(filepath.Join(harness.Bin, "countersign-agent"))
	w.Must(err)
	w.Must(os.WriteFile(program, content, 0o700))

	domain := "spiffe://" + w.TrustDomain
	for _, id := range []string{domain + "/login/{unix:uid}", w.IDOf("report")} {
		w.CreateEntry(append(w.OnlyAgent(), "-s", "unix:path:"+program, "--id", id)...)
	}
	w.MustAdmin("intention", "create", "--allow", "--from", domain+"/ns/shop/*", "--to", w.IDOf("archive"))
	w.putReadableSecret("shop/key", w.IDOf("report"))

	started := filepath.Join(w.T.TempDir(), "started")
	w.Launch("report", []string{"SPIFFE_ENDPOINT_SOCKET=" + w.Node.Endpoint()}, program, "exec",
		"--id", w.IDOf("report"), "--secret-file", "shop/key=KEY_FILE",
		"--", "sh", "-c", `touch "$0" && exec sleep 3600`, started)
	w.Eventually("the report has started", func() error {
		_, err := os.Stat(started)
		return err
	})
	return fmt.Sprint(domain, "/login/", os.Getuid())
}

// reportPlaintext tells the agent what the proxy of a permissive pod would. Only the mesh on Kubernetes has such
// proxies, and the suite mesh tests their reports.
func (w *consoleWorld) reportPlaintext() string {
	self, err := os.Executable()
	w.Must(err)
	w.CreateEntry(append(w.OnlyAgent(), "-s", "unix:path:"+self, "--id", w.IDOf("stock"))...)
	conn, err := grpc.NewClient(w.Node.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	w.Must(err)
	defer conn.Close()

	now := timestamppb.Now()
	report := &meshv1.ReportRequest{Reporter: "test", Sequence: 1, Last: true, Traffic: []*meshv1.Traffic{
		{Kind: "connection", Peer: "shop/cron", To: w.IDOf("stock"), Port: 8080, Count: 3, First: now, Last: now},
	}}
	ctx := metadata.AppendToOutgoingContext(w.Ctx, "workload.spiffe.io", "true")
	w.Eventually("the agent takes the report", func() error {
		_, err := meshv1.NewMeshClient(conn).Report(ctx, report)
		return err
	})
	w.OnRecord("ok", "shop/cron")
	return ""
}

func TestConsoleWithALostLeader(t *testing.T) {
	harness.Slow(t)
	w := newEmptyConsoleWorld(t, 3)
	leader := w.Leader(w.Ctx)
	if leader == nil {
		t.Fatal("the new cluster has no leader")
	}
	followers := slices.DeleteFunc(slices.Clone(w.Members), func(m *cluster.Member) bool { return m == leader })
	own, other := followers[0], followers[1]
	defer own.Signal(syscall.SIGCONT)
	defer other.Signal(syscall.SIGCONT)

	input := map[string]any{"link": w.console("--socket", own.Socket), "leader": leader.Name, "other": other.Name}
	w.browse("lostLeader", input, map[string]func() string{
		"freeze another member":       func() string { other.Signal(syscall.SIGSTOP); return "" },
		"thaw that member":            func() string { other.Signal(syscall.SIGCONT); return "" },
		"kill the leader":             func() string { leader.Kill(); return "" },
		"start the former leader":     func() string { w.Must(w.RestartMember(w.Ctx, leader)); return "" },
		"freeze the console's member": func() string { own.Signal(syscall.SIGSTOP); return "" },
		"thaw the console's member":   func() string { own.Signal(syscall.SIGCONT); return "" },
		"kill both other members":     func() string { leader.Kill(); other.Kill(); return "" },
	})
}

func TestConsoleOfAScopedReader(t *testing.T) {
	w := newEmptyConsoleWorld(t, 1)
	domain := "spiffe://" + w.TrustDomain
	w.MustAdmin("scope", "create", "shop", "--id", domain+"/ns/shop/*", "--selector", "k8s:ns:shop",
		"--secrets", "shop/")
	for _, team := range []string{"shop", "payroll"} {
		web, api := domain+"/ns/"+team+"/sa/web", domain+"/ns/"+team+"/sa/api"
		w.CreateEntry("-s", "k8s:cluster:test", "-s", "k8s:ns:"+team, "-s", "k8s:sa:web", "--id", web)
		w.MustAdmin("intention", "create", "--allow", "--from", web, "--to", api)
		w.putReadableSecret(team+"/key", web)
	}

	link, _ := w.readerConsole(w.Members[0], "--admin-scope", "shop")
	w.browse("scopedReader", map[string]any{"link": link, "web": w.IDOf("web")}, nil)
}

func TestConsoleWithASecretThatLastsAWeek(t *testing.T) {
	program := harness.Built(t, harness.BuildWithFaults)
	clock := filepath.Join(t.TempDir(), "clock")
	w := newEmptyConsoleWorld(t, 1, func(c *cluster.Cluster) {
		c.Prepare = func(m *cluster.Member) error {
			m.Bin, m.Env = program, []string{"COUNTERSIGN_FAULT_CLOCK=" + clock}
			return nil
		}
	})
	w.putReadableSecret("shop/key", w.IDOf("web"), "--ttl", "168h")

	goToDay := func(day int) func() string {
		return func() string {
			harness.WriteFile(t, clock, []byte((time.Duration(day) * 24 * time.Hour).String()))
			return ""
		}
	}
	w.browse("expiringSecret", map[string]any{"link": w.console("--socket", w.Members[0].Socket)},
		map[string]func() string{"go to day 6": goToDay(6), "go to day 8": goToDay(8)})
}

func (w *consoleWorld) putReadableSecret(name, reader string, flags ...string) {
	value := filepath.Join(w.T.TempDir(), "value")
	harness.WriteFile(w.T, value, []byte("never-on-a-page"))
	w.MustAdmin(append([]string{"secret", "put", name, "--file", value}, flags...)...)
	w.MustAdmin("secret", "policy", "set", name, "--id", reader, "--can", "read")
}
