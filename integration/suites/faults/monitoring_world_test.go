//go:build integration

package faults

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"sigs.k8s.io/yaml"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/internal/task/retry"
)

const monitoringFiles = "../deploy/chart/monitoring"

type promRule struct {
	Alert, Record, Expr string
	Annotations         map[string]string
}

// shippedRules returns the rule file that the chart installs, and its rules.
func shippedRules(t *testing.T) (text string, rules []promRule) {
	t.Helper()
	raw, err := os.ReadFile(filepath.Join(monitoringFiles, "rules.yaml"))
	var file struct{ Groups []struct{ Rules []promRule } }
	if err := errors.Join(err, yaml.Unmarshal(raw, &file)); err != nil {
		t.Fatal(err)
	}
	for _, g := range file.Groups {
		rules = append(rules, g.Rules...)
	}
	return string(raw), rules
}

// watchedWorld is a trust domain that a real Prometheus scrapes.
type watchedWorld struct {
	*harness.AccessWorld
	program    string
	targets    map[string][]string // addresses by job
	prometheus string              // its address
	began      time.Time
	callers    map[string]*harness.ProxyProcess // outbound proxies to api
	api        *harness.ProxyProcess
	scraper    *harness.ProxyProcess // the proxy through which Prometheus reads api's named metrics
	endpoints  map[string]string     // by address, the port's name that the operator adds as a label
}

func newWatchedWorld(t *testing.T, members int, serverYAML string, edits ...func(*cluster.Cluster)) *watchedWorld {
	w := &watchedWorld{program: cluster.Tool("prometheus/usr/bin/prometheus")}
	w.AccessWorld = harness.NewAccessWorld(t, members, serverYAML, edits...)
	w.targets = map[string][]string{"agents": {w.Node.Health}}
	for _, m := range w.Members {
		w.targets["members"] = append(w.targets["members"], m.Health)
	}
	return w
}

// addProxies starts api, of which web and cart may GET /orders, and other nothing. Prometheus reads the metrics by
// service through an outbound proxy of its own, as docs/operate/monitoring.md has it.
func (w *watchedWorld) addProxies() {
	program := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	w.T.Cleanup(program.Close)
	w.Rule("web", "api", "--allow", "--http", "GET /orders")
	w.Rule("cart", "api", "--allow", "--http", "GET /orders")
	byService := harness.FreeAddress(w.T)
	api := w.ProxyOf("api", "--inbound", program.Listener.Addr().String(),
		"--metrics", byService, "--metrics-reader", w.IDOf("prometheus"))
	w.api = api
	w.callers, w.targets["proxies"] = map[string]*harness.ProxyProcess{}, []string{api.Health}
	for _, name := range []string{"web", "cart", "other"} {
		w.callers[name] = w.ProxyOf(name, "--outbound", api.Address+","+w.IDOf("api"))
		w.targets["proxies"] = append(w.targets["proxies"], w.callers[name].Health)
	}
	w.scraper = w.ProxyOf("prometheus", "--outbound", byService+","+w.IDOf("api"))
	w.targets["services"] = []string{w.scraper.Address}
}

