//go:build integration

package faults

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/common/model"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
)

// TestAlertsOnSeries runs promtool's unit tests, in which every alert must be expected at least once.
func TestAlertsOnSeries(t *testing.T) {
	const cases = "../deploy/monitoring/testdata/alerts.yaml"
	for _, args := range [][]string{
		{"check", "rules", "--lint-fatal", filepath.Join(monitoringFiles, "rules.yaml")}, {"test", "rules", cases},
	} {
		if out, err := exec.Command(cluster.Tool("prometheus/usr/bin/promtool"), args...).CombinedOutput(); err != nil {
			t.Errorf("promtool %v: %v\n%s", args, err, out)
		}
	}
	var file struct {
		Tests []struct {
			Checks []struct {
				Samples []struct{ Labels string } `json:"exp_samples"`
			} `json:"promql_expr_test"`
		}
	}
	raw, err := os.ReadFile(cases)
	if err != nil || yaml.Unmarshal(raw, &file) != nil {
		t.Fatalf("reading %s: %v", cases, err)
	}
	_, rules := shippedRules(t)
	for _, r := range rules {
		if r.Alert != "" && !strings.Contains(fmt.Sprint(file), `"`+r.Alert+`"`) {
			t.Errorf("%s fires in no case of %s", r.Alert, cases)
		}
	}
}

// inSeconds makes every minute of the rules a second: in for, in ranges and offsets, and in the time left until an end.
func inSeconds(t *testing.T, rules string) string {
	times := regexp.MustCompile(`(for: |\[|offset )(\d+[smhd])|(time\(\) < )(\d+)`)
	return times.ReplaceAllStringFunc(rules, func(s string) string {
		m := times.FindStringSubmatch(s)
		if n, err := strconv.Atoi(m[4]); err == nil {
			return fmt.Sprint(m[3], n/60)
		}
		d, err := model.ParseDuration(m[2])
		if err != nil {
			t.Fatal(err)
		}
		return m[1] + (d / 60).String()
	})
}

// alertWorld follows the alerts of a trust domain.
type alertWorld struct {
	*watchedWorld
	commands map[string]string // of the runbooks, by alert
}

func (w *watchedWorld) watchAlerts() *alertWorld {
	text, rules := shippedRules(w.T)
	// No test can wait for a secret that lives a week.
	text = strings.ReplaceAll(text, `lifetime="long"`, `lifetime="short"`)
	w.watch(inSeconds(w.T, text))
	a := &alertWorld{w, map[string]string{}}
	for _, r := range rules {
		a.commands[r.Alert] = r.Annotations["command"]
	}
	return a
}

// firing waits until exactly these alerts fire.
func (w *alertWorld) firing(want ...string) {
	w.T.Helper()
	slices.Sort(want)
	var got []string
	var err error
	for deadline := time.Now().Add(2 * time.Minute); time.Now().Before(deadline); time.Sleep(500 * time.Millisecond) {
		var alerts []map[string]string
		alerts, err = w.now(`count by (alertname) (ALERTS{alertstate="firing"})`)
		got = nil
		for _, a := range alerts {
			got = append(got, a["alertname"])
		}
		if slices.Sort(got); err == nil && slices.Equal(got, want) {
			w.T.Logf("after %.0f s: %v", time.Since(w.began).Seconds(), got)
			return
		}
	}
	w.T.Fatalf("%v fire, want %v: %v", got, want, err)
}

// runbook types an alert's command, whose answer must name the fault.
func (w *alertWorld) runbook(alert string, m *cluster.Member, want string) {
	w.T.Helper()
	argv := strings.Fields(w.commands[alert])
	if argv[0] == "countersign-agent" {
		argv = append(argv, "--address", w.Node.Health)
	}
	cmd := exec.CommandContext(w.Ctx, filepath.Join(harness.Bin, argv[0]), argv[1:]...)
	cmd.Env = []string{"COUNTERSIGN_ADMIN_SOCKET=" + m.Socket}
	out, _ := cmd.CombinedOutput() // most say by their exit code that something is wrong
	w.T.Logf("%s: %s\n%s", alert, w.commands[alert], out)
	if !regexp.MustCompile(want).Match(bytes.Join(bytes.Fields(out), []byte(" "))) {
		w.T.Errorf("%s: the runbook's command does not say %q", alert, want)
	}
}

