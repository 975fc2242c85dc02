package identity

import (
	"fmt"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

func TestProviderEntries(t *testing.T) {
	const ci, repo = "idp:name:ci", " idp:claim:repository:acme/shop"
	td := spiffeid.RequireTrustDomainFromString("example.org")
	for _, c := range []struct {
		selectors, path string
		more            Entry
		refusal         string
	}{
		{ci + repo, "/ci", Entry{}, ""},
		{ci, "/{idp:name}-{idp:claim:a}/{idp:claim:b.c}", Entry{}, ""},
		{ci + repo, "/admin", Entry{Admin: true}, ""},
		{ci + repo, "/ci", Entry{CommonName: "ci_{idp:claim:a}", DNSNames: []string{"{idp:claim:a}.ci"}}, ""},
		{ci + " idp:claim:a:shop", "/ci", Entry{CommonName: "{idp:claim:a}"}, ""},
		{ci + repo, "/ci", Entry{CommonName: "{idp:claim:a}"}, "anyone who controls"},
		{repo, "/ci", Entry{}, "name exactly one"},
		{ci + " idp:name:other", "/ci", Entry{}, "name exactly one"},
		{ci + " k8s:ns:prod", "/ci", Entry{}, "can never match"},
		{ci + " idp:registration:1", "/ci", Entry{}, "unknown kind"},
		{ci + " idp:claim:repository", "/ci", Entry{}, "NAME:VALUE"},
		{ci + " idp:claim:aud:countersign", "/ci", Entry{}, "describes the token"},
		{ci, "/admin", Entry{Admin: true}, "every token of the identity provider"},
		{ci + repo, "/below", Entry{Downstream: true}, "downstream"},
		{ci, "/{idp:claim}", Entry{}, "idp:claim:NAME"},
		{ci, "/{k8s:ns}", Entry{}, "this entry cannot fill in"},
		{"k8s:ns:prod", "/{idp:name}", Entry{}, "this entry cannot fill in"},
		// a_b with c, and a with b_c
		{ci, "/{idp:claim:a}_{idp:claim:b}", Entry{}, "could give the same name"},
		{ci, "/{idp:claim:a}{idp:name}{idp:claim:b}", Entry{}, "could give the same name"},
		{ci, "/ci", Entry{DNSNames: []string{"{idp:claim:a}.{idp:claim:b}.ci"}}, "could give the same name"},
		{ci, "/ci", Entry{CommonName: "ci_{idp:claim:a}_{idp:claim:b}"}, "could give the same name"},
	} {
		e := c.more
		e.SPIFFEID = td.IDString() + c.path
		for _, s := range strings.Fields(c.selectors) {
			e.Selectors = append(e.Selectors, Selector(s))
		}
		err := CheckEntry(td, &e)
		if (err == nil) != (c.refusal == "") || !strings.Contains(fmt.Sprint(err), c.refusal) {
			t.Errorf("%s for %s: got %v, want %q", c.path, c.selectors, err, c.refusal)
		}
	}
}

// FuzzClaimTemplate checks that both values can be read back from an ID, so that no other values give it.
func FuzzClaimTemplate(f *testing.F) {
	template, err := ParseTemplate("spiffe://example.org/{idp:claim:a}/{idp:claim:a.b}")
	if err != nil {
		f.Fatal(err)
	}
	for _, seed := range [][2]string{{"x", "y"}, {"x/y", "z"}, {"..", "y"}, {"x%2Fy", "z"}, {"b:x", "y"}, {"X", ""}} {
		f.Add(seed[0], seed[1])
	}
	f.Fuzz(func(t *testing.T, a, b string) {
		id, err := template.Expand([]Selector{Selector("idp:claim:a:" + a), Selector("idp:claim:a.b:" + b)})
		if got := strings.Split(id, "/"); err == nil && (len(got) != 5 || got[3] != a || got[4] != b) {
			t.Errorf("%q and %q give %s", a, b, id)
		} else if err != nil && a == "x" && b == "y" {
			t.Error(err)
		}
	})
}
