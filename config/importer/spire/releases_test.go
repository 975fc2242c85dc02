package spire

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
)

func TestUnknownFieldsOfAnExport(t *testing.T) {
	alias := row("/n", "/spire/server", "x509pop:subject:cn:n", `"wit_svid_ttl":0`)
	web := row("/web", "/n", "unix:uid:1", `"wit_svid_ttl":0`, `"additional_attributes":{"jwt_svid_include_jti":true}`)
	for value, unset := range map[string]bool{
		`0`: true, `"0"`: true, `false`: true, `""`: true, `null`: true, `[]`: true, `{}`: true, `{"a":0}`: true,
		`1`: false, `"1"`: false, `true`: false, `"none"`: false, `[0]`: false, `{"a":{"b":true}}`: false,
	} {
		for _, before := range []string{`"spiffe_id"`, `"jwt_svid_include_jti"`, `"type"`} {
			changed := strings.Replace(web, before, `"later":`+value+","+before, 1)
			got, report, err := Entries("f", export(alias, changed), Options{})
			if err != nil {
				t.Fatalf("importing %s failed with %v, want a report", changed, err)
			}

			said, want := fmt.Sprint(report.LeftOut), 0
			if unset {
				said, want = fmt.Sprint(report.Notes()), 1
			}
			if len(got) != want || len(report.LeftOut) != 1-want || !strings.Contains(said, `unknown field "later"`) {
				t.Errorf("%s: %d entries and the report %q, want %d and the field's name",
					changed, len(got), said, want)
			}
		}
	}

	restricted := strings.Replace(alias, `"spiffe_id"`, `"later":1,"spiffe_id"`, 1)
	if got, _, err := Entries("f", export(restricted, web), Options{}); err != nil || len(got) > 0 {
		t.Errorf("below an alias with an unknown restriction: %v, %v, want no entry", got, err)
	}
}

func TestLifetimeOfWITSVIDs(t *testing.T) {
	for seconds, wantNote := range map[string]bool{"0": false, "60": true} {
		data := export(row("/web", "/n", "unix:uid:1", `"wit_svid_ttl":`+seconds))
		got, report, err := Entries("f", data, Options{Parents: []string{td + "/n=agent:x509-cn:n"}})
		if err != nil || len(got) != 1 {
			t.Fatalf("with %s: %v, %v, want one entry", seconds, got, err)
		}
		if notes := fmt.Sprint(report.Notes()); strings.Contains(notes, "wit_svid_ttl") != wantNote {
			t.Errorf("with %s, the notes are %q, want one for the field: %v", seconds, notes, wantNote)
		}
	}
}

func TestNodeAttestorWithoutAClusterLeavesNothingOut(t *testing.T) {
	for settings, leftOut := range map[string]int{
		``: 0, `clusters = {}`: 0, `clusters = []`: 0, `clusters = { "a" = {} "b" = {} }`: 1, `clusters_file = "f"`: 1,
	} {
		text, report, err := Config("f", fmt.Appendf(nil, `server { trust_domain = "example.org" }
			plugins { NodeAttestor "k8s_psat" { plugin_data { %s } } }`, settings), Options{})
		if err != nil {
			t.Fatalf("importing %q failed with %v, want a report", settings, err)
		}
		if len(report.LeftOut) != leftOut || strings.Contains(string(text), "kubernetes") {
			t.Errorf("%q gives %s without %v, want no cluster and %d left out", settings, text, report.LeftOut, leftOut)
		}
	}
}

// serverWith and agentWith return a valid file with more settings.
func serverWith(settings string) []byte {
	return fmt.Appendf(nil, `server { trust_domain = "example.org" %s } plugins {}`, settings)
}

func agentWith(settings, plugins string) []byte {
	return fmt.Appendf(nil, `agent { trust_domain = "example.org" %s }
		plugins { NodeAttestor "join_token" {} %s }`, settings, plugins)
}

// keyNotes returns the result, and the settings for key types that have a note.
func keyNotes(t *testing.T, data []byte) (text []byte, noted string) {
	t.Helper()
	text, report, err := Config("f", data, Options{})
	if err != nil || len(report.LeftOut) > 0 {
		t.Fatalf("%s: %v, %+v, want a whole translation", data, err, report)
	}

	var names []string
	for _, note := range report.Notes() {
		name, _, _ := strings.Cut(note, ": ")
		if name, ok := strings.CutSuffix(name, "_key_type"); ok {
			names = append(names, name[strings.Index(name, ".")+1:])
		}
	}
	slices.Sort(names)
	return text, strings.Join(names, " ")
}

