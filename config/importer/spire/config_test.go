package spire

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

// translated returns the result, and the names of the settings that were left out.
func translated(t *testing.T, data []byte, o Options) (text []byte, leftOut []string) {
	t.Helper()
	text, report, err := Config("f", data, o)
	if err != nil {
		t.Fatal(err)
	}
	if all := fmt.Sprint(string(text), report.LeftOut, report.Notes()); strings.Contains(all, "hunter2") {
		t.Errorf("a secret was printed: %s", all)
	}
	for _, line := range report.LeftOut {
		name, _, _ := strings.Cut(line, ": ")
		leftOut = append(leftOut, name)
	}
	return text, leftOut
}

func TestServerConfig(t *testing.T) {
	data := sample(t, "server.conf")
	text, leftOut := translated(t, data, Options{})
	if strings.Contains(string(text), "upstream") || !slices.Contains(leftOut, "plugins.upstreamauthority.vault") {
		t.Errorf("it shares SPIRE's root unasked, left out %q:\n%s", leftOut, text)
	}
	text, leftOut = translated(t, data, Options{OwnRoot: true})
	if strings.Contains(string(text)+fmt.Sprint(leftOut), "upstream") {
		t.Errorf("with a root of its own, left out %q:\n%s", leftOut, text)
	}
	text, leftOut = translated(t, data, Options{KeepUpstream: true})
	want := []string{
		"server.ratelimit.attestation", "server.admin_ids", "server.federation.federates_with.partner.org",
		"plugins.upstreamauthority.vault.token_auth.token",
	}
	c, err := config.ParseServer("f", text)
	if err != nil || !slices.Equal(leftOut, want) {
		t.Fatalf("%v, left out %q:\n%s", err, leftOut, text)
	}
	if c.Listen != "[::]:8443" || c.Public.Listen != "0.0.0.0:8444" || c.X509TTL != 4*time.Hour ||
		c.CA.JWTAlgorithm != "RS256" || c.X509Pop.CAFile != "/etc/spire/machines.pem" || c.Log.Level != "warn" ||
		len(c.Admin.IDs) > 0 || !c.X509HashedSubject || !strings.Contains(string(text), "pki: pki") {
		t.Errorf("got:\n%s", text)
	}

	text, _ = translated(t, data, Options{AdminRole: identity.AdminReader})
	if c, err := config.ParseServer("f", text); err != nil || len(c.Admin.IDs) != 1 {
		t.Errorf("%v:\n%s", err, text)
	}

	restricted := strings.Replace(string(data), "ca_bundle_path", "verify_client_ip = true ca_bundle_path", 1)
	if text, _ = translated(t, []byte(restricted), Options{}); strings.Contains(string(text), "x509pop") {
		t.Errorf("it admits machines that SPIRE refused:\n%s", text)
	}
	open := strings.Replace(restricted, "verify_client_ip = true", "verify_client_ip = false", 1)
	if text, _ = translated(t, []byte(open), Options{}); !strings.Contains(string(text), "x509pop") {
		t.Errorf("with verify_client_ip off, it gives\n%s\nwant x509pop", text)
	}
}

func TestKubeClusterConfig(t *testing.T) {
	const east = `east = { service_account_allow_list = ["spire:agent", "never/matched"] %s }`
	translate := func(clusters, notifier string) (config.Kubernetes, []string) {
		text, leftOut := translated(t, fmt.Appendf(nil, `server { trust_domain = "example.org" } plugins {
			NodeAttestor "k8s_psat" { plugin_data { clusters = { %s } } }
			Notifier "k8sbundle" { plugin_data { %s } } }`, clusters, notifier), Options{})
		c, err := config.ParseServer("f", text)
		if err != nil {
			t.Fatalf("%v:\n%s", err, text)
		}
		return c.Kubernetes, leftOut
	}
	k, leftOut := translate(fmt.Sprintf(east, `audience = ["spire-server"] kube_config_file = "/etc/east"`), "")
	if leftOut != nil || k.Cluster != "east" || k.DefaultID != "none" || k.Kubeconfig != "/etc/east" ||
		k.Audience != config.DefaultAudience || !slices.Equal(k.AgentAccounts, []string{"spire/agent"}) {
		t.Errorf("%+v, left out %q", k, leftOut)
	}
	if _, leftOut := translate(fmt.Sprintf(east, ""), `webhook_label = "a"`); len(leftOut) != 1 {
		t.Errorf("of a notifier for webhooks, it reports %q", leftOut)
	}
	for _, clusters := range []string{fmt.Sprintf(east, "stricter = true"), fmt.Sprintf(east, "") + " west = {}"} {
		if k, leftOut := translate(clusters, ""); k.Cluster != "" || len(leftOut) != 2 {
			t.Errorf("%s: %+v, left out %q", clusters, k, leftOut)
		}
	}
}

