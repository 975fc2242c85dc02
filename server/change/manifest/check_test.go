package manifest

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

func checked(in *Input) string {
	in.Check(spiffeid.RequireTrustDomainFromString("example.org"), time.Now())
	return strings.Join(in.Faults.Lines, "\n")
}

// A member accepts these files, so Check must.
func TestCheckAcceptsEveryKind(t *testing.T) {
	for _, file := range []string{"testdata/all.yaml", "testdata/release3.yaml", "testdata/release4.yaml"} {
		var in Input
		if in.ReadPaths([]string{file}, nil); checked(&in) != "" || in.TrustDomain() != "example.org" {
			t.Errorf("%s of %q: %v", file, in.TrustDomain(), in.Faults.Lines)
		}
	}
}

func TestCheck(t *testing.T) {
	const (
		id   = "spiffe://example.org/a"
		rule = "from: " + id + ", to: " + id + ", action: allow"
		ab   = "{spiffe_id: " + id + ", selectors: [k8s:ns:a, k8s:sa:b]}"
		ba   = "{spiffe_id: " + id + ", selectors: [k8s:sa:b, k8s:ns:a]}"
	)
	for _, c := range [][2]string{
		{"entries: {spiffe_id: " + id + ", selectors: ns:a}", "type:name:value"},
		{"entries: {spiffe_id: " + id + ", selectors: unix:uid:1}", "does not say which nodes"},
		{"entries: {spiffe_id: spiffe://other.org/a, selectors: k8s:ns:a}", "example.org"},
		{"entries: [" + ab + ", " + ba + "]", "f:1:11 defines the same entry"},
		{"[{" + rule + ", ports: [1, 2]}, {" + rule + ", ports: [2, 1]}]", "defines the same intention"},
		{"[{" + rule + ", ports: 1}, {" + rule + ", ports: 2}]", ""},
		{"[{" + rule + "}, {" + rule + ", expires_at: 2001-01-01T00:00:00Z}]", ""},
		{"{intentions: {id: a, " + rule + "}, delete: a}", "defines the same intention"},
		{"{from: web, to: " + id + ", action: allow}", `"web"`},
		{"secret_policies: {prefix: a/, id: " + id + ", can: raed}", "raed"},
		{"kube_clusters: {name: A B, issuer: a, default_id: none}", "A B"},
		{"identity_providers: {name: a, issuer: http://a.test}", "https://"},
		{"identity_providers: {name: a, preset: github, require: repository_id=1}", ""},
		{"scopes: {name: a, ids: spiffe://other.org/a}", "other.org"},
		{"role_bindings: {name: a, provider: b, group: c, role: root}", "root"},
		{"federations: {trust_domain: a.test, url: a, profile: https_web}", "https"},
		{"acme_accounts: {name: a, spiffe_id: " + id + ", dns_names: a b}", "a b"},
		{"{" + rule + ", accept: allow-widend}", "perhaps allow-widened"},
		{"secret_policies: {prefix: a/, id: " + id + ", can: read, accept: [all]}", "unknown warning name"},
	} {
		var in Input
		in.Read("f", []byte(c[0]))
		if got := checked(&in); !strings.Contains(got, c[1]) || c[1] == "" && got != "" {
			t.Errorf("%s: got %q, want %q", c[0], got, c[1])
		}
	}
}

func TestAcceptReachesTheMemberForOneRecord(t *testing.T) {
	var in Input
	in.Read("f", []byte(`{
		entries: [{spiffe_id: a, selectors: b, accept: default-identity}, {spiffe_id: c, selectors: d}],
		intentions: {from: a, to: b, action: allow, accept: [redundant, expired]}}`))
	if len(in.Records) != 3 {
		t.Fatal(in.Faults.Lines)
	}
	for i, want := range [][]string{{"default-identity"}, nil, {"redundant", "expired"}} {
		w, err := in.Records[i].ToWire()
		if err != nil || !slices.Equal(w.AcceptWarnings, want) {
			t.Errorf("record %d: got %v, %v; want %v", i, w, err, want)
		}
	}
}
