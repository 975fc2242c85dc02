package deploy_test

import (
	"encoding/json"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/deploy"
	"countersign.io/countersign/mesh"
)

// monitor holds the fields of the chart's two Prometheus operator kinds.
type monitor struct {
	APIVersion string          `json:"apiVersion"`
	Kind       string          `json:"kind"`
	Metadata   json.RawMessage `json:"metadata"`
	Spec       struct {
		Selector struct {
			MatchLabels map[string]string `json:"matchLabels"`
		} `json:"selector"`
		Endpoints, PodMetricsEndpoints []struct{ Port, Path, Interval string }
	} `json:"spec"`
}

const withMonitoring = `
trustDomain: example.org
seal: {onVolume: true}
monitoring:
  enabled: true
  labels: {release: prometheus}
  interval: 15s
  from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}}]
`

func TestMonitors(t *testing.T) {
	got := render(t, deploy.Options{Values: values(t, withMonitoring)})
	for id, app := range map[string]string{
		"ServiceMonitor/countersign": "countersign", "PodMonitor/countersign-agent": "countersign-agent",
	} {
		o, ok := got[id]
		if !ok {
			t.Fatalf("there is no %s", id)
		}
		if o.APIVersion != "monitoring.coreos.com/v1" || o.Metadata.Labels["release"] != "prometheus" ||
			o.Metadata.Labels["app.kubernetes.io/name"] != app {
			t.Errorf("%s: %+v", id, o.Metadata)
		}
		m := into[monitor](t, o)
		ends := append(m.Spec.Endpoints, m.Spec.PodMetricsEndpoints...)
		if len(ends) != 1 || ends[0].Port != "health" || ends[0].Path != "/metrics" || ends[0].Interval != "15s" ||
			m.Spec.Selector.MatchLabels["app.kubernetes.io/name"] != app {
			t.Errorf("%s: %+v", id, m.Spec)
		}
	}
	// only one of the two matches, so each member is scraped once
	for name, want := range map[string]bool{"countersign-members": true, "countersign": false} {
		s := into[corev1.Service](t, got["Service/"+name])
		has := false
		for _, p := range s.Spec.Ports {
			has = has || p.Name == "health" && p.Port == 8080
		}
		if has != want || s.Labels["app.kubernetes.io/name"] != "countersign" {
			t.Errorf("Service %s: %+v", name, s.Spec)
		}
	}
}

func TestProxiesAreScrapedOnRequest(t *testing.T) {
	const reader = "spiffe://example.org/ns/monitoring/sa/prometheus"
	for proxy, want := range map[string]bool{"{}": false, "null": false, "{metricsReaders: ['" + reader + "']}": true} {
		got := render(t, deploy.Options{Values: values(t, withMonitoring+"mesh: {enabled: true, proxy: "+proxy+"}")})
		o, scraped := got["PodMonitor/countersign-proxy"]
		if scraped != want || strings.Contains(got["ConfigMap/countersign"].text, reader) != want {
			t.Fatalf("with %s, proxies are scraped: %v", proxy, scraped)
		}
		if !want {
			continue
		}
		var m monitor
		err := yaml.Unmarshal([]byte(o.text), &m)
		if ends := m.Spec.PodMetricsEndpoints; err != nil || len(ends) != 2 ||
			ends[0].Port != mesh.TotalsPortName || ends[1].Port != mesh.MetricsPortName {
			t.Errorf("%v: %s", err, o.text)
		}
	}
}

// By default the chart renders nothing for Prometheus and admits no scraper. An empty list of peers would admit
// everybody.
func TestNoScraperIsLetIn(t *testing.T) {
	for what, text := range map[string]string{
		"the default":   required,
		"nobody named":  required + "monitoring: {enabled: true}",
		"an empty list": required + "monitoring: {enabled: true, from: []}",
	} {
		got := render(t, deploy.Options{Values: values(t, text)})
		for _, name := range []string{"countersign", "countersign-agent"} {
			p := into[networkingv1.NetworkPolicy](t, got["NetworkPolicy/"+name])
			for _, rule := range p.Spec.Ingress {
				for _, port := range rule.Ports {
					if port.Port.String() != "8443" {
						t.Errorf("%s: %s lets in to port %s", what, name, port.Port)
					}
				}
			}
			if name == "countersign-agent" && len(p.Spec.Ingress) != 0 {
				t.Errorf("%s: somebody reaches the agents: %+v", what, p.Spec.Ingress)
			}
		}
		if _, ok := got["ServiceMonitor/countersign"]; ok != strings.Contains(text, "enabled") {
			t.Errorf("%s: a ServiceMonitor: %v", what, ok)
		}
	}
}