// callAPI makes one request on a new connection, whatever comes of it.
func (w *watchedWorld) callAPI(from, path string) {
	client := http.Client{Timeout: 30 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	if resp, err := client.Get("http://" + w.callers[from].Address + path); err == nil {
		resp.Body.Close()
	}
}

// addIssuance asks every member for SVIDs, with a good token and a bad one, until the test ends.
func (w *watchedWorld) addIssuance() {
	node, err := w.NewClient(w.Ctx, "test/node-2")
	w.Must(err)
	_, key, err := cluster.NewKey()
	w.Must(err)
	tokens := []string{w.Token("load", "node-2"), w.Token("load", "another-node")}
	ctx, cancel := context.WithCancel(w.Ctx)
	var callers sync.WaitGroup
	w.T.Cleanup(func() { cancel(); callers.Wait() })
	for _, m := range w.Members {
		callers.Go(func() {
			for retry.Sleep(ctx, 100*time.Millisecond) {
				conn, err := node.Dial(m.Address)
				if err != nil {
					continue
				}
				for _, token := range tokens {
					_, _ = cluster.Issue(ctx, workloadv1.NewWorkloadClient(conn), token, key) // the metrics tell
				}
				conn.Close()
			}
		})
	}
}

// watch starts Prometheus with the rules, and waits until it has scraped every target.
// Each of the deadJobs gets one target that never answers.
func (w *watchedWorld) watch(rules string, deadJobs ...string) {
	dir := w.T.TempDir()
	config := "global: {scrape_interval: 500ms, evaluation_interval: 500ms}\n" +
		"rule_files: [rules.yaml]\nscrape_configs:\n"
	want := 0
	for job, addresses := range w.targets {
		var groups []string
		for _, a := range addresses {
			groups = append(groups, fmt.Sprintf("{targets: ['%s'], labels: {endpoint: '%s'}}", a, w.endpoints[a]))
		}
		config += fmt.Sprintf("- {job_name: %s, static_configs: [%s]}\n", job, strings.Join(groups, ", "))
		want += len(addresses)
	}
	for _, job := range deadJobs {
		config += fmt.Sprintf("- {job_name: %s, static_configs: [{targets: ['%s']}]}\n", job, harness.FreeAddress(w.T))
	}
	harness.WriteFile(w.T, filepath.Join(dir, "rules.yaml"), []byte(rules))
	harness.WriteFile(w.T, filepath.Join(dir, "prometheus.yaml"), []byte(config))
	w.prometheus, w.began = harness.FreeAddress(w.T), time.Now()
	p := w.Launch("prometheus", nil, w.program, "--config.file", filepath.Join(dir, "prometheus.yaml"),
		"--storage.tsdb.path", filepath.Join(dir, "data"), "--web.listen-address", w.prometheus,
		"--enable-feature", "exemplar-storage")
	w.T.Cleanup(p.Kill) // before its folder goes
	w.Eventually("Prometheus scrapes every target", func() error {
		up, err := w.now("up == 1")
		if err == nil && len(up) != want {
			err = fmt.Errorf("only %v of %v", up, w.targets)
		}
		return err
	})
}

// ask calls Prometheus's API.
func (w *watchedWorld) ask(path string, form url.Values, data any) error {
	resp, err := (&http.Client{Timeout: 30 * time.Second}).Get(
		"http://" + w.prometheus + "/api/v1/" + path + "?" + form.Encode())
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s: %v", resp.Status, body, err)
	}
	return json.Unmarshal(body, &struct{ Data any }{data})
}

// now returns the labels of a query's present results.
func (w *watchedWorld) now(expr string) ([]map[string]string, error) {
	return w.results("query", url.Values{"query": {expr}})
}

// ever returns the labels of a query's results since Prometheus began.
func (w *watchedWorld) ever(expr string) ([]map[string]string, error) {
	return w.results("query_range", url.Values{
		"query": {expr}, "step": {"0.5"}, "start": {fmt.Sprint(w.began.Unix())}, "end": {fmt.Sprint(time.Now().Unix())},
	})
}

// results leaves out the series that have no number, such as a quantile of no observations.
func (w *watchedWorld) results(path string, form url.Values) (out []map[string]string, err error) {
	var data struct {
		Result []struct {
			Metric map[string]string
			Value  []any
			Values [][]any
		}
	}
	err = w.ask(path, form, &data)
	for _, r := range data.Result {
		if slices.ContainsFunc(append(r.Values, r.Value), func(v []any) bool {
			return len(v) == 2 && v[1] != "NaN" && v[1] != "+Inf" && v[1] != "-Inf"
		}) {
			out = append(out, r.Metric)
		}
	}
	return out, err
}

// has fails if a query has no present result.
func (w *watchedWorld) has(expr string) error {
	got, err := w.now(expr)
	if err == nil && len(got) == 0 {
		err = fmt.Errorf("no result: %s", expr)
	}
	return err
}
