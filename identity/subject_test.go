package identity

import (
	"crypto/x509/pkix"
	"errors"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

func TestEntrySubject(t *testing.T) {
	const chosen, anyNamespace = "could get any common name", "a pod in any namespace"
	for _, c := range []struct{ selectors, name, addresses, refusal string }{
		{"k8s:ns:shop", "postgres", "10.0.0.7 fd00::7", ""},
		{"k8s:ns:shop k8s:sa:web", "{k8s:sa}", "", ""},
		{"k8s:ns:shop", "{k8s:ns}_{k8s:sa}", "", ""},
		{"k8s:ns:shop", "{k8s:sa}@shop", "", ""},
		{"k8s:ns:shop", strings.Repeat("x", 64), "", ""},
		{"k8s:cluster:main", "app_{k8s:ns}_{k8s:sa}", "", ""},
		{"k8s:cluster:main", "{k8s:sa}.{k8s:ns}.svc", "", ""},
		{"agent:kind:join_token unix:user:db", "{unix:user}", "10.0.0.7", ""},

		{"k8s:ns:shop", "{k8s:sa}", "", chosen},
		{"k8s:cluster:main", "{k8s:ns}:{k8s:sa}", "", chosen},
		{"agent:kind:join_token unix:gid:5", "{unix:user}", "", chosen},
		{"k8s:sa:db", "postgres", "", anyNamespace},
		{"k8s:sa:db", "", "10.0.0.7", anyNamespace},
		{"agent:kind:kube", "root", "", anyNamespace},
		{"k8s:cluster:main k8s:pod-label:app:db", "postgres", "", anyNamespace},
		{"k8s:cluster:main", "app_{k8s:sa}", "", anyNamespace},
		{"k8s:cluster:main", "app-{k8s:ns}-{k8s:sa}", "", anyNamespace},

		{"k8s:ns:shop", strings.Repeat("x", 65), "", "not 65"},
		{"k8s:ns:shop", strings.Repeat("x", 61) + "{k8s:ns}", "", "not 65"},
		{"k8s:ns:shop", "a,O=b", "", "','"},
		{"k8s:ns:shop", "a=b", "", "'='"},
		{"k8s:ns:shop", "a/b", "", "'/'"},
		{"k8s:ns:shop", "a+b", "", "'+'"},
		{"k8s:ns:shop", "a\x00b", "", `'\x00'`},
		{"k8s:ns:shop", " ", "", "' '"},
		{"k8s:ns:shop", "*.shop", "", "'*'"},
		{"k8s:ns:shop", "{k8s:pod-label}", "", "unknown placeholder"},
		{"agent:kind:join_token unix:path:/bin/db", "{unix:path}", "", "not valid in a SPIFFE ID"},
		{"k8s:ns:shop", "", "10.0.0.0/8", "a single host"},
		{"k8s:ns:shop", "", "0.0.0.0", "a single host"},
		{"k8s:ns:shop", "", "fe80::1%eth0", "a single host"},
		{"k8s:ns:shop", "", "::ffff:10.0.0.7", "a single host"},
		{"k8s:ns:shop", "", strings.Repeat("10.0.0.7 ", 17), "the limit is 16"},
	} {
		sel, err := ParseSelectors(strings.Fields(c.selectors))
		if err != nil {
			t.Fatal(err)
		}
		e := &Entry{
			Selectors: sel, SPIFFEID: "spiffe://example.org/a", CommonName: c.name,
			IPAddresses: strings.Fields(c.addresses),
		}
		domain := spiffeid.RequireTrustDomainFromString("example.org")
		err = CheckEntry(domain, e)
		if (err == nil) != (c.refusal == "") ||
			err != nil && (!errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), c.refusal)) {
			t.Errorf("%+q: %v", c, err)
		}
		e.AllowChosenNames = true
		allowed := c.refusal == "" || c.refusal == chosen || c.refusal == anyNamespace
		if err := CheckEntry(domain, e); (err == nil) != allowed {
			t.Errorf("%+q, with chosen names allowed: %v", c, err)
		}
	}
}

func TestAllowedSubjects(t *testing.T) {
	if err := CheckAllowedSubjects([]string{"{k8s:sa}", "postgres", "10.0.0.0/8", "fd00::/64"}); err != nil {
		t.Error(err)
	}
	for _, s := range []string{"", "10.0.0.7", "10.0.0.0/33", "a,b", "{k8s:nothing}"} {
		if err := CheckAllowedSubjects([]string{s}); !errors.Is(err, ErrInvalid) {
			t.Errorf("%q: %v", s, err)
		}
	}
}

// FuzzCommonName: an accepted name reads as itself in a subject's text form.
func FuzzCommonName(f *testing.F) {
	for _, seed := range [][2]string{{"{k8s:sa}", "web"}, {"{k8s:sa}", ""}, {"a@{k8s:sa}", "b,O=c"}, {"", "web"}} {
		f.Add(seed[0], seed[1])
	}
	f.Fuzz(func(t *testing.T, template, account string) {
		name, err := ExpandCommonName(template, []Selector{Selector("k8s:sa:" + account)})
		text := pkix.Name{CommonName: name}.String()
		if err == nil && (text != "CN="+name || len(name) > MaxCommonName || strings.ContainsAny(name, ",=/+\n")) {
			t.Errorf("%q is accepted, and reads as %q", name, text)
		}
	})
}
