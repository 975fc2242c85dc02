package config

import (
	"errors"
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
)

const goodServer = `version: 1
trust_domain: example.org
name: ca-1
`

const goodAgent = `version: 1
trust_domain: example.org
servers: [ca-1.example.org:8443]
ca_pin: sha256:00
attest: {kube: {cluster: prod}}
`

func TestDefaults(t *testing.T) {
	s, err := ParseServer("x", []byte(goodServer))
	if err != nil {
		t.Fatal(err)
	}
	if s.X509TTL != time.Hour || s.JWTTTL != 5*time.Minute || s.MaxStaleness != time.Hour ||
		s.DataDir != DefaultDataDir || s.CA.JWTAlgorithm != "ES256" {
		t.Errorf("defaults: %+v", s)
	}
	a, err := ParseAgent("x", []byte(goodAgent))
	if err != nil {
		t.Fatal(err)
	}
	if a.Socket != DefaultAgentSocket || a.KeyType != "ec-p256" || a.Attest.Kube.TokenPath != DefaultTokenPath {
		t.Errorf("defaults: %+v", a)
	}
}

// TestKeyFileDefaults: an agent that joins by a token has a key file, where its service may write; one on
// Kubernetes has none.
func TestKeyFileDefaults(t *testing.T) {
	const joins = "version: 1\nattest: {join_token_file: /x}\n"
	for _, row := range []struct{ yaml, state, want string }{
		{joins, "", "/var/lib/countersign-agent/agent.key"},
		{joins, "/var/lib/mine:/var/lib/other", "/var/lib/mine/agent.key"},
		{joins + "key_file: /y\n", "/var/lib/mine", "/y"},
		{joins + "key_file: none\n", "", "none"},
		{goodAgent, "/var/lib/mine", ""},
		{goodAgent + "key_file: none\n", "", "none"},
	} {
		t.Setenv("STATE_DIRECTORY", row.state)
		if c, err := ParseAgent("x", []byte(row.yaml)); err != nil || c.KeyFile != row.want {
			t.Errorf("%s with %q: %q, %v", row.yaml, row.state, c.KeyFile, err)
		}
	}
}

func TestPublicDefaults(t *testing.T) {
	for yaml, want := range map[string]string{
		"public: {listen: '0.0.0.0:443'}\n" +
			"advertise: ca-1.example.org:8443": "https://ca-1.example.org",
		"public: {listen: ':8444'}\n" +
			"advertise: '[2001:db8::1]:8443'": "https://[2001:db8::1]:8444",
		"public: {listen: '192.0.2.1:8444'}\nadvertise: ca-1.example.org:8443":                "https://192.0.2.1:8444",
		"public: {listen: ':443', url: 'https://ca.example.org/'}\nadvertise: x.example:8443": "https://ca.example.org",
	} {
		s, err := ParseServer("x", []byte(goodServer+yaml))
		if err != nil || s.Public.URL != want || s.Federation.RefreshHint != 5*time.Minute {
			t.Errorf("%s: %q, %v", yaml, s.Public.URL, err)
		}
	}
	s, err := ParseServer("x", []byte(goodServer+"public: {listen: ':443', url: 'https://ca.example.org', tls: "+
		"{acme: {}}, spiffe_listen: ':444'}\nadvertise: a.example:1"))
	if err != nil || len(s.Public.TLS.ACME.Hosts) != 1 || s.Public.TLS.ACME.Hosts[0] != "ca.example.org" ||
		s.Public.SPIFFEURL != "https://a.example:444" {
		t.Errorf("%+v, %v", s.Public, err)
	}
}