// chartServer and chartAgent have the settings for which the defaults of SPIRE's Helm chart need special care.
const (
	chartServer = `{"server": {"trust_domain": "example.org", "jwt_issuer": "https://oidc.example.org",
		"disable_jwt_svids": false, "ratelimit": {"attestation": true, "signing": true}},
	"plugins": {
		"BundlePublisher": [{"k8s_configmap": {"plugin_data": {"clusters": [{"here":
			{"namespace": "spire", "configmap_name": "bundle", "configmap_key": "roots", "format": "spiffe"}}]}}}],
		"Notifier": [{"k8sbundle": {"plugin_data": {"namespace": "spire"}}}],
		"NodeAttestor": [{"k8s_psat": {"plugin_data": {"clusters": [{"east":
			{"service_account_allow_list": ["spire:agent"]}}]}}}]}}`
	chartAgent = `{"agent": {"trust_domain": "example.org", "server_address": "spire", "log_level": "info",
		"rebootstrap_mode": "always", "rebootstrap_delay": "10m", "retry_bootstrap": true},
	"plugins": {"KeyManager": [{"memory": {"plugin_data": null}}],
		"WorkloadAttestor": [{"k8s": {"plugin_data": {"enable_namespace_labels": false}}}],
		"NodeAttestor": [{"k8s_psat": {"plugin_data": {"cluster": "east"}}}]}}`
)

func TestTheChartsDefaultsAreOnlyNotes(t *testing.T) {
	for _, c := range []struct{ file, old, changed, note, leftOut string }{
		{file: chartAgent, note: "agent.rebootstrap_mode and 2 more"},
		{file: chartServer, note: "countersign-bundle instead"},
		{chartServer, `svids": false`, `svids": true`, "", "server.disable_jwt_svids: members always"},
		{chartServer, `"signing": true`, `"signing": false`, "", "server.ratelimit.signing: "},
		{chartServer, `"signing"`, `"other"`, "", "server.ratelimit.other: "},
		{chartServer, `"format"`, `"kubeconfig_path"`, "", "plugins.bundlepublisher.k8s_configmap: "},
		{chartServer, `{"here":`, `{"there": {}}, {"here":`, "", "plugins.bundlepublisher.k8s_configmap: "},
		{chartServer, `"spire"}`, `"spire", "webhook_label": "a"}`, "", "webhook_label: Countersign keeps no caBundle"},
		{chartServer, `"spire"}`, `"spire", "api_service_label": "a"}`, "", "_label: Countersign keeps no caBundle"},
		{chartServer, "https://oidc.example.org", "spire", "not an https URL", ""},
	} {
		_, report, err := Config("f", []byte(strings.Replace(c.file, c.old, c.changed, 1)), Options{})
		if err != nil {
			t.Fatalf("with %s: %v", c.changed, err)
		}

		notes, leftOut := strings.Join(report.Notes(), "\n"), strings.Join(report.LeftOut, "\n")
		if !strings.Contains(notes, c.note) || (c.changed != "spire" && strings.Contains(notes, "https URL")) {
			t.Errorf("with %s, the notes are %q, want %q", c.changed, notes, c.note)
		}
		if !strings.Contains(leftOut, c.leftOut) || len(report.LeftOut) != min(len(c.leftOut), 1) {
			t.Errorf("with %s, it leaves out %q, want %q", c.changed, leftOut, c.leftOut)
		}
	}
}

func TestNullIsUnset(t *testing.T) {
	without := strings.Replace(chartServer, `"jwt_issuer": "https://oidc.example.org",`, "", 1)
	with := strings.NewReplacer(
		`"trust_domain"`,
		`"jwt_issuer": null, "federation": null, "unknown": null, "admin_ids": [null], "trust_domain"`,
		`"service_account_allow_list"`, `"kube_config_file": null, "service_account_allow_list"`,
	).Replace(without)

	want, _ := translated(t, []byte(without), Options{})
	if got, leftOut := translated(t, []byte(with), Options{}); string(got) != string(want) || leftOut != nil {
		t.Errorf("with nulls, it leaves out %q and gives\n%s\nwant\n%s", leftOut, got, want)
	}

	quoted := strings.Replace(with, `"unknown": null`, `"unknown": "<nil>"`, 1)
	if _, leftOut := translated(t, []byte(quoted), Options{}); !slices.Equal(leftOut, []string{"server.unknown"}) {
		t.Errorf("with a text instead of null, it leaves out %q, want server.unknown", leftOut)
	}
}

