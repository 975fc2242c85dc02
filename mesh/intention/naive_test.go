package intention

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode"

	"countersign.io/countersign/identity"
)

// call is a query in plain fields. An empty method stands for the connection, "?" for bytes that are not HTTP.
type call struct {
	from, to, method, path, tenant string
	port                           uint16
}

// naive is the specification: it reads every rule, and shares only DecodeRequestPath and leadOf with the evaluator.
func naive(rules []*identity.Intention, c call) Verdict {
	covers := func(p identity.Pattern, id string) bool {
		want, got := strings.Split(string(p), "/"), strings.Split(id, "/")
		n := len(want) - 1
		return slices.Equal(want, got) || want[n] == "*" && len(got) > n && slices.Equal(want[:n], got[:n])
	}
	var allowed, mayAllow, mayDeny bool
	for _, r := range rules {
		if r.Shadow || !r.ExpiresAt.IsZero() && !r.ExpiresAt.After(now) || !covers(r.From, c.from) ||
			!covers(r.To, c.to) || r.Ports != nil && !slices.Contains(r.Ports, c.port) {
			continue
		}
		deny := r.Action == identity.Deny
		if r.HTTP != nil && c.method == "" {
			mayAllow, mayDeny = mayAllow || !deny, mayDeny || deny
		} else if r.HTTP == nil ||
			slices.ContainsFunc(r.HTTP, func(m identity.HTTPMatch) bool { return naiveHTTP(m, deny, c) }) {
			if deny {
				return Denied
			}
			allowed = true
		}
	}
	switch {
	case allowed && !mayDeny:
		return Allowed
	case allowed || mayAllow:
		return PerRequest
	}
	return Denied
}

func naiveHTTP(m identity.HTTPMatch, deny bool, c call) bool {
	got, plain := identity.DecodeRequestPath(strings.Split(c.path, "?")[0])
	if c.method == "?" {
		return deny
	}
	if m.Method != "" && m.Method != c.method && !(deny && m.Method == "GET" && c.method == "HEAD") ||
		m.Headers != nil && m.Headers[0].Value != c.tenant {
		return false
	}
	want, _ := identity.DecodePath(strings.TrimSuffix(m.Path, "*"))
	if m.Path != "" && !plain {
		lead, prefix := leadOf(strings.Split(c.path, "?")[0]), strings.HasSuffix(m.Path, "*")
		if deny {
			want, lead = naiveFold(want), naiveFold(lead)
		}
		return prefix && strings.HasPrefix(lead, want) || deny && strings.HasPrefix(want, lead)
	}
	if deny {
		if end := strings.IndexAny(got, ";?#"); end >= 0 {
			got = got[:end]
		}
		want, got = naiveFold(want), naiveFold(got)
	}
	return m.Path == "" || want == got || strings.HasSuffix(m.Path, "*") && strings.HasPrefix(got, want)
}

func naiveFold(path string) (folded string) {
	for segment := range strings.SplitSeq(strings.ToLower(strings.ToUpper(path)), "/") {
		segment = strings.TrimFunc(segment, unicode.IsSpace)
		if s := strings.TrimRightFunc(segment, func(r rune) bool { return r == '.' || unicode.IsSpace(r) }); s != "" {
			folded += s + "/"
		}
	}
	return folded
}

