//go:build integration

package process

import (
	"bytes"
	"context"
	"encoding/hex"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/spiffe/go-spiffe/v2/proto/spiffe/workload"
	tracev1 "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// spanReceiver is a small OTLP collector.
type spanReceiver struct {
	hang    atomic.Bool
	hanging atomic.Int32 // exports that it has left without an answer

	mu    sync.Mutex
	text  string // see textOf
	spans []*tracev1.Span
}

func (c *spanReceiver) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	body, _ := io.ReadAll(r.Body)
	if c.hang.Load() {
		c.hanging.Add(1)
		<-r.Context().Done()
		return
	}
	var data tracev1.TracesData
	if err := proto.Unmarshal(body, &data); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.text += textOf(&data)
	c.spans = append(c.spans, data.ResourceSpans[0].ScopeSpans[0].Spans...)
}

// textOf returns all fields of an export except the IDs of traces and spans, with the times as decimal numbers. On the
// wire, those IDs and times are arbitrary bytes, which can spell the start of a token by chance.
func textOf(data *tracev1.TracesData) string {
	data = proto.CloneOf(data)
	for _, s := range data.ResourceSpans[0].ScopeSpans[0].Spans {
		s.TraceId, s.SpanId, s.ParentSpanId = nil, nil, nil
		for _, link := range s.Links {
			link.TraceId, link.SpanId = nil, nil
		}
	}
	return data.String()
}

// tree draws a span and its descendants, and lists them by their last name.
func (c *spanReceiver) tree(s *tracev1.Span, indent string, all map[string]*tracev1.Span) string {
	if s.Name == "grpc.health.v1.Health/Check" { // while an answer is slow, the agent asks if the member is alive
		return ""
	}
	all[s.Name] = s
	out := indent + s.Name + "\n"
	for _, child := range c.spans {
		if bytes.Equal(child.TraceId, s.TraceId) && bytes.Equal(child.ParentSpanId, s.SpanId) {
			out += c.tree(child, indent+"  ", all)
		}
	}
	return out
}

// await waits for a root span whose tree is accepted.
func (c *spanReceiver) await(w *harness.World, what string, ok func(tree string) bool) (all map[string]*tracev1.Span) {
	w.T.Helper()
	w.Eventually(what, func() error {
		c.mu.Lock()
		defer c.mu.Unlock()
		slices.SortStableFunc(c.spans,
			func(a, b *tracev1.Span) int { return int(a.StartTimeUnixNano - b.StartTimeUnixNano) })
		seen := ""
		for _, s := range c.spans {
			if len(s.ParentSpanId) == 0 || hex.EncodeToString(s.ParentSpanId) == workloadSpan {
				all = map[string]*tracev1.Span{}
				// Whether the member also looks the pod up depends on how fast its watch was.
				tree := strings.ReplaceAll(c.tree(s, "", all), "                kube.request\n", "")
				if ok(tree) {
					return nil
				}
				seen += tree
			}
		}
		return fmt.Errorf("there are only:\n%s", seen)
	})
	return all
}

func spanAttr(s *tracev1.Span, key string) string {
	for _, a := range s.GetAttributes() {
		if a.Key == key {
			return a.Value.GetStringValue()
		}
	}
	return ""
}

const workloadTrace, workloadSpan = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"