// TestOIDCDefaults: the issuer defaults to a URL that all members share, or to none.
func TestOIDCDefaults(t *testing.T) {
	for yaml, want := range map[string]string{
		"": "",
		// its URL is this member's alone
		"public: {listen: ':443'}\nadvertise: ca-1.example.org:8443":                      "",
		"public: {listen: ':443', url: 'https://ca.example.org/'}":                        "https://ca.example.org",
		"public: {listen: ':443', url: 'https://ca.example.org'}\noidc: {off: true}":      "",
		"public: {listen: ':443', url: 'https://a'}\noidc: {issuer: 'https://b.org/c/d'}": "https://b.org/c/d",
		"public: {listen: ':443'}\njwt_issuer: spire":                                     "",
		"public: {listen: ':443', url: 'https://a'}\noidc: {off: true}\njwt_issuer: a b":  "",
		"oidc: {issuer: 'https://b.org'}":                                                 "https://b.org",
	} {
		s, err := ParseServer("x", []byte(goodServer+yaml))
		if err != nil || s.OIDC.Issuer != want || s.OIDC.MaxAge != 5*time.Minute {
			t.Errorf("%s: %+v, %v", yaml, s, err)
		}
	}
}

func TestServerFaults(t *testing.T) {
	for name, c := range map[string]struct {
		yaml string
		want []string // all of them, in one error
	}{
		"empty":              {"", []string{"the file is empty"}},
		"unknown field":      {goodServer + "listn: x\n", []string{"line 4", "listn"}},
		"two faults at once": {goodServer + "listn: x\nx509_ttl: 1s\n", []string{"listn", "x509_ttl is 1s"}},
		"from the future": {
			strings.Replace(goodServer, "version: 1", "version: 2", 1), []string{"version 2 is newer"},
		},
		"negative version": {strings.Replace(goodServer, "version: 1", "version: -1", 1), []string{"version -1"}},
		"admins": {goodServer + "admin: {ids: [{id: spiffe://example.org/countersign/agent/x, role: " +
			"root}, {id: spiffe://other.org/a, role: reader}, {id: spiffe://example.org/a, role: reader}, {id: " +
			"spiffe://example.org/a, role: security}]}\n",
			[]string{"is reserved", `role "root"`, "other.org", "spiffe://example.org/a is listed twice"}},
		"second document": {goodServer + "---\nversion: 1\n", []string{"more than one YAML document"}},
		"not yaml":        {"\t{", []string{"invalid input"}},
		"wrong type":      {goodServer + "x509_ttl: [1]\n", []string{"line 4"}},
		"trust domain":    {strings.Replace(goodServer, "example.org", "Example.org/x", 1), []string{"trust_domain"}},
		"trust domain as ID": {
			strings.Replace(goodServer, "example.org", "spiffe://example.org/a", 1), []string{"use only the name"},
		},
		"name":                  {strings.Replace(goodServer, "ca-1", "a/b", 1), []string{"name \"a/b\""}},
		"relative folder":       {goodServer + "data_dir: x\n", []string{"data_dir", "absolute"}},
		"bad port":              {goodServer + "listen: 1.2.3.4:99999\n", []string{"invalid port"}},
		"no port":               {goodServer + "listen: 1.2.3.4\n", []string{"expected host:port"}},
		"unspecified advertise": {goodServer + "advertise: 0.0.0.0:1\n", []string{"advertise", "wildcard"}},
		"jwt algorithm":         {goodServer + "ca: {jwt_algorithm: none}\n", []string{"ML-DSA-65 or RS256"}},
		"algorithm":             {goodServer + "ca: {algorithm: rsa-2048}\n", []string{"ec-p384 or ml-dsa-65"}},
		"external ML-DSA": {
			goodServer + "ca: {algorithm: ml-dsa-65, key: 'awskms:key-id=k'}\n", []string{"ca.key"},
		},
		"ttl beyond a day": {goodServer + "x509_ttl: 25h\n", []string{"x509_ttl is 25h"}},
		"log": {
			goodServer + "log: {level: loud, format: xml}\n", []string{"log.level", "log.format"},
		},
		"ACME URL alone": {
			goodServer + "acme_server: {url: 'https://x.org'}\n", []string{"acme_server.listen is missing"},
		},
		"ACME port": {
			goodServer + "acme_server: {listen: ':9443', url: 'https://x.org/acme', cert_file: /a, " +
				"publish_ahead: 25h, resolver: dns.x.org, http_port: 65536, redirect_hosts: ['*']}\n",
			[]string{
				"acme_server.url", "set both", "acme_server.publish_ahead", "acme_server.resolver",
				"acme_server.http_port", "acme_server.redirect_hosts",
			},
		},
		"public URL alone": {
			goodServer + "public: {url: 'https://x.org'}\n", []string{"public.url requires public.listen"},
		},
		"public URLs": {
			goodServer + "public: {listen: ':443', url: 'http://u:secret@x.org', spiffe_listen: " +
				"':444', spiffe_url: 'https://x.org/path'}\n",
			[]string{
				"public.url", "public.spiffe_url", "without a path or query",
				"public.spiffe_listen is redundant, because public.listen already uses an SVID",
			},
		},
		"public certificates": {
			goodServer + "public: {listen: ':443', tls: {cert_file: a, key_file: " +
				"b, acme: {hosts: ['1.2.3.4', '*.x.org'], directory: 'http://x'}}}\n",
			[]string{
				"cert_file \"a\"", "not both", "acme.hosts \"1.2.3.4\"", "acme.hosts \"*.x.org\"", "acme.directory",
			},
		},
		"oidc": {
			goodServer + "oidc: {issuer: 'http://x.org', max_age: 1ms}\n",
			[]string{"oidc.issuer", "oidc.max_age is 1ms"},
		},
		"oidc issuer": {goodServer + "oidc: {issuer: 'https://x.org/'}\n", []string{"trailing slash"}},
		"oidc publish": {
			goodServer + "oidc: {publish: {bucket: 'https://b', credentials_file: key}}\n",
			[]string{"oidc.publish.bucket: expected s3://", "requires oidc.issuer", "oidc.publish.credentials_file"},
		},
		"oidc publish without a bucket": {
			goodServer + "oidc: {publish: {ca_file: /a}}\n", []string{"oidc.publish.bucket is missing"},
		},
		"oidc off with issuer": {
			goodServer + "oidc: {off: true, issuer: 'https://x.org'}\n", []string{"oidc.issuer and oidc.off"},
		},
		"two issuers": {
			goodServer + "jwt_issuer: spire\noidc: {issuer: 'https://x.org'}\n", []string{"cannot be combined"},
		},
		"an issuer that would end discovery": {
			goodServer + "jwt_issuer: spire\npublic: {listen: ':443', url: 'https://a'}\n", []string{"off: true"},
		},
		"an issuer with a line break": {goodServer + "jwt_issuer: \"a\\nb\"\n", []string{"jwt_issuer"}},
		"an issuer with a space":      {goodServer + "jwt_issuer: 'a '\n", []string{"at either end"}},
		"a long issuer": {
			goodServer + "jwt_issuer: " + strings.Repeat("a", 256) + "\n", []string{"at most 255 bytes"},
		},
		"half a certificate": {
			goodServer + "public: {tls: {cert_file: /a}}\n", []string{"must be set together", "requires public.listen"},
		},
		"agents away too soon": {
			goodServer + "cluster: {forget_agents_after: 24h}\n",
			[]string{"cluster.forget_agents_after is 24h", "336h"},
		},
		"refresh hint": {
			goodServer + "federation: {refresh_hint: 1ms, web_ca_file: x}\n",
			[]string{"federation.refresh_hint is 1ms", "federation.web_ca_file"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := ParseServer("file.yaml", []byte(c.yaml))
			if !errors.Is(err, identity.ErrInvalid) {
				t.Fatalf("got %v", err)
			}
			for _, w := range append(c.want, "file.yaml") {
				if !strings.Contains(err.Error(), w) {
					t.Errorf("%q is not in: %v", w, err)
				}
			}
		})
	}
}