func oneOf[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

func randomRules(rng *rand.Rand, path string) (rules []*identity.Intention) {
	pattern := func() identity.Pattern {
		return "spiffe://" + oneOf[identity.Pattern](rng, "t/*", "t/*", "t/*", "t/a/*", "t/a", "t/a/b", "tt/*")
	}
	for i := range rng.IntN(24) {
		r := &identity.Intention{
			ID: fmt.Sprint(i), From: pattern(), To: pattern(), Shadow: rng.IntN(6) == 0,
			Action:    oneOf(rng, identity.Allow, identity.Allow, identity.Deny),
			Ports:     oneOf(rng, nil, nil, []uint16{1}, []uint16{1, 2}),
			ExpiresAt: oneOf(rng, time.Time{}, time.Time{}, now, now.Add(1), now.Add(2)),
		}
		for range rng.IntN(4) {
			r.HTTP = append(r.HTTP, identity.HTTPMatch{
				Method:  oneOf(rng, "", "GET", "PUT"),
				Path:    oneOf(rng, "", "/", "/*", "/a", "/a/", "/a/*", "/A/b", path, path),
				Headers: oneOf(rng, nil, nil, []identity.HeaderMatch{{Name: "tenant", Value: "x"}}),
			})
		}
		rules = append(rules, r)
	}
	return rules
}

// compare checks random calls against random rules, and counts the verdicts.
func compare(t *testing.T, seed uint64, rulePath, callPath string, counts *[3]int) {
	rng := rand.New(rand.NewPCG(seed, 0))
	rules := randomRules(rng, rulePath)
	set := NewSet(rules)
	rng.Shuffle(len(rules), func(i, j int) { rules[i], rules[j] = rules[j], rules[i] })
	shuffled := NewSet(rules)
	var allEnforced []*identity.Intention
	for _, r := range rules {
		enforced := *r
		enforced.Shadow = false
		allEnforced = append(allEnforced, &enforced)
	}
	id := func() string { return "spiffe://" + oneOf(rng, "t/a", "t/ab", "t/a/b", "t/a/b/c", "tt/a", "t") }
	for range 30 {
		c := call{
			from: id(), to: id(), port: oneOf[uint16](rng, 1, 2, 3), tenant: oneOf(rng, "x", "y"),
			method: oneOf(rng, "", "?", "GET", "HEAD", "PUT"),
			path: oneOf(rng, "/", "/a", "/a/", "/ab", "/a/b", "/%41/b", "/a//b", "/a/b/%2f", "/a/../b",
				callPath, callPath),
		}
		q := Query{From: c.from, To: c.to, Port: c.port}
		connection := set.Decide(q, now).Verdict
		if c.method == "?" {
			q.Request = &Request{}
		} else if c.method != "" {
			q.Request = new(NewRequest(c.method, c.path, "", map[string][]string{"Tenant": {c.tenant}}))
		}
		d, considered := set.Explain(q, now)
		counts[d.Verdict]++
		switch want := naive(rules, c); {
		case d.Verdict != want:
			t.Fatalf("seed %d, %+v: got %+v, want %v", seed, c, d, want)
		case shuffled.Decide(q, now) != d:
			t.Fatalf("seed %d, %+v: the order of the rules matters", seed, c)
		case connection != PerRequest && connection != want:
			t.Fatalf("seed %d, %+v: the connection is %v, but a request on it is %v", seed, c, connection, want)
		case d.Rule != nil && want != PerRequest && considered[0] != Considered{d.Rule, Decides}:
			t.Fatalf("seed %d, %+v: the explanation starts with %+v", seed, c, considered[0])
		case q.Request != nil && set.Shadow(q, now).Verdict != naive(allEnforced, c):
			t.Fatalf("seed %d, %+v: the shadow decision is %+v", seed, c, set.Shadow(q, now))
		}
	}
}

func TestAgreesWithNaive(t *testing.T) {
	var counts [3]int
	for seed := range uint64(600) {
		compare(t, seed, "/a./*", "/a./%20/b", &counts)
	}
	if slices.Min(counts[:]) < 500 {
		t.Errorf("the cases hardly reach one of the verdicts: %v", counts)
	}
}

func FuzzDecide(f *testing.F) {
	f.Add(uint64(1), "/orders/*", "/orders/7")
	f.Add(uint64(2), "/%20/*", "/%20/a.")
	f.Add(uint64(3), "/k", "/\u212a/")
	f.Fuzz(func(t *testing.T, seed uint64, rulePath, callPath string) {
		if m, err := identity.ParseHTTPMatch("* " + rulePath); err == nil {
			compare(t, seed, m.Path, callPath, new([3]int))
		}
	})
}
