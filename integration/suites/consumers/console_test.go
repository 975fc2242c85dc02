//go:build integration

package consumers

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/cmd/console"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

const (
	hostileMarkup = `<img src=x onerror=alert(1) class=injected>"'`
	hostileName   = hostileMarkup + "\u202egnp.exe\x1b[2J"
)

// TestConsoleInBrowser runs testdata/console/console.js in Chromium. UPDATE=1 rewrites the pictures of
// docs/operate/monitoring.md. SLOW=1 also tabs through every page, watches an idle page, and waits for a link to
// expire.
func TestConsoleInBrowser(t *testing.T) {
	w := newConsoleWorld(t)
	input := map[string]any{
		"link": w.console("--socket", w.Members[0].Socket), "hostile": hostileName,
		"web": w.IDOf("web"), "api": w.IDOf("api"), "entry": w.entry, "rule": w.allow, "down": w.Members[2].Name,
		"expired": w.expired.ID, "expiry": w.expired.ExpiresAt.UTC().Format(time.RFC3339),
	}
	oldLink, made := w.console("--socket", w.Members[0].Socket), time.Now()
	var reader string
	w.browse("tour", input, map[string]func() string{
		"refuse a hostile name": func() string {
			return w.Countersign(nil, "entry", "show", hostileName, "--socket", w.Members[1].Socket).Errs
		},
		"edit the entry and the intention": func() string {
			w.MustAdmin("entry", "update", w.entry, "--x509-ttl", "30m")
			w.MustAdmin("intention", "update", w.allow, "--note", "edited")
			return w.MustAdmin("audit", "query", "--changes", "--action", "update entry")
		},
		"refuse at another member": func() string { w.refuseAt(w.Members[1], "latecomer"); return "" },
		"count the console's reads": func() string {
			return fmt.Sprint(strings.Count(w.adminAt(0, "audit", "query", "--action", "admin.list_events"), "\n"))
		},
		"start a reader's console": func() string {
			var link string
			link, reader = w.readerConsole(w.Members[1])
			return link
		},
		"take the role away":        func() string { return w.MustAdmin("entry", "delete", reader) },
		"kill another member":       func() string { w.Members[2].Kill(); return "" },
		"kill the console's member": func() string { w.Members[0].Kill(); return "" },
		"let a link expire": func() string {
			time.Sleep(time.Until(made.Add(console.LinkLife)))
			return oldLink
		},
	})
}

// consoleWorld has something to show on every page.
type consoleWorld struct {
	*harness.AccessWorld
	entry, allow string // IDs
	otherNode    *cluster.Client
	expired      struct {
		ID        string
		ExpiresAt time.Time `json:"expires_at"`
	}
}

// newEmptyConsoleWorld has members and one agent.
func newEmptyConsoleWorld(t *testing.T, members int, edits ...func(*cluster.Cluster)) *consoleWorld {
	edits = append(edits, func(c *cluster.Cluster) { c.TrustDomain = "example.org" })
	w := &consoleWorld{AccessWorld: harness.NewAccessWorld(t, members, "", edits...)}
	var cancel context.CancelFunc // on a busy machine, Chromium needs longer than a world usually gets
	w.Ctx, cancel = context.WithTimeout(context.Background(), 25*time.Minute)
	t.Cleanup(cancel)
	return w
}

func newConsoleWorld(t *testing.T) *consoleWorld {
	w := newEmptyConsoleWorld(t, 3)
	// This entry comes first, so that no step has to wait long for the members to remove it.
	harness.ParseJSON(t, w.MustAdmin("entry", "create", "-o", "json", "--expires-in", "30s", "--id", w.IDOf("trial"),
		"-s", "k8s:cluster:test", "-s", "k8s:ns:trial"), &w.expired)
	public := harness.FreeAddress(t)
	partner := harness.NewWorldOf(t, harness.Bin, 1, fmt.Sprintf("public: {listen: %q, url: %q}\noidc: {off: true}\n",
		public, "https://"+public), func(c *cluster.Cluster) { c.TrustDomain = "partner.test" })
	w.MustAdmin("federation", "accept", "--no-token", partner.MustAdmin("federation", "invite"))

	w.CreateEntry("-s", "k8s:cluster:test", "-s", "k8s:ns:shop", "-s", "k8s:sa:web", "--id", w.IDOf("web"))
	w.entry = w.CreateEntry("-s", "agent:kind:join_token", "-s", "unix:path:/opt/<b/class=injected>",
		"--id", w.IDOf("legacy"), "--hint", hostileMarkup)
	w.allow = w.Rule("web", "api", "--allow", "--http", "GET /orders")
	w.Rule("api", "db", "--allow", "--note", hostileMarkup)
	w.Rule("batch", "api", "--deny")
	w.Rule("gateway", "web", "--allow", "--http", "GET /")
	value := filepath.Join(t.TempDir(), "value")
	harness.WriteFile(t, value, []byte("never-on-a-page"))
	w.MustAdmin("secret", "put", "shop/db-password", "--file", value)
	w.MustAdmin("secret", "policy", "set", "shop/", "--id", w.IDOf("web"), "--can", "read")
	w.MustAdmin("secret", "get", "shop/db-password")

	program := httptest.NewServer(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		if r.URL.RawQuery == "fail" {
			rw.WriteHeader(http.StatusInternalServerError)
		}
	}))
	t.Cleanup(program.Close)
	web, api := w.Link("web", "api", program.Listener.Addr().String())
	batch := w.ProxyOf("batch", "--outbound", api.Address+","+w.IDOf("api"))
	shop, storefront := w.Link("gateway", "web", program.Listener.Addr().String())
	client := http.Client{Timeout: 5 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	calls := []string{web.Address + "/orders?fail", web.Address + "/admin", batch.Address + "/orders"}
	for range 8 {
		calls = append(calls, web.Address+"/orders", web.Address+"/orders", shop.Address+"/", web.Address+"/admin")
	}
	for _, to := range calls {
		if resp, err := client.Get("http://" + to); err == nil {
			resp.Body.Close()
		}
	}
	storefront.Stop()
	api.Stop() // it reports what it allowed
	w.Eventually("the allowed calls are on record", func() error {
		if seen := w.adminAt(0, "intention", "traffic", "-o", "json"); strings.Count(seen, `"responses"`) < 2 {
			return fmt.Errorf("no responses of both services in %s", seen)
		}
		return nil
	})
	// No entry matches a process outside a pod.
	w.Eventually("a process is refused", func() error {
		out, _ := w.Output(filepath.Join(harness.Bin, "countersign-agent"), "explain")
		if !strings.Contains(out, "no entry matches") {
			return fmt.Errorf("%s", out)
		}
		return nil
	})

	// This agent never connects, so the rotation waits for it.
	var err error
	w.otherNode, err = w.NewClient(w.Ctx, "test/node-2")
	w.Must(err)
	w.refuseAt(w.Members[2], "stray")
	w.MustAdmin("bundle", "rotate", "--kind", "x509")
	return w
}

