package mesh

import (
	"strings"
	"testing"
)

func TestOutsideHostsSample(t *testing.T) {
	const want = `{"port":4810,"outside_hosts":["db.example.com:5432","*.example.com:443"]}`
	p, err := ParseAnnotations(map[string]string{AnnotationOutsideHosts: "DB.example.com.:5432,\n *.example.com:443"})
	if err != nil || p.Encode() != want {
		t.Fatalf("the settings are %s, %v, want %s", p.Encode(), err, want)
	}
	checkRoundTrip(t, p)
}

func TestWrongOutsideHosts(t *testing.T) {
	for _, item := range []string{
		"db.example.com", "db.example.com:0", "db.example.com:https", "db:5432", ":1", "*:443", "*.com:443",
		"a.*.example.com:1", "*a.example.com:1", "a..com:1", "192.0.2.1:1", "[2001:db8::1]:1", "https://example.com",
		"\u212a.example.com:1", strings.Repeat("a.", 126) + "a:1",
	} {
		_, err := ParseAnnotations(map[string]string{AnnotationOutsideHosts: item})
		if err == nil || !strings.Contains(err.Error(), AnnotationOutsideHosts) {
			t.Errorf("%q gives %v, want an error that names the annotation", item, err)
		}
	}
	for _, list := range []string{`null`, `""`, `{}`, strings.Repeat(`"a.b:1",`, maxListed) + `"a.b:1"`} {
		if _, err := DecodePod(`{"port":4810,"outside_hosts":[` + list + `]}`); err == nil {
			t.Errorf("the list %.40s was accepted, want an error", list)
		}
	}
}

func TestWildcardMatchesOneLabel(t *testing.T) {
	h := OutsideHost{Name: "*.example.com", Port: 443}
	for text, want := range map[string]bool{
		"a.example.com": true, "A.Example.com.": true, "example.com": false, "a.b.example.com": false,
		"aexample.com": false, "a.example.com.test": false, "*.example.com": false, ".example.com": false, "": false,
	} {
		name, _ := ParseHostName(text)
		if got := h.Matches(name, 443); got != want || h.Matches(name, 80) {
			t.Errorf("%q matches: %t, want %t, and never on another port", text, got, want)
		}
	}
}

func TestExactHostMatchesOnlyItself(t *testing.T) {
	h := OutsideHost{Name: "db.example.com", Port: 443}
	for name, want := range map[string]bool{"db.example.com": true, "a.db.example.com": false, "a.example.com": false} {
		if got := h.Matches(name, 443); got != want {
			t.Errorf("%q matches: %t, want %t", name, got, want)
		}
	}
}

func FuzzOutsideHosts(f *testing.F) {
	f.Add("DB.example.com.:5432 *.example.com:443")
	f.Fuzz(func(t *testing.T, list string) {
		if p, err := ParseAnnotations(map[string]string{AnnotationOutsideHosts: list}); err == nil {
			checkRoundTrip(t, p)
		}
	})
}