func TestKeyTypes(t *testing.T) {
	for _, c := range []struct{ settings, ca, jwt, noted string }{
		{``, "ec-p256", "ES256", "ca jwt"},
		{`ca_key_type = "ec-p256"`, "ec-p256", "ES256", ""},
		{`ca_key_type = "EC-P384"`, "ec-p384", "ES384", ""},
		{`ca_key_type = "rsa-2048"`, "ec-p256", "RS256", "ca"},
		{`ca_key_type = "ml-dsa-65"`, "ml-dsa-65", "ML-DSA-65", ""},
		{`ca_key_type = "ml-dsa-87"`, "ml-dsa-65", "ML-DSA-65", "ca jwt"},
		{`jwt_key_type = "ec-p384"`, "ec-p256", "ES384", "ca"},
		{`ca_key_type = "ec-p256" jwt_key_type = "rsa-4096"`, "ec-p256", "RS256", "jwt"},
		{`ca_key_type = "ec-p256" jwt_key_type = "later"`, "ec-p256", "ES256", "jwt"},
	} {
		text, noted := keyNotes(t, serverWith(c.settings))
		got, err := config.ParseServer("f", text)
		if err != nil || got.CA.Algorithm != c.ca || got.CA.JWTAlgorithm != c.jwt || noted != c.noted {
			t.Errorf("%s: %v, notes for %q and\n%s\nwant %+v", c.settings, err, noted, text, c)
		}
	}

	for theirs, want := range map[string]string{
		"": "ec-p256", "ec-p384": "ec-p384", "ml-dsa-65": "ml-dsa-65", "ml-dsa-44": "ml-dsa-65", "rsa-4096": "rsa-2048",
	} {
		text, noted := keyNotes(t, agentWith(fmt.Sprintf("workload_x509_svid_key_type = %q", theirs), ""))
		got, err := config.ParseAgent("f", text)
		if err != nil || got.KeyType != want || (noted != "") != (theirs != want) {
			t.Errorf("%q: %v, notes for %q and\n%s\nwant %s", theirs, err, noted, text, want)
		}
	}
}

func TestIssuerIsKept(t *testing.T) {
	for issuer, discovery := range map[string]bool{
		"https://id.example.org": true, "https://id.example.org/": false, "http://id": false, "spire": false,
		"id.example.org": false, "spiffe://example.org": false, "true": false,
	} {
		text, leftOut := translated(t, serverWith(fmt.Sprintf("jwt_issuer = %q", issuer)), Options{})
		got, err := config.ParseServer("f", text)
		if err != nil || leftOut != nil || got.OIDC.Issuer+got.JWTIssuer != issuer || got.OIDC.Off == discovery {
			t.Errorf("%s: %v, left out %q and\n%s\nwant discovery: %v", issuer, err, leftOut, text, discovery)
		}
	}
}

func TestOnlyKnownSwitchesMayBeFalse(t *testing.T) {
	const k8s = `WorkloadAttestor "k8s" { plugin_data { %s } }`
	for _, c := range []struct {
		file    []byte
		leftOut string
	}{
		{agentWith(`disable_workload_api = false disable_sds_api = false experimental { use_xds = false }`, ""), ""},
		{agentWith(`disable_workload_api = true`, ""), "agent.disable_workload_api"},
		{agentWith(`disable_sds_api = true`, ""), "agent.disable_sds_api"},
		{agentWith(`later = false`, ""), "agent.later"},
		{agentWith("", fmt.Sprintf(k8s, "enable_namespace_labels = false disable_kubelet_client = false")), ""},
		{agentWith("", fmt.Sprintf(k8s, "later = false")), "plugins.workloadattestor.k8s.later"},
		{serverWith(`experimental { require_pq_kem = false events_based_cache = false }`), ""},
		{serverWith(`experimental { require_pq_kem = true }`), "server.experimental.require_pq_kem"},
		{serverWith(`experimental { later = false }`), "server.experimental.later"},
	} {
		if _, leftOut := translated(t, c.file, Options{}); strings.Join(leftOut, " ") != c.leftOut {
			t.Errorf("%s: left out %q, want %q", c.file, leftOut, c.leftOut)
		}
	}

	for _, on := range []bool{false, true} {
		settings := fmt.Sprintf("experimental { enable_wit_svids = %v }", on)
		for _, file := range [][]byte{serverWith(settings), agentWith(settings, "")} {
			if text, _ := translated(t, file, Options{}); strings.Contains(string(text), "wit: true") != on {
				t.Errorf("%s gives\n%s\nwant drafts.wit: %v", file, text, on)
			}
		}
	}
}