func TestAgentFaults(t *testing.T) {
	for name, c := range map[string]struct{ yaml, want string }{
		"no attestation": {strings.Replace(goodAgent, "{kube: {cluster: prod}}", "{}", 1), "exactly one"},
		"two attestations": {
			strings.Replace(goodAgent, "{kube: {cluster: prod}}", "{kube: {cluster: prod}, join_token_file: /x}", 1),
			"exactly one",
		},
		"no cluster":    {strings.Replace(goodAgent, "{cluster: prod}", "{}", 1), "attest.kube.cluster"},
		"no pin":        {strings.Replace(goodAgent, "ca_pin: sha256:00", "", 1), "ca_pin is missing"},
		"no servers":    {strings.Replace(goodAgent, "[ca-1.example.org:8443]", "[]", 1), "servers is empty"},
		"server's port": {strings.Replace(goodAgent, "ca-1.example.org:8443", "ca-1.example.org", 1), "servers"},
		"key type":      {goodAgent + "key_type: dsa\n", "key_type"},
		"half a pair": {
			strings.Replace(goodAgent, "{kube: {cluster: prod}}", "{x509pop: {cert_file: /x}}", 1), "both needed",
		},
		"relative socket": {goodAgent + "socket: x\n", "socket"},
		"a key file":      {goodAgent + "key_file: /x\n", "key_file is not used by agents that attest with a Kub"},
		"relative key": {
			strings.Replace(goodAgent, "{kube: {cluster: prod}}", "{join_token_file: /x}", 1) + "key_file: x\n",
			"key_file \"x\": expected an absolute path",
		},
		"docker, no socket": {goodAgent + "workload: {docker: {labels: [a]}}\n", "workload.docker.socket is missing"},
		"docker, a URL":     {goodAgent + "workload: {docker: {socket: 'unix:///x'}}\n", "expected an absolute path"},
		"docker, a value":   {goodAgent + "workload: {docker: {socket: /x, labels: [a=b]}}\n", "a label key only"},
		"docker, many labels": {
			goodAgent + "workload: {docker: {socket: /x, labels: [" + strings.Repeat("a,", 33) + "]}}\n",
			"the limit is 32",
		},
		"csi, no node":    {goodAgent + "csi: {}\n", "csi.node is missing"},
		"csi, relative":   {goodAgent + "csi: {node: n, dir: x}\n", "csi.dir"},
		"csi, relative 2": {goodAgent + "csi: {node: n, kubelet_dir: x}\n", "csi.kubelet_dir"},
		"csi, unknown":    {goodAgent + "csi: {node: n, sockets: /x}\n", "sockets"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv("NODE_NAME", "")
			_, err := ParseAgent("x", []byte(c.yaml))
			if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), c.want) {
				t.Errorf("want %q, got %v", c.want, err)
			}
		})
	}
}

func TestLoadRefusesAHugeFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "x.yaml")
	if err := os.WriteFile(path, make([]byte, maxFile+1), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := LoadServer(path); !errors.Is(err, identity.ErrInvalid) {
		t.Errorf("got %v", err)
	}
	if _, err := LoadAgent(filepath.Join(t.TempDir(), "absent")); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("got %v", err)
	}
}

func FuzzParse(f *testing.F) {
	seeds, err := filepath.Glob("testdata/fuzz/FuzzParse/*")
	if err != nil || len(seeds) < 3 {
		f.Fatalf("found %d seeds: %v", len(seeds), err)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		// An accepted file passes Check, any other returns an error, and nothing panics.
		if s, err := ParseServer("x", data); err == nil && s.Check() != nil {
			t.Error("accepted a server that Check refuses")
		}
		if a, err := ParseAgent("x", data); err == nil && a.Check() != nil {
			t.Error("accepted an agent that Check refuses")
		}
	})
}

// TestCSIDefaults: the block alone turns the driver on, with the folders that a kubelet has.
func TestCSIDefaults(t *testing.T) {
	t.Setenv("NODE_NAME", "node-7")
	c, err := ParseAgent("x", []byte(goodAgent+"csi: {}\n"))
	want := AgentCSI{
		Socket:          "/var/lib/kubelet/plugins/csi.countersign.io/csi.sock",
		RegistrationDir: "/var/lib/kubelet/plugins_registry",
		KubeletDir:      "/var/lib/kubelet",
		Dir:             "/run/countersign-agent/csi",
		Node:            "node-7",
		Audience:        "countersign",
	}
	if err != nil || c.CSI == nil || *c.CSI != want {
		t.Errorf("%+v, %v", c.CSI, err)
	}
	if c, err := ParseAgent("x", []byte(goodAgent)); err != nil || c.CSI != nil {
		t.Errorf("without the block: %+v, %v", c.CSI, err)
	}
}

