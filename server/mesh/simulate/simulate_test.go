package simulate

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/intention"
)

const web, api = "spiffe://example.org/web", "spiffe://example.org/api"

// ruleList reads "ACTION [METHOD PATH [HEADER]], ...".
func ruleList(text string) (out []*identity.Intention) {
	for rule := range strings.SplitSeq(text, ", ") {
		words := strings.Fields(rule)
		if len(words) == 0 {
			continue
		}
		r := &identity.Intention{ID: rule, From: web, To: "spiffe://example.org/*", Action: identity.Action(words[0])}
		if len(words) > 1 {
			m, _ := identity.ParseHTTPMatch(words[1] + " " + words[2])
			for _, name := range words[3:] {
				m.Headers = append(m.Headers, identity.HeaderMatch{Name: name})
			}
			r.HTTP = append(r.HTTP, m)
		}
		out = append(out, r)
	}
	return out
}

func simulateOne(t *testing.T, before, after string, f identity.Flow) string {
	f.To, f.Port = api, 80
	old := ruleList(before)
	res, err := Run(t.Context(), Change{old, old, ruleList(after)}, []identity.Traffic{{Flow: f, Count: 1}}, nil,
		time.Now())
	switch {
	case err != nil:
		t.Fatal(err)
	case len(res.Unknown) > 0:
		return res.Unknown[0].Why
	case len(res.Changes) > 0:
		return res.Changes[0].After.Verdict
	}
	return "unchanged"
}

func TestSimulate(t *testing.T) {
	type flow = identity.Flow
	get := func(path string) flow {
		return flow{Kind: identity.TrafficRequest, From: web, Method: "GET", Path: path}
	}
	for _, row := range []struct {
		before, after string
		flow          flow
		want          string
	}{
		{"allow", "allow, deny", flow{From: web}, "denied"},
		{"allow", "", flow{From: web, Kind: identity.TrafficOpen}, "denied"},
		{"allow", "", flow{From: web + "/other"}, "unchanged"},
		{"", "allow", flow{From: web, Denied: true, Reason: intention.ReasonNoRule}, "allowed"},
		{"", "allow", flow{From: web, Denied: true, Reason: "too many connections"}, "unchanged"},
		{"", "allow", flow{Denied: true}, "unchanged"},
		{"allow", "", flow{From: identity.Folded}, whySource},
		{"allow", "allow", flow{From: identity.Folded}, "unchanged"},
		{"allow", "allow GET /*", flow{From: web}, whyUnparsed},
		{"allow", "allow GET /*", flow{From: web, Parsed: true}, "unchanged"},
		{"allow GET /*", "allow", flow{From: web, Denied: true, Reason: intention.ReasonNotHTTP}, "allowed"},
		{"allow", "allow, deny GET /a", flow{Kind: identity.TrafficRequest, From: web}, "denied"},
		{"allow", "allow GET /a/*", get("/a/*/**"), "unchanged"},
		{"allow", "allow GET /a/*", get("/b/*"), "denied"},
		{"allow", "allow GET /a/7", get("/a/*"), whyPattern},
		{"allow", "allow GET /*", get(identity.Folded), whyPattern},
		{"allow", "allow, deny * /A", get("/a/"), "denied"},
		{"allow", "allow, deny * /a x", get("/a"), whyHeaders},
		{"allow", "allow, deny * /b x", get("/a"), "unchanged"},
		{"allow GET /a x", "", get("/a"), "denied"},
	} {
		if got := simulateOne(t, row.before, row.after, row.flow); got != row.want {
			t.Errorf("%+v: got %q", row, got)
		}
	}
}

// Whatever the simulation claims about a record is true of the request that the record was made from.
func TestSimulationAgreesWithTheEvaluator(t *testing.T) {
	rnd, now, seen := rand.New(rand.NewPCG(1, 6)), time.Now(), map[string]int{}
	pick := func(of ...string) string { return of[rnd.IntN(len(of))] }
	rule := func() string {
		return pick("allow", "allow", "deny") + pick("", fmt.Sprint(" ", pick("*", "GET", "PUT"), " ",
			pick("/", "/*", "/a", "/a/", "/a/*", "/a/7", "/7/*", "/a/7/a"), pick("", "", " x")))
	}
	for range 10_000 {
		kept := rule()
		before, after := strings.Join(slices.Compact([]string{kept, rule()}), ", "), kept+", "+rule()
		method, path := pick("GET", "HEAD", "PUT"), pick("/", "/a", "/A/", "/a/7", "/7/a", "/a/7/a", "/a/%20", "/a//7")
		q := intention.Query{
			From: web, To: api, Port: 80,
			Request: new(intention.NewRequest(method, path, "", map[string][]string{pick("x", "y"): {"1"}})),
		}
		was, is := intention.NewSet(ruleList(before)).Decide(q, now), intention.NewSet(ruleList(after)).Decide(q, now)
		f := identity.Flow{
			Kind: identity.TrafficRequest, From: web, Method: pick(method, identity.Folded), Path: identity.Folded,
		}
		if f.Denied = was.Verdict == intention.Denied; f.Denied {
			f.Reason = was.Reason
		}
		if _, plain := identity.DecodePath(path); plain {
			f.Path = pick(f.Path, strings.NewReplacer("7", "*", "%20", "*").Replace(path),
				path[:strings.LastIndex(path, "/")]+"/**")
		}
		got, want := simulateOne(t, before, after, f), is.Verdict.String()
		if was.Verdict == is.Verdict {
			want = "unchanged"
		}
		if seen[got]++; got != want && got != whyHeaders && got != whyPattern {
			t.Fatalf("%s %s, recorded as %+v, from %q to %q: got %s, want %s",
				method, path, f, before, after, got, want)
		}
	}
	if len(seen) != 5 {
		t.Errorf("the results: %v", seen)
	}
}