// TestTraces follows a pod's first SVID from the agent's socket to a real API server, and expects the tree that
// docs/reference/monitoring.md shows. The member samples nothing by itself, so its spans prove that it follows the
// agent.
func TestTraces(t *testing.T) {
	t.Parallel()
	k := harness.NewKubeAPI(t)
	c := &spanReceiver{}
	collector := httptest.NewServer(c)
	t.Cleanup(collector.Close)
	settings := "traces: {endpoint: " + collector.URL + ", sample_ratio: %d}\n"
	w := harness.NewWorldOf(t, harness.Bin, 1, harness.ShortTTL+fmt.Sprintf(settings, 0),
		func(c *cluster.Cluster) { c.AgentYAML = fmt.Sprintf(settings, 1) })
	harness.Register(w, "--kubeconfig", k.Kubeconfig("members", harness.MayReview(), harness.MayWatch()),
		"--token-review")
	k.Account("shop", "web")
	token := k.Token(k.Pod("shop", "web-0", "web", "node-1"), "countersign")
	tokenFile := filepath.Join(w.Iss.Tokens, "web")
	harness.WriteFile(t, tokenFile, []byte(token))
	a, err := w.StartAgent(w.Ctx, "kube/node-1", "--insecure-dev-pods", w.Iss.Tokens)
	if err != nil {
		t.Fatal(err)
	}
	asPod := func(args ...string) {
		t.Helper()
		cmd := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign-agent"), args...)
		cmd.Env = append(os.Environ(), "COUNTERSIGN_DEV_POD="+tokenFile, "SPIFFE_ENDPOINT_SOCKET="+a.Endpoint())
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
	}
	recorded := func(request string, filter ...string) {
		t.Helper()
		w.Eventually("the audit record", func() error {
			out := w.MustAdmin(append([]string{"audit", "query"}, filter...)...)
			if !strings.Contains(out, "["+request+"]") {
				return fmt.Errorf("request %q is not in:\n%s", request, out)
			}
			return nil
		})
	}

	asPod("fetch", "x509")
	page, err := os.ReadFile("../docs/reference/monitoring.md")
	if err != nil {
		t.Fatal(err)
	}
	_, drawn, _ := strings.Cut(string(page), "### The spans\n")
	_, drawn, _ = strings.Cut(drawn, "```text\n")
	drawn, _, _ = strings.Cut(drawn, "```")
	want := ""
	for line := range strings.Lines(drawn) {
		line, _, _ = strings.Cut(line, "#")
		want += strings.TrimRight(line, " \n") + "\n"
	}
	walk := c.await(w, "the whole walk", func(tree string) bool { return tree == want })
	request := spanAttr(walk["member.sign"], "countersign.request")
	recorded(request, "--on", "/ns/shop/sa/web")
	for name, s := range walk {
		early := name == "agent.attest" || name == "agent.key" // they end before a member is asked
		if got := spanAttr(s, "countersign.request"); got != request && !early || s.Status != nil {
			t.Errorf("%s: request %q, want %q; status %v", name, got, request, s.Status)
		}
	}

	asPod("fetch", "jwt", "--audience", "reports")
	c.await(w, "a JWT-SVID's walk", func(tree string) bool {
		return strings.Contains(tree, "/IssueJWT\n          member.admit") &&
			strings.Contains(tree, " member.record\n          member.sign\n      agent.verify\n  agent.send\n")
	})

	// This process has no entry. It sends a traceparent of its own.
	traced := metadata.AppendToOutgoingContext(w.Ctx, "traceparent", "00-"+workloadTrace+"-"+workloadSpan+"-01")
	if err := fetchWithMetadata(traced, a); err == nil {
		t.Fatal("a process without an entry got an SVID")
	}
	refused := c.await(w, "the refusal", func(tree string) bool {
		return strings.Contains(tree, "member.entitle") && strings.HasPrefix(tree, "Spiffe") &&
			!strings.Contains(tree, "member.verify_token") && !strings.Contains(tree, "agent.send")
	})
	for _, name := range []string{"SpiffeWorkloadAPI/FetchX509SVID", "member.issue", "member.entitle"} {
		s := refused[name]
		if !strings.Contains(s.Status.GetMessage(), "entry") || hex.EncodeToString(s.TraceId) != workloadTrace {
			t.Errorf("%s: %v", name, s)
		}
	}
	request = spanAttr(refused["member.issue"], "countersign.request")
	recorded(request, "--outcome", "refused")
	if log, _ := os.ReadFile(filepath.Join(w.Members[0].Dir, "log")); !bytes.Contains(log, []byte("request="+request)) {
		t.Errorf("the member's log lacks request %s", request)
	}

	w.CreateEntry(append(harness.UIDSelectors(), "--id", "spiffe://"+harness.TrustDomain+"/one")...)
	w.Eventually("an identity", func() error { _, err := w.Fetch(a); return err })
	w.Watch(a)
	c.await(w, "a renewal", func(tree string) bool {
		return strings.HasPrefix(tree, "agent.renew\n  agent.attest\n") && strings.Contains(tree, "member.sign")
	})
	c.mu.Lock()
	if strings.Contains(c.text, "eyJ") || strings.Contains(c.text, token[len(token)-20:]) {
		t.Error("a span holds a token")
	}
	if !strings.Contains(c.text, request) {
		t.Errorf("the text that was searched for tokens lacks the request %s, want all attributes in it", request)
	}
	c.mu.Unlock()

	c.hang.Store(true)
	w.Eventually("both exporters hang", func() error {
		if n := c.hanging.Load(); n < 2 {
			return fmt.Errorf("%d do", n)
		}
		return nil
	})
	asPod("fetch", "jwt", "--audience", "meanwhile")
	for _, p := range []*cluster.Process{a.Process, w.Members[0].Process} {
		if p.Stop(); p.Code() != 0 {
			t.Errorf("stopping beside a collector that hangs: exit code %d", p.Code())
		}
	}
}