func (w *consoleWorld) adminAt(member int, args ...string) string {
	out, err := w.Members[member].Admin(w.Ctx, harness.Bin, args...)
	w.Must(err)
	return out
}

// refuseAt makes an agent ask for a pod of a node that is not its own.
func (w *consoleWorld) refuseAt(m *cluster.Member, node string) {
	conn, err := w.otherNode.Dial(m.Address)
	w.Must(err)
	defer conn.Close()
	_, key, err := cluster.NewKey()
	w.Must(err)
	_, _ = cluster.Issue(w.Ctx, workloadv1.NewWorkloadClient(conn), w.Token("web", node), key) // the page tells
}

// console starts one, and returns its link.
func (w *consoleWorld) console(flags ...string) string {
	out, in, err := os.Pipe()
	w.Must(err)
	w.T.Cleanup(func() { out.Close() })
	_, err = w.Start("console", nil, in,
		append([]string{filepath.Join(harness.Bin, "countersign"), "console", "--no-open", "--ignore", "kek"},
			flags...)...)
	w.Must(err)
	in.Close()
	said := ""
	for lines := bufio.NewScanner(out); lines.Scan(); said += lines.Text() {
		if strings.HasPrefix(lines.Text(), "http://") {
			return lines.Text()
		}
	}
	w.T.Fatalf("the console printed no link: %s", said)
	return ""
}

// readerConsole starts a console with the role reader. It returns its link, and the entry that gives the role.
func (w *consoleWorld) readerConsole(m *cluster.Member, entryFlags ...string) (link, entry string) {
	id, dir := "spiffe://"+w.TrustDomain+"/ops/bob", filepath.Join(w.Dir, "bob")
	entry = w.CreateEntry(append(entryFlags,
		"-s", "k8s:cluster:test", "-s", "k8s:ns:ops", "--id", id, "--admin-role", "reader")...)
	w.Eventually("bob is a reader", func() error {
		w.MustAdmin("x509", "mint", "--id", id, "--write", dir)
		if r := w.Countersign(nil, "status", "--svid", dir, "--member", m.Address); r.Code != 0 {
			return fmt.Errorf("%s", r.Errs)
		}
		return nil
	})
	return w.console("--svid", dir, "--member", m.Address), entry
}

// browse runs a scenario of the script. Each line that the script prints is a failure, a note, or the name of a step,
// whose result it then reads.
func (w *consoleWorld) browse(scenario string, input map[string]any, steps map[string]func() string) {
	chromium, err := exec.LookPath("chromium")
	w.Must(err)
	modules := cluster.Tool("browser/node_modules")
	input["scenario"], input["chromium"], input["slow"] = scenario, chromium, harness.SlowEnabled()
	input["everyPage"] = os.Getenv("CONSOLE_PICTURES") // a folder, for who works on the pages
	if os.Getenv("UPDATE") != "" {
		input["pictures"], _ = filepath.Abs("../docs/images")
	}

	cmd := exec.CommandContext(w.Ctx, "node", "testdata/console/console.js")
	var errs bytes.Buffer
	cmd.Env, cmd.Stderr = append(os.Environ(), "NODE_PATH="+modules), &errs
	in, err := cmd.StdinPipe()
	w.Must(err)
	defer in.Close() // that ends the script and its browser
	out, err := cmd.StdoutPipe()
	w.Must(err)
	w.Must(cmd.Start())
	w.Must(json.NewEncoder(in).Encode(input))
	for lines := json.NewDecoder(out); lines.More(); {
		var line struct{ Fail, Note, Do string }
		w.Must(lines.Decode(&line))
		switch {
		case line.Fail != "":
			w.T.Error(line.Fail)
		case line.Note != "":
			w.T.Log(line.Note)
		default:
			w.Must(json.NewEncoder(in).Encode(steps[line.Do]()))
		}
	}
	if err := cmd.Wait(); err != nil {
		w.T.Fatalf("%v: %s", err, &errs)
	}
}