func TestAgentConfig(t *testing.T) {
	data := sample(t, "agent.conf")
	text, leftOut := translated(t, data, Options{})
	c, err := config.ParseAgent("f", text)
	if err != nil || leftOut != nil || c.Socket != "/run/spire/sockets/agent.sock" || !c.Workload.SHA256 ||
		c.Attest.JoinTokenFile == "" || c.Health != "127.0.0.1:8082" || !strings.Contains(string(text), "docker.sock") {
		t.Errorf("%v, left out %q:\n%s", err, leftOut, text)
	}
	relative := strings.Replace(string(data), "/run/spire/", "./", 1)
	if _, leftOut := translated(t, []byte(relative), Options{}); !slices.Equal(leftOut, []string{"edit before use"}) {
		t.Errorf("of a result that is not valid, it reports %q", leftOut)
	}
	text, leftOut = translated(t, []byte(relative), Options{WorkDir: "/opt/spire"})
	if leftOut != nil || !strings.Contains(string(text), "socket: /opt/spire/sockets/agent.sock") {
		t.Errorf("left out %q:\n%s", leftOut, text)
	}
}

func TestAgentConfigNamesOfSecrets(t *testing.T) {
	const all = ` default_all_bundles_name = "ROOTCA"`
	for _, c := range []struct {
		sds, leftOut string
		federated    bool
	}{
		{``, "", false},
		{`default_svid_name = "default" default_bundle_name = "ROOTCA" default_all_bundles_name = "ALL"`, "", false},
		{`default_bundle_name = "null"` + all, "", true},
		{`default_bundle_name = "OWN"` + all, "agent.sds.default_bundle_name", true},
		{`default_bundle_name = "null"`, "", false},
		{all, "", false}, // if both secrets have one name, SPIRE serves only its own roots
		{`default_svid_name = "mine"`, "agent.sds.default_svid_name", false},
		{`disable_spiffe_cert_validation = false`, "", false},
		{`disable_spiffe_cert_validation = true`, "agent.sds.disable_spiffe_cert_validation", false},
		{`other = 1`, "agent.sds.other", false},
	} {
		data := strings.Replace(string(sample(t, "agent.conf")), "agent {", "agent {\nsds { "+c.sds+" }", 1)
		text, leftOut := translated(t, []byte(data), Options{})
		got, err := config.ParseAgent("f", text)
		if err != nil || got.SDSFederatedROOTCA != c.federated || strings.Join(leftOut, " ") != c.leftOut {
			t.Errorf("%s: %v, left out %q:\n%s", c.sds, err, leftOut, text)
		}
	}
}

func TestConfigNamesTheFederationCommand(t *testing.T) {
	for url, want := range map[string]string{
		"https://b.org:8443":      "create b.org --url https://b.org:8443 --profile https_spiffe --endpoint-id " + td,
		"https://a:hunter2@b.org": "create b.org --url URL --profile",
		"https://b.org/$(id)":     "create b.org --url URL --profile",
	} {
		_, report, err := Config("f", fmt.Appendf(nil, `server { trust_domain = "a.org" federation {
			federates_with "b.org" { bundle_endpoint_url = %q
			bundle_endpoint_profile "https_spiffe" { endpoint_spiffe_id = %q } } } } plugins {}`, url, td), Options{})
		if err != nil || !strings.Contains(fmt.Sprint(report.LeftOut), want) {
			t.Errorf("%s: %v, %+v", url, err, report)
		}
	}
}

func TestConfigRefusesBadInput(t *testing.T) {
	data := string(sample(t, "server.conf"))
	o := Options{TrustDomain: spiffeid.RequireTrustDomainFromString("example.org")}
	for text, want := range map[string]string{
		"":                 "not a SPIRE server.conf",
		data[:len(data)-3]: "missing at the end",
		strings.Replace(data, `"example.org"`, `"other.org"`, 1): "but example.org was expected",
		strings.Replace(data, `"4h"`, `"4 hours"`, 1):            "server.default_x509_svid_ttl: expected a duration",
		strings.Replace(data, `"WARN"`, `{}`, 1):                 "server.log_level: expected a string",
	} {
		if _, _, err := Config("f", []byte(text), o); !errors.Is(err, identity.ErrInvalid) ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func FuzzConfig(f *testing.F) {
	f.Add(sample(f, "server.conf"))
	f.Add(sample(f, "agent.conf"))
	f.Add([]byte("server:\n  trust_domain: a\nplugins:\n  KeyManager: {memory: {}}\n"))
	f.Add([]byte(`{"agent": {"trust_domain": "a"}, "plugins": {"NodeAttestor": [{"aws_iid": {"plugin_data": {}}}]}}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		text, report, err := Config("f", data, Options{})
		if err != nil || len(report.LeftOut) > 0 {
			return
		}
		_, errServer := config.ParseServer("f", text)
		if _, errAgent := config.ParseAgent("f", text); errServer != nil && errAgent != nil {
			t.Errorf("nothing was reported, but the result is not valid:\n%s", text)
		}
	})
}