// TestLogLevel changes the level of a running member and agent.
func TestLogLevel(t *testing.T) {
	t.Parallel()
	w := harness.NewWorld(t, 1, "")
	logged := func(dir, text string) {
		t.Helper()
		w.Eventually("the log says "+text, func() error {
			if log, err := os.ReadFile(filepath.Join(dir, "log")); !bytes.Contains(log, []byte(text)) {
				return fmt.Errorf("%v: %s", err, log)
			}
			return nil
		})
	}
	if out := w.MustAdmin("server", "log-level", "debug", "--for", "1s"); !strings.Contains(out, "debug") {
		t.Error(out)
	}
	logged(w.Members[0].Dir, "the configured log level applies again")
	if out := w.MustAdmin("server", "log-level"); strings.Contains(out, "debug") {
		t.Error(out)
	}
	if out := w.MustAdmin("audit", "query", "--action", "admin.set_log_level"); !strings.Contains(out, "debug") {
		t.Errorf("the change is not on record: %s", out)
	}
	if out, err := w.Admin(w.Ctx, "server", "log-level", "debug", "--for", "25h"); err == nil {
		t.Errorf("a level for more than a day: %s", out)
	}

	if cluster.StateDir(w.Dir, "agent-1") == "none" {
		t.Skip("there is no /dev/shm for the agent's state folder")
	}
	a := w.Agent()
	out, err := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, "countersign-agent"), "log-level", "debug",
		"-c", filepath.Join(a.Dir, "agent.yaml")).CombinedOutput()
	if err != nil || !strings.Contains(string(out), "level debug until") {
		t.Fatalf("%v: %s", err, out)
	}
	if want := "Set the agent's log level to debug\n"; !strings.Contains(string(out), want) {
		t.Errorf("log-level printed %q, want the confirmation %q", out, want)
	}
	if _, err := w.Fetch(a); err == nil {
		t.Fatal("a process without an entry got an SVID")
	}
	logged(a.Dir, `level=DEBUG msg="a Workload API call was refused"`)
}

// fetchWithMetadata asks for an X.509-SVID with the stubs, because go-spiffe's client drops the context's metadata.
func fetchWithMetadata(ctx context.Context, a *cluster.Agent) error {
	conn, err := grpc.NewClient(a.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()
	stream, err := workload.NewSpiffeWorkloadAPIClient(conn).FetchX509SVID(
		metadata.AppendToOutgoingContext(ctx, "workload.spiffe.io", "true"), &workload.X509SVIDRequest{})
	if err == nil {
		_, err = stream.Recv()
	}
	return err
}