// TestAlertsInFaults makes a real fault for every alert. The rules and the lifetime of SVIDs are sixty times shorter.
func TestAlertsInFaults(t *testing.T) {
	harness.Slow(t)
	const (
		care, authority  = "CountersignNeedsCare", "CountersignAuthorityEnds"
		fails, spare     = "CountersignIssuanceFails", "CountersignNoMemberToSpare"
		leader, cannot   = "CountersignHasNoLeader", "CountersignCannotIssue"
		workload, proxy  = "CountersignWorkloadLosesIdentity", "CountersignProxyLosesRules"
		diverged         = "CountersignStateDiverged"
		noAgent, noProxy = "CountersignAgentIsDown", "CountersignProxyIsDown"
		secretExpires    = "CountersignSecretExpires"
		dependency       = "CountersignDependencyFails"
		databaseLogins   = "CountersignDatabaseLoginsFail"
		workloadsFail    = "CountersignWorkloadsFail"
		shorterLifetimes = "x509_ttl: 1m\n"
	)
	made := []string{
		care, authority, fails, spare, leader, cannot, workload, proxy, diverged, noAgent, noProxy, secretExpires,
		dependency, databaseLogins, workloadsFail,
	}
	_, rules := shippedRules(t)
	for _, r := range rules {
		if r.Alert != "" && !slices.Contains(made, r.Alert) {
			t.Errorf("%s has no fault here", r.Alert)
		}
	}

	t.Run("the upstream's intermediate ends in an hour", func(t *testing.T) {
		t.Parallel()
		p := harness.NewCompanyPKI(t)
		p.Ahead = -23 * time.Hour
		p.Replace()
		w := newWatchedWorld(t, 1, p.YAML()).watchAlerts()
		w.firing(care, authority)
		w.runbook(authority, w.Members[0], "x509.*active")
		w.runbook(care, w.Members[0], "expires")
	})

	t.Run("a kube cluster's keys cannot be had", func(t *testing.T) {
		t.Parallel()
		keys := httptest.NewTLSServer(http.NotFoundHandler())
		t.Cleanup(keys.Close)
		ww := newWatchedWorld(t, 1, "")
		ww.addIssuance()
		w := ww.watchAlerts()
		w.firing()
		w.MustAdmin("kube", "add", "test", "--replace", "--issuer", w.Iss.URL, "--jwks-url", keys.URL)
		w.firing(care, fails, dependency)
		w.runbook(dependency, w.Members[0], `test \(kube_cluster\) \S+ failing`)
		w.runbook(fails, w.Members[0], "Kubernetes cluster test")
		w.MustAdmin("kube", "add", "test", "--replace", "--issuer", w.Iss.URL, "--jwks-file", w.Iss.JWKSFile)
		w.firing()
	})

	t.Run("a member's disk is rolled back", func(t *testing.T) {
		t.Parallel()
		ww := newWatchedWorld(t, 3, "")
		ww.LoseWrites(func() { ww.CreateEntry("-s", "k8s:ns:lost", "--id", harness.ClientID) })
		first := ww.Members[0]
		if err := ww.RestartMember(ww.Ctx, first); err != nil {
			t.Fatal(err)
		}
		w := ww.watchAlerts()
		w.firing(diverged)
		w.runbook(diverged, first, "had diverged")
		harness.RemoveAll(t, filepath.Join(first.Dir, "data", "diverged"))
		w.firing()
	})

	t.Run("a secret nears its expiry", func(t *testing.T) {
		t.Parallel()
		w := newWatchedWorld(t, 1, "").watchAlerts()
		value := filepath.Join(w.Dir, "value")
		harness.WriteFile(t, value, []byte("s3cret"))
		w.MustAdmin("secret", "policy", "set", "shop/", "--id", w.IDOf("web"), "--can", "read")
		lastFifth := time.After(4 * time.Minute)
		w.MustAdmin("secret", "put", "nobody/reads", "--file", value, "--ttl", "5m")
		w.MustAdmin("secret", "put", "shop/key", "--file", value, "--ttl", "5m")
		w.firing()
		<-lastFifth // the passing of time is the fault
		w.firing(secretExpires)
		w.Must(w.has("sum(countersign_secrets_expiring) == 1"))
		w.runbook(secretExpires, w.Members[0], "shop/key.*expires in")
		w.MustAdmin("secret", "put", "shop/key", "--file", value, "--ttl", "720h")
		w.firing()
	})

	t.Run("a transaction locks a database's roles", func(t *testing.T) {
		t.Parallel()
		w := newWatchedWorld(t, 1, "").watchAlerts()
		d := &harness.DBWorld{World: w.World}
		d.Db = harness.NewSQLServer(d, "postgresql")
		d.Db.Empower()
		w.MustAdmin(d.Db.Add("shop", "--ttl", "2m", "--max-ttl", "1h")...)
		w.MustAdmin("secret", "policy", "set", "database/shop", "--id", w.IDOf("shop"), "--can", "read")
		w.Launch("shop", w.EnvOf("shop"), filepath.Join(harness.Bin, "countersign-agent"), "exec",
			"--secret", "database/shop#url=URL", "--on-change", "exit", "--", "sleep", "900")
		d.Shows(true, "active", "database", "leases")
		w.firing()

		admin := d.Db.Session("root", "", "shop")
		d.Db.Ask(admin, "BEGIN; LOCK pg_authid IN SHARE MODE")
		w.firing(databaseLogins)
		w.runbook(databaseLogins, w.Members[0], "keeps failing.*lock timeout")
		d.Db.Ask(admin, "ROLLBACK")
		w.firing()
	})

	t.Run("a caller's route has a wrong ID", func(t *testing.T) {
		t.Parallel()
		ww := newWatchedWorld(t, 1, "")
		ww.addProxies()
		w := ww.watchAlerts()
		w.callAPI("web", "/orders")
		w.callers["typo"] = w.ProxyOf("web", "--outbound", w.api.Address+","+w.IDOf("apl"))
		for range 30 { // the passing of time is part of the fault
			w.callAPI("typo", "/orders")
			<-time.After(5 * time.Second)
		}
		w.firing(workloadsFail)
		w.runbook(workloadsFail, w.Members[0], "apl on port .* has the SPIFFE ID "+w.IDOf("api"))
		w.firing()
	})

	t.Run("a proxy and an agent die", func(t *testing.T) {
		t.Parallel()
		ww := newWatchedWorld(t, 1, "")
		ww.addProxies()
		w := ww.watchAlerts()
		w.firing()
		w.callers["web"].Kill()
		w.firing(noProxy)
		w.Node.Kill()
		w.firing(noProxy, noAgent)
		w.runbook(noAgent, w.Members[0], "countersign/agent/")
	})

	t.Run("members die one by one", func(t *testing.T) {
		t.Parallel()
		ww := newWatchedWorld(t, 3, shorterLifetimes)
		ww.addProxies()
		w := ww.watchAlerts()
		// Prometheus evaluates rules some seconds before its first scrape, and here those count as minutes.
		w.firing()
		w.began = time.Now().Add(time.Second)
		w.Eventually("SVIDs are renewed", func() error { return w.has("countersign_agent_renewals_total >= 4") })
		if fired, err := w.ever(`ALERTS{alertstate="firing"}`); err != nil || len(fired) > 0 {
			t.Errorf("without a fault: %v %v", fired, err)
		}
		last := w.Members[0]
		w.Members[2].Kill()
		w.firing(care, spare)
		w.runbook(spare, last, w.Members[2].Name)
		w.Members[1].Kill()
		w.firing(care, spare, leader)
		w.runbook(leader, last, "(?i)no leader|cannot reach a leader")
		w.firing(care, spare, leader, cannot, workload, proxy)
		w.runbook(cannot, last, "leader")
		w.runbook(workload, last, "member")
		w.runbook(proxy, last, "member")
		// The alerts must not fall silent when what they warned of has happened.
		w.Eventually("the SVIDs end", func() error { return w.has("max(countersign_proxy_ready) == 0") })
		w.Eventually("that is 20 s ago", func() error {
			return w.has("max_over_time(countersign_agent_svids[20s]) == 0")
		})
		w.firing(care, spare, leader, cannot, workload, proxy)
		w.Must(w.LaunchMember(w.Members[1]))
		w.Must(w.LaunchMember(w.Members[2]))
		w.firing()
	})
}