// TestDocumentation keeps docs/reference/settings.md equal to the structs and their comments: run with -update
// after a change.
func TestDocumentation(t *testing.T) {
	update := flag.Lookup("update").Value.String() == "true"
	want := document(t)
	for line := range strings.Lines(want) {
		if strings.HasPrefix(line, "| `") && strings.HasSuffix(line, "|  |\n") {
			t.Errorf("a setting has no description: give its field a comment: %s", line)
		}
		if strings.HasPrefix(line, "| `") && misplacedDefault.MatchString(line) {
			t.Errorf(`a default is in the wrong column: end the field's comment with "; default: VALUE": %s`, line)
		}
	}
	path := filepath.Join("..", "docs", "reference", "settings.md")
	if update {
		if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	got, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if string(got) != want {
		t.Error("docs/reference/settings.md is out of date: go test ./config -update")
	}
}

var misplacedDefault = regexp.MustCompile(`(?i)([|;,.]|by) default\b`)

var _ = flag.Bool("update", false, "write docs/reference/settings.md anew")

func document(t *testing.T) string {
	t.Setenv("NODE_NAME", "")
	comments := map[string]string{} // Type.Field -> comment
	inspect := func(n ast.Node) bool {
		ts, ok := n.(*ast.TypeSpec)
		if !ok {
			return true
		}
		if st, ok := ts.Type.(*ast.StructType); ok {
			for _, f := range st.Fields.List {
				for _, name := range f.Names {
					comments[ts.Name.Name+"."+
						name.Name] = strings.Join(strings.Fields(f.Doc.Text()+" "+f.Comment.Text()), " ")
				}
			}
		}
		return true
	}
	sources, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range sources {
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.ParseComments)
		if err != nil {
			t.Fatal(err)
		}
		ast.Inspect(file, inspect)
	}
	var b strings.Builder
	intro, err := os.ReadFile("testdata/intro.md")
	if err != nil {
		t.Fatal(err)
	}
	b.Write(intro)
	s, _ := ParseServer("", []byte("version: 1\nname: HOSTNAME\nadvertise: HOSTNAME:8443\n"))
	a, _ := ParseAgent("", []byte("version: 1\nattest: {kube: {}, x509pop: {}}\ncsi: {}\n"))
	a.KeyFile = "" // its default depends on the attestation, as its comment says
	b.WriteString("\n## `countersign server run -c FILE`\n\n| setting | default | meaning |\n| --- | --- | --- |\n")
	fields(&b, "", reflect.ValueOf(*s), comments)
	b.WriteString("\n## `countersign-agent run -c FILE`\n\n| setting | default | meaning |\n| --- | --- | --- |\n")
	fields(&b, "", reflect.ValueOf(*a), comments)
	return b.String()
}

func fields(b *strings.Builder, prefix string, v reflect.Value, comments map[string]string) {
	for i := range v.NumField() {
		f, x := v.Type().Field(i), v.Field(i)
		if !f.IsExported() {
			continue
		}
		name := prefix + f.Tag.Get("yaml")
		if x.Kind() == reflect.Pointer {
			if x.IsNil() {
				x = reflect.New(x.Type().Elem())
			}
			x = x.Elem()
		}
		if x.Kind() == reflect.Struct {
			if strings.HasSuffix(name, ",inline") {
				fields(b, prefix, x, comments)
			} else {
				fields(b, name+".", x, comments)
			}
			continue
		}
		def := fmt.Sprint(x.Interface())
		if d, ok := x.Interface().(time.Duration); ok {
			def = typed.Format(d)
		}
		switch {
		case def == "false" || x.IsZero() || def == "[]":
			def = ""
		default:
			def = "`" + def + "`"
		}
		meaning, stated, _ := strings.Cut(comments[v.Type().Name()+"."+f.Name], "; default: ")
		fmt.Fprintf(b, "| `%s` | %s | %s |\n", name, defaultCell(def, stated), meaning)
	}
}

// defaultCell combines the value that a minimal file gets with the default that the field's comment states. A comment
// states the default if that depends on something else, or applies only once its section is in use.
func defaultCell(value, stated string) string {
	switch {
	case stated == "":
		return value
	case value != "":
		return value + " (" + stated + ")"
	case strings.Contains(stated, " "):
		return stated
	}
	return "`" + stated + "`"
}
