package spire

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

const td = "spiffe://example.org"

// row returns an entry in the form of an export. Each further word is a selector, or a field in JSON.
func row(path, parent string, words ...string) string {
	var selectors []selector
	fields := ""
	for _, word := range words {
		if kind, value, _ := strings.Cut(word, ":"); word[0] == '"' {
			fields += "," + word
		} else {
			selectors = append(selectors, selector{kind, value})
		}
	}
	list, _ := json.Marshal(selectors)
	return fmt.Sprintf(`{"spiffe_id":{"trust_domain":"example.org","path":%q},`+
		`"parent_id":{"trust_domain":"example.org","path":%q},"selectors":%s%s}`, path, parent, list, fields)
}

func export(rows ...string) []byte {
	return []byte(`{"entries":[` + strings.Join(rows, ",\n") + `],"next_page_token":""}`)
}

func sample(t testing.TB, name string) []byte {
	t.Helper()
	data, err := os.ReadFile("testdata/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

func TestEntriesSelectTheSameWorkloads(t *testing.T) {
	const server, token = "/spire/server", "/spire/agent/join_token/0a1b2c3d-secret-rest"
	east := row("/east", server, "k8s_psat:cluster:east")
	byAccount := row("/ns", server, "k8s_psat:cluster:east", "k8s_psat:agent_ns:spire")
	hinted := func(path, parent string, created int, words ...string) string {
		return row(path, parent, append(words, fmt.Sprintf(`"hint":"h","created_at":%d`, created))...)
	}
	db := row("/db1", server, "x509pop:subject:cn:db-1")
	for name, c := range map[string]struct {
		rows    []string
		options Options
		want    []string // each a path and its selectors
		leftOut string
	}{
		"cluster": {
			rows: []string{east, row("/a", "/east", "k8s:ns:shop", "k8s:container-name:app")},
			want: []string{"/a k8s:cluster:east k8s:container-name:app k8s:ns:shop"},
		},
		"process on a node": {
			rows: []string{
				row("/n", server, "k8s_psat:cluster:east", "k8s_psat:agent_node_name:n1"),
				row("/a", "/n", "systemd:id:a.service"),
			},
			want: []string{"/a agent:kind:kube agent:kube-cluster:east agent:kube-node:n1 systemd:unit:a.service"},
		},
		"two aliases with one ID": {
			rows: []string{db, row("/db1", server, "gcp_iit:project-id:p"), row("/a", "/db1", "unix:uid:1")},
			want: []string{"/a agent:x509-cn:db-1 unix:uid:1", "/a agent:gcp-project:p unix:uid:1"},
		},
		"one of them unknown": {
			rows: []string{db, row("/db1", server, "aws_iid:tag:a:b"), row("/a", "/db1", "unix:uid:1")},
			want: []string{"/a agent:x509-cn:db-1 unix:uid:1"}, leftOut: "only some of its agents",
		},
		"below a workload": {
			rows: []string{db, row("/a", "/db1", "unix:uid:1"), row("/b", "/a", "docker:label:app:b")},
			want: []string{"/a agent:x509-cn:db-1 unix:uid:1", "/b agent:x509-cn:db-1 docker:label:app:b"},
		},
		"cloud instance": {
			rows: []string{row("/a", "/spire/agent/aws_iid/123456789012/eu-north-1/i-0a", "unix:uid:1")},
			want: []string{
				"/a agent:aws-account:123456789012 agent:aws-instance:i-0a agent:aws-region:eu-north-1 unix:uid:1",
			},
		},
		"the controller's entry": {
			rows: []string{row("/a", "/spire/agent/k8s_psat/east/uid", "k8s:pod-uid:u")},
			want: []string{"/a k8s:cluster:east k8s:pod-uid:u"},
		},
		"one node is not the cluster": {
			rows: []string{row("/a", "/spire/agent/k8s_psat/east/uid", "k8s:ns:shop")}, leftOut: "is a SPIRE agent",
		},
		"unless the operator says so": {
			rows:    []string{row("/a", "/spire/agent/k8s_psat/east/uid", "k8s:ns:shop")},
			options: Options{Parents: []string{td + "/spire/agent/k8s_psat/east/*=k8s:cluster:east"}},
			want:    []string{"/a k8s:cluster:east k8s:ns:shop"},
		},
		"join token": {
			rows:    []string{row("/node", token, "spiffe_id:"+td+token), row("/a", "/node", "unix:uid:1")},
			leftOut: "--parent " + td + "/node=",
		},
		"join token with a flag": {
			rows:    []string{row("/node", token, "spiffe_id:"+td+token), row("/a", "/node", "unix:uid:1")},
			options: Options{Parents: []string{td + "/node=agent:kind:x509pop, agent:x509-cn:a,b"}},
			want:    []string{"/a agent:kind:x509pop agent:x509-cn:a,b unix:uid:1"},
		},
		"node label": {
			rows: []string{
				row("/gpu", server, "k8s_psat:cluster:east", "k8s_psat:agent_node_label:gpu:yes"),
				row("/a", "/gpu", "k8s:ns:shop"),
			},
			leftOut: "agent_node_label",
		},
		"the agents' account": {
			rows: []string{byAccount, row("/a", "/ns", "k8s:ns:shop")}, leftOut: "--ignore-agent-account",
		},
		"the agents' account, ignored": {
			rows: []string{byAccount, row("/a", "/ns", "k8s:ns:shop")}, options: Options{IgnoreAgentAccount: true},
			want: []string{"/a k8s:cluster:east k8s:ns:shop"},
		},
		"a process on the nodes of a flag's cluster": {
			rows:    []string{row("/a", "/n", "unix:uid:1")},
			options: Options{Parents: []string{td + "/n=k8s:cluster:east"}},
			want:    []string{"/a agent:kind:kube agent:kube-cluster:east unix:uid:1"},
		},
		"a wildcard revives no orphan": {
			rows:    []string{row("/a", "/gone", "unix:uid:1")},
			options: Options{Parents: []string{td + "/*=agent:kind:x509pop"}}, leftOut: "not the ID of any usable",
		},
		"pods below agents that serve none": {
			rows:    []string{row("/n", server, "aws_iid:region:r"), row("/a", "/n", "k8s:ns:shop")},
			leftOut: "=k8s:cluster:NAME,k8s:node-name:NODE",
		},
		"pods below a certificate": {
			rows: []string{db, row("/a", "/db1", "k8s:ns:shop")}, want: []string{"/a agent:x509-cn:db-1 k8s:ns:shop"},
		},
		"the migration's own entry": {rows: []string{row("/countersign/migration", "/n", "a:b", `"admin":true`)}},
		"a selector that no pod has": {
			rows: []string{east, row("/a", "/east", "k8s:ns:shop", "unix:user:app")}, leftOut: "outside pods",
		},
		"accounts that tell agents apart": {
			options: Options{IgnoreAgentAccount: true},
			rows: []string{
				byAccount, row("/safe", server, "k8s_psat:cluster:east", "k8s_psat:agent_ns:safe"),
				row("/a", "/safe", "k8s:ns:shop"),
			},
			leftOut: "differ by agent_ns",
		},
		"expired alias": {
			rows: []string{
				row("/n", server, "x509pop:subject:cn:a", `"expires_at":"5"`), row("/a", "/n", "unix:uid:1"),
			},
			leftOut: "not the ID of any usable entry",
		},
		"cycle": {rows: []string{row("/a", "/b", "unix:uid:1"), row("/b", "/a", "unix:uid:2")}, leftOut: "--parent"},
		"unknown selector": {
			rows: []string{db, row("/a", "/db1", "unix:uid:1", "docker:env:PASSWORD=secret-1")}, leftOut: "docker:env",
		},
		"a selector that only we know": {
			rows: []string{east, row("/a", "/east", "k8s:cluster:east")}, leftOut: "is not supported",
		},
		"wider owner": {
			rows: []string{east, row("/a", "/east", "k8s:pod-owner:Deployment:web")}, leftOut: "through a ReplicaSet",
		},
		"unknown field":  {rows: []string{db, row("/a", "/db1", "unix:uid:1", `"only":1`)}, leftOut: `field "only"`},
		"template in ID": {rows: []string{db, row("/{unix:uid}", "/db1", "unix:uid:1")}, leftOut: "SPIFFE ID"},
		"template in DNS name": {
			rows: []string{db, row("/a", "/db1", "unix:uid:1", `"dns_names":["{unix:user}"]`)}, leftOut: "DNS name",
		},
		"reserved ID": {
			rows: []string{db, row("/countersign/a", "/db1", "unix:uid:1")}, leftOut: "reserved for Countersign",
		},
		"stored": {rows: []string{db, row("/a", "/db1", "unix:uid:1", `"store_svid":true`)}, leftOut: "store_"},
		"admin":  {rows: []string{db, row("/a", "/db1", "unix:uid:1", `"admin":true`)}, leftOut: "--admin-role"},
		"downstream": {
			rows:    []string{db, row("/a", "/db1", "unix:uid:1", `"downstream":true`)},
			options: Options{AdminRole: identity.AdminSecurity}, leftOut: "--downstream",
		},
		"admin on any machine": {
			rows:    []string{row("/a", "/n", "unix:uid:1", `"admin":true`)},
			options: Options{AdminRole: identity.AdminReader, Parents: []string{td + "/n=agent:kind:join_token"}},
			leftOut: "anyone who can create join tokens",
		},
		"hidden by a hint": {
			rows: []string{db, hinted("/new", "/db1", 9, "unix:gid:1"), hinted("/old", "/db1", 8, "unix:uid:1")},
			want: []string{"/old agent:x509-cn:db-1 unix:uid:1"}, leftOut: "--shared-hints",
		},
		"a shared hint, accepted": {
			rows:    []string{db, hinted("/new", "/db1", 9, "unix:gid:1"), hinted("/old", "/db1", 8, "unix:uid:1")},
			options: Options{SharedHints: true},
			want:    []string{"/new agent:x509-cn:db-1 unix:gid:1", "/old agent:x509-cn:db-1 unix:uid:1"},
		},
		"hidden by an entry that cannot be read": {
			rows: []string{
				db, hinted("/new", "/db1", 9, "unix:uid:1"), hinted("/old", "/db1", 8, "unix:uid:1", `"only":1`),
			},
			leftOut: "--shared-hints",
		},
		"one hint for different workloads": {
			rows: []string{
				db, east, hinted("/a", "/db1", 1, "unix:uid:1"), hinted("/b", "/east", 2, "k8s:ns:b"),
				hinted("/c", "/east", 3, "k8s:ns:c", "k8s:sa:c"), hinted("/a", "/db1", 4, "unix:gid:1"),
			},
			want: []string{
				"/a agent:x509-cn:db-1 unix:uid:1", "/b k8s:cluster:east k8s:ns:b",
				"/c k8s:cluster:east k8s:ns:c k8s:sa:c", "/a agent:x509-cn:db-1 unix:gid:1",
			},
		},
		"order of IDs, and no repetition": {
			rows: []string{
				row("/a", token, "unix:uid:1", `"id":"2"`), row("/a", token+"2", "unix:uid:1", `"id":"3"`),
				row("/b", token, "unix:uid:1", `"id":"1"`),
			},
			options: Options{Parents: []string{td + "/*=agent:kind:x509pop"}},
			want:    []string{"/b agent:kind:x509pop unix:uid:1", "/a agent:kind:x509pop unix:uid:1"},
		},
	} {
		c.options.Now = time.Unix(1000, 0)
		entries, report, err := Entries("f", export(c.rows...), c.options)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		var got []string
		for _, e := range entries {
			got = append(got, strings.TrimPrefix(e.SPIFFEID, td)+" "+strings.Trim(fmt.Sprint(e.Selectors), "[]"))
		}
		left := strings.Join(report.LeftOut, "\n")
		if !slices.Equal(got, c.want) || !strings.Contains(left, c.leftOut) || c.leftOut == "" && left != "" {
			t.Errorf("%s: got %q, left out: %s", name, got, left)
		}
		if text := fmt.Sprint(left, report.Notes()); strings.Contains(text, "secret-") {
			t.Errorf("%s: the report has a secret: %s", name, text)
		}
	}
}

func TestEntriesKeepTheirFields(t *testing.T) {
	want := []*identity.Entry{{
		SPIFFEID: td + "/web", Selectors: []identity.Selector{"k8s:cluster:east", "k8s:ns:shop", "k8s:sa:web"},
		X509TTL: 24 * time.Hour, JWTTTL: time.Minute, DNSNames: []string{"web.shop.svc", "web"},
		CommonName: "Web.shop.svc", Hint: "internal", FederatesWith: []string{"partner.org"}, JWTUnique: true,
		ExpiresAt: time.Unix(4102444800, 0).UTC(), // of its alias
	}, {
		SPIFFEID: td + "/registrar", Selectors: []identity.Selector{"agent:x509-cn:ops-1", "unix:uid:1200"},
		AdminRole: identity.AdminOperator, Downstream: true,
	}}
	data := sample(t, "entries.json")
	o := Options{AdminRole: identity.AdminOperator, Downstream: true, IgnoreAgentAccount: true}
	o.Parents = []string{td + "/ops=agent:x509-cn:ops-1"}
	for _, form := range []string{"%s", "[%s]", "\ufeff%s\r\n"} {
		got, report, err := Entries("f", fmt.Appendf(nil, form, data), o)
		if err != nil || !reflect.DeepEqual(got, want) || len(report.LeftOut) > 0 {
			t.Fatalf("%q: %v, %+v, %+v", form, err, got, report)
		}
		for _, note := range []string{"default_id: none", "shortened to 24h", "with partner.org"} {
			if !strings.Contains(fmt.Sprint(report.Notes()), note) {
				t.Errorf("no note says %q: %q", note, report.Notes())
			}
		}
	}
}

func TestParentFlagKeepsTheExpiry(t *testing.T) {
	data := export(row("/n", "/spire/server", "aws_iid:tag:a:b", `"expires_at":2000`), row("/a", "/n", "unix:uid:1"))
	got, _, err := Entries("f", data, Options{Now: time.Unix(1000, 0), Parents: []string{td + "/n=agent:kind:aws"}})
	if err != nil || len(got) != 1 || got[0].ExpiresAt.Unix() != 2000 {
		t.Errorf("%v, %+v", err, got)
	}
}

// Beyond maxShapes the import cannot tell that these entries exclude each other, and must err on the safe side.
func TestHintWithManyShapes(t *testing.T) {
	rows := []string{row("/east", "/spire/server", "k8s_psat:cluster:east")}
	for i := range 2 * maxShapes {
		rows = append(rows, row(fmt.Sprint("/", i), "/east", fmt.Sprint("k8s:ns:n", i),
			fmt.Sprintf("k8s:pod-label:key%d:v", i), `"hint":"h"`))
	}
	got, report, err := Entries("f", export(rows...), Options{})
	if err != nil || len(got) != maxShapes-1 || len(report.LeftOut) != maxShapes+1 {
		t.Errorf("%v: %d entries, left out %q", err, len(got), report.LeftOut)
	}
}

func TestEntriesRefuseBadInput(t *testing.T) {
	data := sample(t, "entries.json")
	refused := func(data []byte, o Options, want string) {
		t.Helper()
		got, _, err := Entries("f", data, o)
		if !errors.Is(err, identity.ErrInvalid) || !strings.Contains(err.Error(), want) || got != nil {
			t.Errorf("%.60q: got %v, want %q", data, err, want)
		}
	}
	for n := 1; n < len(data)-1; n++ {
		refused(data[:n], Options{}, "cut off")
	}
	refused(nil, Options{}, "empty")
	refused([]byte("Found 2 entries\nEntry ID : a"), Options{}, "-output json")
	refused([]byte(`{"agents":[{}]}`), Options{}, "no list of entries")
	refused([]byte(`{"entries":[{}],}`), Options{}, "line 1 is not JSON")
	refused(slices.Concat(data, data), Options{}, "not JSON")
	refused([]byte(`{"entries":[{}],"next_page_token":"5"}`), Options{}, "only a part")
	refused(data, Options{TrustDomain: spiffeid.RequireTrustDomainFromString("other.org")}, "not to other.org")
	refused([]byte(strings.Replace(string(data), "example.org", "other.org", 1)), Options{}, "trust domain")
	for flag, want := range map[string]string{
		"ops":                       "expected SPIFFE-ID=SELECTOR",
		td + "/ops=":                "must have the form type:name:value",
		td + "/ops=unix:uid:0":      "cannot be used for a SPIRE parent ID",
		td + "/ops=k8s:node-name:n": "Add k8s:cluster",
		td + "/opps=agent:kind:tpm": "no entry in the file has this parent",
		td + "/ops=agent:id:" + td + "/spire/agent/x509pop/1": "not the ID of a SPIRE agent",
	} {
		refused(data, Options{Parents: []string{flag}}, want)
	}
}

// Each entry is the parent of the next, which is the worst case for resolving parents one by one.
func TestEntriesTakeLinearWork(t *testing.T) {
	allocations := func(n int) float64 {
		rows := []string{row("/0", "/spire/server", "x509pop:subject:cn:a")}
		for i := range n {
			rows = append(rows, row(fmt.Sprint("/", i+1), fmt.Sprint("/", i), fmt.Sprint("unix:uid:", i),
				`"hint":"h"`))
		}
		data := export(rows...)
		return testing.AllocsPerRun(1, func() {
			if got, _, err := Entries("f", data, Options{}); err != nil || len(got) != n {
				t.Fatalf("%d of %d entries: %v", len(got), n, err)
			}
		})
	}
	if small, large := allocations(200), allocations(2000); large > 20*small {
		t.Errorf("ten times the entries took %v allocations instead of %v", large, small)
	}
}

func FuzzEntries(f *testing.F) {
	f.Add(sample(f, "entries.json"))
	f.Add([]byte(`{"entries":[{"spiffe_id":"spiffe://example.org/a","parent_id":"spiffe://example.org/spire/agent/` +
		`gcp_iit/p/1","selectors":[{"type":"unix","value":"uid:1"}],"ttl":60,"entryExpiry":5}]}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		domain := spiffeid.RequireTrustDomainFromString(td)
		entries, _, err := Entries("f", data, Options{TrustDomain: domain})
		if err != nil && !errors.Is(err, identity.ErrInvalid) {
			t.Fatal(err)
		}
		for _, e := range entries {
			if err := identity.CheckEntry(domain, e); err != nil || e.Powerful() || strings.Contains(e.SPIFFEID, "{") {
				t.Errorf("%+v: %v", e, err)
			}
		}
	})
}