func TestBrokersGainNothing(t *testing.T) {
	const id = `id = "spiffe://example.org/broker" `
	types := func(urls ...string) string {
		return id + `allowed_reference_types = [{ type_url = "` + strings.Join(urls, `" }, { type_url = "`) + `" }]`
	}
	k8s := func(policy string) string {
		return `WorkloadAttestor "k8s" { plugin_data { experimental { broker { ` + policy + ` } } } }`
	}
	permissive := k8s(`access_policy = "permissive"`)
	for name, c := range map[string]struct {
		broker, more, plugin string
		imported, whole      bool
	}{
		"all types":          {types("*"), "", permissive, true, true},
		"both types":         {types(processReference, podReference), "", permissive, true, true},
		"processes, no pods": {types(processReference), `reattest_interval = "5m"`, "", true, true},
		"as the chart wraps it": {
			`broker = [{ ` + id + `allowed_reference_types { allowed_reference_types { type_url = "*" } } }]`,
			"", permissive, true, true,
		},
		"also over TCP":       {types("*"), `bind_address = "0.0.0.0:8788"`, permissive, true, false},
		"only processes":      {types(processReference), "", permissive, false, false},
		"only pods":           {types(podReference), "", permissive, false, false},
		"no types":            {id, "", "", false, false},
		"Kubernetes is asked": {types("*"), "", k8s(`access_policy = "enforced"`), false, false},
		"no policy":           {types("*"), "", k8s(""), false, false},
		"unknown in a policy": {types("*"), "", k8s(`access_policy = "permissive" later = false`), false, false},
		"unknown in a broker": {types("*") + " later = false", "", "", false, false},
		"unknown in a type":   {id + `allowed_reference_types { type_url = "*" later = false }`, "", "", false, false},
		"unknown for all":     {types("*"), "later = false", "", false, false},
	} {
		settings := fmt.Sprintf(`experimental { broker { socket_path = "/run/b.sock" brokers = [{ %s }] %s } }`,
			c.broker, c.more)
		text, leftOut := translated(t, agentWith(settings, c.plugin), Options{})
		got, err := config.ParseAgent("f", text)
		if err != nil || (got.Drafts.Broker != nil) != c.imported || (leftOut == nil) != c.whole {
			t.Errorf("%s: %v, left out %q and\n%s\nwant imported: %v, whole: %v",
				name, err, leftOut, text, c.imported, c.whole)
		}
	}
}

func TestYAMLMustBeConverted(t *testing.T) {
	const file = "# For a node.\nagent:\n  trust_domain: example.org\n  join_token: hunter2\nplugins: {}\n"
	// The import does not tell YAML from a mistake, so each file gets both the parser's reason and the advice.
	for text, reason := range map[string]string{
		file:                                    "line 2",
		"'agent':\n  'join_token': 'hunter2'\n": "line 1",
		"{agent: {join_token: hunter2}}":        "line 1",
		"{\n\"server\": {\n\"a\" 1}}":           "line 3",
		"agent {\n":                             "a } or ] is missing",
	} {
		_, _, err := Config("f", []byte(text), Options{})
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), reason) ||
			!strings.Contains(err.Error(), "convert it to JSON") || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%q: got %v, want %q, advice for YAML, and no secret", text, err, reason)
		}
	}

	const converted = `{"agent": {"trust_domain": "example.org", "experimental": {"enable_yaml_config": true}},
		"plugins": {"KeyManager": {"memory": {"plugin_data": null}}, "NodeAttestor": {"join_token": {}}}}`
	want, _ := translated(t, agentWith("", ""), Options{})
	if got, leftOut := translated(t, []byte(converted), Options{}); string(got) != string(want) || leftOut != nil {
		t.Errorf("left out %q and\n%s\nwant\n%s", leftOut, got, want)
	}
}