// A listed scraper reaches the health port and no other, whether there is an operator or not.
func TestScrapersAreLetIn(t *testing.T) {
	for _, text := range []string{
		withMonitoring, strings.Replace(withMonitoring, "enabled: true", "enabled: false", 1),
		withMonitoring + "agent: {servers: ['ca.example.org:8443']}\nmembers: {enabled: true}\n",
	} {
		got := render(t, deploy.Options{Values: values(t, text)})
		for _, name := range []string{"countersign", "countersign-agent"} {
			p := into[networkingv1.NetworkPolicy](t, got["NetworkPolicy/"+name])
			n := 0
			for _, rule := range p.Spec.Ingress {
				if len(rule.From) == 0 {
					t.Errorf("%s lets everybody in: %+v", name, rule)
				}
				if rule.From[0].NamespaceSelector == nil ||
					rule.From[0].NamespaceSelector.MatchLabels["kubernetes.io/metadata.name"] != "monitoring" {
					continue
				}
				n++
				health := map[string]int32{"countersign": 8080, "countersign-agent": 8081}[name]
				if len(rule.From) != 1 || len(rule.Ports) != 1 || rule.Ports[0].Port.IntVal != health {
					t.Errorf("%s: %+v", name, rule)
				}
			}
			if n != 1 {
				t.Errorf("%s has %d rules for who watches", name, n)
			}
		}
	}
}

type ruleFile struct {
	Groups []struct {
		Name  string
		Rules []struct {
			Alert, Record, Expr, For string
			Labels, Annotations      map[string]string
		}
	}
}

func shippedRules(t *testing.T) (f ruleFile) {
	t.Helper()
	if err := yaml.UnmarshalStrict(mustRead(t, "chart/monitoring/rules.yaml"), &f); err != nil || len(f.Groups) != 2 {
		t.Fatalf("%d groups of rules: %v", len(f.Groups), err)
	}
	return f
}

func TestRulesAreInstalled(t *testing.T) {
	all := shippedRules(t)
	const on = required + "monitoring: {rules: true, labels: {release: prometheus}}\n"
	const agentsOnly = "members: {enabled: false}\nagent: {servers: ['ca.example.org:8443'], caPin: 'sha256:"
	for text, want := range map[string]ruleFile{
		on: all, on + agentsOnly + strings.Repeat("0", 64) + "'}": {all.Groups[1:]},
	} {
		o := render(t, deploy.Options{Values: values(t, text)})["PrometheusRule/countersign"]
		var got struct{ Spec ruleFile }
		if err := yaml.Unmarshal([]byte(o.text), &got); err != nil || !reflect.DeepEqual(got.Spec, want) ||
			o.Metadata.Labels["release"] != "prometheus" {
			t.Errorf("%s gives %s: %v", text, o.text, err)
		}
	}
}

func TestAlertsLinkToRunbooks(t *testing.T) {
	withBase := func(url string) deploy.Options {
		text := required + "monitoring: {rules: true, runbookBaseURL: '" + url + "'}"
		return deploy.Options{Values: values(t, text)}
	}
	const base = "https://manual.example.org/our%20docs/RUNBOOKS.html"
	want := shippedRules(t)
	for _, g := range want.Groups {
		for _, r := range g.Rules {
			if _, anchor, ok := strings.Cut(r.Annotations["runbook"], "#"); ok {
				r.Annotations["runbook_url"] = base + "#" + anchor
			}
		}
	}
	text := render(t, withBase(base))["PrometheusRule/countersign"].text
	var got struct{ Spec ruleFile }
	if err := yaml.Unmarshal([]byte(text), &got); err != nil || !reflect.DeepEqual(got.Spec, want) {
		t.Errorf("got %s (%v), want the shipped rules with a runbook_url for each alert", text, err)
	}
	// Prometheus would run braces as a template.
	for _, bad := range []string{"manual.example.org", base + "#top", base + "{{.Labels}}", base + " "} {
		if _, err := deploy.Render(withBase(bad)); err == nil || !strings.Contains(err.Error(), "runbookBaseURL") {
			t.Errorf("%q gives %v, want an error that names the value", bad, err)
		}
	}
}

