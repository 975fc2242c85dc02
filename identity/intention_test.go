package identity

import (
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

func TestPatterns(t *testing.T) {
	const id = "spiffe://a.org/ns/shop/web"
	for text, want := range map[string]bool{
		id: true, "spiffe://a.org": true, "spiffe://a.org/*": true, "spiffe://a.org/ns/shop/*": true,
		id + "/*": false, "spiffe://a.org/ns/shop": false, "spiffe://a.org/ns/sho/*": false, "spiffe://a.or": false,
	} {
		p, err := ParsePattern(text)
		if err != nil || p.Matches(id) != want || slices.Contains(PatternsOf(id), p) != want {
			t.Errorf("%s: parsed as %q, %v; want a match: %v", text, p, err, want)
		}
	}
	for _, text := range []string{
		"", "*", "web", "spiffe://*", "spiffe:///*", "spiffe://a.org/", "spiffe://a.org/we*", "spiffe://a.org/*/web",
		"spiffe://a.org/../*", "spiffe://A.org/web", "spiffe://a.org/" + strings.Repeat("x", 2048),
	} {
		if p, err := ParsePattern(text); err == nil {
			t.Errorf("%.40q was accepted as %.40q", text, p)
		}
	}
}

func TestDecodePath(t *testing.T) {
	for raw, want := range map[string]string{
		"/": "/", "/a/b.c/": "/a/b.c/", "/.well-known/x": "/.well-known/x", "/%61%20b": "/a b", "/100%25": "/100%",
		"": "", "*": "", "//a": "", "/a//b": "", "/a/../b": "", "/a/./b": "", "/a/.": "", "/%2e%2E/": "", "/a;b": "",
		"/a%3bb": "", "/a%2fb": "", "/a%2Fb": "", `/a\b`: "", "/a%5cb": "", "/%252f": "", "/a%00": "", "/%c0%af": "",
		"/%": "", "/%25u002f": "", "/a#b": "", "/a%3fb": "",
	} {
		if got, plain := DecodePath(raw); got != want || plain != (want != "") {
			t.Errorf("%q: got %q, %v; want %q", raw, got, plain, want)
		}
	}
}

func TestDecodeRequestPath(t *testing.T) {
	for raw, want := range map[string]string{
		"/a%20%2312.pdf": "/a #12.pdf", "/why%3F/b": "/why?/b", "/Inc..pdf": "/Inc..pdf", "/v1...v2/a": "/v1...v2/a",
		"/%5B...a%5D": "/[...a]", "/a/b%3Bc": "/a/b;c", "/wait...": "/wait...", "/..a": "/..a",
		"/a/..": "", "/a/...": "", "/a/..%20/b": "", "/a/..+/b": "", "/a/..%3F": "", "/a/.%23": "", "/a/..%3B": "",
		"/a%3B/b": "", "/a;b": "", "/a#b": "", "/static../b": "", "/a%3F/../b": "", "/a..": "", "/a..%3F": "",
	} {
		if got, plain := DecodeRequestPath(raw); got != want || plain != (want != "") {
			t.Errorf("%q: got %q, %v; want %q", raw, got, plain, want)
		}
		if _, plain := DecodePath(raw); plain {
			t.Errorf("%q is valid in a rule, which earlier releases would refuse", raw)
		}
	}
}

func TestHostName(t *testing.T) {
	for host, want := range map[string]string{
		"a": "a", "A-1.b_2.:80": "A-1.b_2", "a:": "a", "192.0.2.1": "192.0.2.1", "[::1]": "[::1]", "[::1]:80": "[::1]",
		"": "", ":80": "", "a:80:80": "", "a:80@b": "", "a:80,b": "", "a:b": "", "a,b": "", "a..": "", "[": "",
		"[::1]a": "", "::1": "", "%61": "",
	} {
		if got := HostName(host); got != want {
			t.Errorf("%q: got %q, want %q", host, got, want)
		}
	}
}

func TestNormalizeIntention(t *testing.T) {
	domain := spiffeid.RequireTrustDomainFromString("a.org")
	good := Intention{
		From: "spiffe://b.org", To: "spiffe://a.org/db", Action: Allow, Ports: []uint16{9, 8, 9},
		HTTP: []HTTPMatch{{Method: "get", Path: "/b"}, {Method: "*", Path: "/a/*"}, {Method: "GET", Path: "/b"}},
	}
	want := Intention{
		From: "spiffe://b.org/*", To: good.To, Action: Allow, Ports: []uint16{8, 9},
		HTTP: []HTTPMatch{{Path: "/a/*"}, {Method: "GET", Path: "/b"}},
	}
	if got, err := NormalizeIntention(domain, good); err != nil || !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, %v", got, err)
	}
	header := func(h ...HeaderMatch) []HTTPMatch { return []HTTPMatch{{Headers: h}} }
	for message, spoil := range map[string]func(*Intention){
		"from:":              func(r *Intention) { r.From = "" },
		"trust domain a.org": func(r *Intention) { r.To = "spiffe://a.org.evil/db" },
		"be allow or deny":   func(r *Intention) { r.Action = "" },
		"from 1 to 65535":    func(r *Intention) { r.Ports = []uint16{0} },
		"HTTP matches (17,":  func(r *Intention) { r.HTTP = make([]HTTPMatch, 17) },
		"single HTTP method": func(r *Intention) { r.HTTP = []HTTPMatch{{Method: "GET,PUT"}} },
		"start with /":       func(r *Intention) { r.HTTP = []HTTPMatch{{Path: "/a?b=c"}} },
		"whole last segment": func(r *Intention) { r.HTTP = []HTTPMatch{{Path: "/a*"}} },
		"the limit is 8192":  func(r *Intention) { r.HTTP = []HTTPMatch{{Path: strings.Repeat("/a", 5000)}} },
		"given twice":        func(r *Intention) { r.HTTP = header(HeaderMatch{"A", "1"}, HeaderMatch{"a", "2"}) },
		"are not secret":     func(r *Intention) { r.HTTP = header(HeaderMatch{"Authorization", "s3cret"}) },
		"cannot be matched":  func(r *Intention) { r.HTTP = header(HeaderMatch{"Transfer-Encoding", "chunked"}) },
		"without wildcards":  func(r *Intention) { r.HTTP = header(HeaderMatch{"Host", "*.shop"}) },
		"note is invalid":    func(r *Intention) { r.Note = "a\x1b[2J" },
	} {
		r := good
		spoil(&r)
		_, err := NormalizeIntention(domain, r)
		if !errors.Is(err, ErrInvalid) || !strings.Contains(err.Error(), message) ||
			strings.Contains(err.Error(), "s3cret") {
			t.Errorf("want %q, got %v", message, err)
		}
	}
}

func FuzzIntentionText(f *testing.F) {
	for _, s := range []string{"GET /orders/*", "*", "/a%20b", "spiffe://a.org", "spiffe://a.org/b/*"} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		if m, err := ParseHTTPMatch(s); err == nil {
			if again, err := ParseHTTPMatch(m.String()); err != nil || !reflect.DeepEqual(m, again) {
				t.Errorf("%q became %q, then %q: %v", s, m, again, err)
			}
		}
		if p, err := ParsePattern(s); err == nil {
			if again, err := ParsePattern(string(p)); err != nil || again != p {
				t.Errorf("%q became %q, then %q: %v", s, p, again, err)
			}
		}
	})
}

func TestIntentionIDsAreBounded(t *testing.T) {
	if id := strings.Repeat("a", 64); CheckIntentionID(id) != nil || CheckIntentionID(id+"a") == nil {
		t.Error("the longest ID does not have 64 characters")
	}
}
