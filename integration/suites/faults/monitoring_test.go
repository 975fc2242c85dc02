//go:build integration

package faults

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

type panelQuery struct {
	Where, Expr, RefID string
	Instant            bool
}

// dashboardQueries returns every query of the dashboards, with Grafana's variables filled in.
func dashboardQueries(t *testing.T) (all []panelQuery) {
	files, _ := filepath.Glob(filepath.Join(monitoringFiles, "dashboards/*.json"))
	for _, file := range files {
		var d struct {
			Panels []struct {
				Title   string
				Targets []panelQuery
			}
		}
		raw, err := os.ReadFile(file)
		if err := errors.Join(err, json.Unmarshal(raw, &d)); err != nil {
			t.Fatal(err)
		}
		before := len(all)
		for _, p := range d.Panels {
			for _, q := range p.Targets {
				q.Where = filepath.Base(file) + ", " + p.Title
				q.Expr = strings.NewReplacer("$__rate_interval", "1m", "$__range", "1h").Replace(q.Expr)
				all = append(all, q)
			}
		}
		if n := strings.Count(string(raw), `"expr"`); n != len(all)-before {
			t.Fatalf("%s has %d queries, and %d were found", file, n, len(all)-before)
		}
	}
	if len(files) != 6 {
		t.Fatalf("the dashboards are %v", files)
	}
	return all
}

// TestDashboardsAreFilled runs every query against a Prometheus that scrapes three members below an upstream, an agent
// and proxies, while they issue, serve secrets and logins, pass calls and rotate an authority.
func TestDashboardsAreFilled(t *testing.T) {
	dir := t.TempDir()
	harness.WriteFile(t, filepath.Join(dir, "key"), []byte(harness.Random(16)))
	schedule := fmt.Sprintf("backup: {dir: %[1]s/b, key: 'file:%[1]s/key'}\n", dir)
	w := newWatchedWorld(t, 3, harness.NewCompanyPKI(t).YAML()+schedule)
	w.addProxies()
	w.addIssuance()
	useSecrets := w.addSecrets()
	text, rules := shippedRules(t)
	w.watch(text)
	w.MustAdmin("bundle", "rotate", "--kind", "jwt")

	queries := dashboardQueries(t)
	t.Logf("%d queries of dashboards, %d rules", len(queries), len(rules))
	for _, r := range rules {
		if r.Record != "" {
			queries = append(queries, panelQuery{Where: "a recording rule", Expr: r.Record})
			continue
		}
		// A healthy cluster leaves an alert's query empty, but not the series that it reads.
		for _, series := range regexp.MustCompile(`[\w:]*countersign_[\w:]+(\{.*?\})?`).FindAllString(r.Expr, -1) {
			queries = append(queries, panelQuery{Where: r.Alert, Expr: series})
		}
	}
	empty := slices.Clone(queries)
	w.Eventually("every query has a result", func() error {
		w.callAPI("web", "/orders")
		w.callAPI("web", "/admin")
		w.callAPI("cart", "/orders")
		useSecrets()
		var faults []error
		empty = slices.DeleteFunc(empty, func(q panelQuery) bool {
			ask := w.ever
			if q.Instant {
				ask = w.now
			}
			got, err := ask(q.Expr)
			if len(got) == 0 {
				faults = append(faults, fmt.Errorf("%s: %s: %v", q.Where, q.Expr, err))
			}
			return len(got) > 0
		})
		return errors.Join(faults...)
	})

	edges := queries[slices.IndexFunc(queries, func(q panelQuery) bool { return q.RefID == "edges" })]
	w.callAPI("other", "/orders") // a single denial must show
	w.Eventually("the graph shows who is denied", func() error {
		got, err := w.now(edges.Expr)
		for from, color := range map[string]string{"web": "red", "other": "red", "cart": "green"} {
			if !slices.ContainsFunc(got, func(e map[string]string) bool {
				return e["id"] != "" && e["color"] == color &&
					"spiffe://"+e["source"] == w.IDOf(from) && "spiffe://"+e["target"] == w.IDOf("api")
			}) {
				return fmt.Errorf("no %s edge from %s: %v %v", color, from, got, err)
			}
		}
		return nil
	})
	w.Eventually("an exemplar leads to a request", func() error {
		var got []any
		err := w.ask("query_exemplars", url.Values{"query": {`{__name__=~"countersign_.+_bucket"}`}}, &got)
		if len(got) == 0 {
			return fmt.Errorf("there is none: %v", err)
		}
		return nil
	})
	// The authority lasts two hours here, and that alone is no fault.
	if got, err := w.ever(`ALERTS{alertstate="firing"} or ALERTS{alertname="CountersignAuthorityEnds"}`); err != nil ||
		len(got) > 0 {
		t.Errorf("alerts without a fault: %v %v", got, err)
	}
	var state struct {
		Groups []struct {
			Rules []struct{ Name, Health, LastError string }
		}
	}
	w.Must(w.ask("rules", nil, &state))
	if n := strings.Count(fmt.Sprint(state), " ok }"); n != len(rules) {
		t.Errorf("%d of %d rules are evaluated: %v", n, len(rules), state)
	}
}

// addSecrets returns a function with which a workload reads a secret, is refused one, gets a login of PostgreSQL
// and encrypts.
func (w *watchedWorld) addSecrets() func() {
	db := harness.NewSQLServer(&harness.DBWorld{World: w.World}, dblogin.PostgreSQL)
	db.Empower()
	w.MustAdmin(db.Add("shop")...)
	value := filepath.Join(w.T.TempDir(), "value")
	harness.WriteFile(w.T, value, []byte("a value"))
	w.MustAdmin("secret", "put", "shop/key", "--file", value)
	readers := "spiffe://" + w.TrustDomain + "/ns/shop/*"
	for _, prefix := range []string{"shop/", "database/"} {
		w.MustAdmin("secret", "policy", "set", prefix, "--id", readers, "--can", "read")
	}
	w.MustAdmin("transit", "create", "cards")
	w.MustAdmin("secret", "policy", "set", "transit/cards", "--id", readers, "--can", "encrypt")
	n := 0
	return func() {
		n++
		_, err := w.NewClient(w.Ctx, "") // an attestation
		w.Must(err)
		for _, args := range []string{
			"secret get shop/key", "secret get bank/key", "secret get database/shop", "fetch jwt --audience shop",
			"transit encrypt cards --file " + value,
		} {
			// A new pod each time, since an agent keeps a workload's login.
			<-w.Launch("workload", w.EnvOf(fmt.Sprint("reader-", n)),
				append([]string{filepath.Join(harness.Bin, "countersign-agent")}, strings.Fields(args)...)...).Done()
		}
	}
}