func TestDashboardsAreInstalled(t *testing.T) {
	names, _ := filepath.Glob("chart/monitoring/dashboards/*.json")
	if len(names) != 6 {
		t.Fatalf("the dashboards are %v", names)
	}
	for labels, want := range map[string]string{"{}": "1", "null": "1", "{grafana_dashboard: ours}": "ours"} {
		got := render(t, deploy.Options{
			Values: values(t, required+"monitoring: {dashboards: true, labels: "+labels+"}"),
		})
		for _, name := range names {
			file := filepath.Base(name)
			c := into[corev1.ConfigMap](t, got["ConfigMap/"+strings.TrimSuffix(file, ".json")+"-dashboard"])
			if c.Data[file]+"\n" != string(mustRead(t, name)) || c.Labels["grafana_dashboard"] != want {
				t.Errorf("with labels %s, %s is changed or has the labels %v", labels, file, c.Labels)
			}
		}
	}
}

// monitoring.enabled is older than rules and dashboards, and installs neither.
func TestRulesAndDashboardsAreOptional(t *testing.T) {
	for id := range render(t, deploy.Options{Values: values(t, withMonitoring)}) {
		if strings.HasPrefix(id, "PrometheusRule/") || strings.HasSuffix(id, "-dashboard") {
			t.Errorf("%s is installed", id)
		}
	}
}

func TestRunbooks(t *testing.T) {
	page := string(mustRead(t, "../docs/RUNBOOKS.md"))
	alerts := 0
	for _, g := range shippedRules(t).Groups {
		for _, r := range g.Rules {
			if r.Alert == "" {
				continue
			}
			alerts++
			a := r.Annotations
			if !strings.Contains(page, "\n## "+r.Alert+"\n\n    "+a["command"]+"\n") ||
				a["runbook"] != "docs/RUNBOOKS.md#"+strings.ToLower(r.Alert) || a["summary"] == "" {
				t.Errorf("%s needs a summary, and a runbook that begins with its command: %v", r.Alert, a)
			}
		}
	}
	if n := strings.Count(page, "\n## "); n != alerts {
		t.Errorf("%d runbooks for %d alerts", n, alerts)
	}
}

// unknownWord returns the part of a command line that docs/reference/commands.md lacks. A test of cmd keeps that page
// current.
func unknownWord(manual, line string) string {
	command := regexp.MustCompile(`^countersign(-agent)?( [a-z][a-z0-9-]*)+`).FindString(line)
	_, section, ok := strings.Cut(manual, "\n### "+command+"\n")
	if !ok {
		return line
	}
	section, _, _ = strings.Cut(section, "\n#")
	program, _, _ := strings.Cut(command, " ")
	_, shared, _ := strings.Cut(manual, "\n## "+program+"\n")
	shared, _, _ = strings.Cut(shared, "\n### "+program+" ")
	shared, _, _ = strings.Cut(shared, "if its usage line names them")
	for _, flag := range regexp.MustCompile(`--[a-z0-9-]+`).FindAllString(line, -1) {
		if !regexp.MustCompile("(?m)(^- (`[^`]+`, )*`|\\[)(-., )?" + flag + "[] `]").MatchString(section + shared) {
			return flag
		}
	}
	return ""
}

func TestRunbooksNameRealCommands(t *testing.T) {
	manual := string(mustRead(t, "../docs/reference/commands.md"))
	lines := regexp.MustCompile("(?m)(?:^    |`)(countersign(?:-agent)? [^`\n#]+)").
		FindAllStringSubmatch(string(mustRead(t, "../docs/RUNBOOKS.md")), -1)
	if len(lines) < 20 {
		t.Fatalf("found only %d commands", len(lines))
	}
	for _, line := range lines {
		if word := unknownWord(manual, line[1]); word != "" {
			t.Errorf("%s: there is no %s", line[1], word)
		}
	}
	for _, line := range []string{
		"countersign cluster mend", "countersign check --mend", "countersign agent list --dry-run", "countersign",
	} {
		if unknownWord(manual, line) == "" {
			t.Errorf("%s passes", line)
		}
	}
}
