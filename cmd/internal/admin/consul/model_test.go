package consul

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/mesh/intention"
)

// The model follows Consul's documentation, and shares no code with the translation.

type modelEntry struct {
	Kind, Namespace, Name string
	Sources               []modelSource
}

type modelSource struct {
	Namespace, Name, Peer, Action string
	Permissions                   []modelPermission
}

type modelPermission struct {
	Action string
	HTTP   struct {
		PathExact, PathPrefix, PathRegex string
		Methods                          []string
		Header                           []modelHeader
	}
}

type modelHeader struct {
	Name, Exact     string
	Present, Invert bool
}

type modelService struct{ peer, namespace, name string }

type modelRequest struct{ method, path, tenant string }

// consulsTable has the source's namespace and name and then the destination's, from the highest precedence down.
var consulsTable = []string{"eeee", "e*ee", "**ee", "eee*", "e*e*", "**e*", "ee**", "e***", "****"}

// decider returns the one intention that Consul uses for a pair of services, or nil.
func decider(entries []modelEntry, from, to modelService) *modelSource {
	for _, shape := range consulsTable {
		want := [4]string{from.namespace, from.name, to.namespace, to.name}
		for i := range want {
			if shape[i] == '*' {
				want[i] = "*"
			}
		}
		for _, e := range entries {
			for i, s := range e.Sources {
				if s.Peer == from.peer && want == [4]string{s.Namespace, s.Name, e.Namespace, e.Name} {
					return &e.Sources[i]
				}
			}
		}
	}
	return nil
}

var modelRegex = regexp.MustCompile(`^/.*/x$`)

func (s *modelSource) allows(r modelRequest, byDefault bool) bool {
	if s == nil {
		return byDefault
	}
	if s.Action != "" {
		return s.Action == "allow"
	}
	for _, p := range s.Permissions {
		h := p.HTTP
		matches := (h.PathExact == "" || h.PathExact == r.path) && strings.HasPrefix(r.path, h.PathPrefix) &&
			(h.PathRegex == "" || modelRegex.MatchString(r.path)) &&
			(h.Methods == nil || slices.Contains(h.Methods, r.method))
		for _, header := range h.Header {
			matches = matches && (r.tenant != "" && (header.Present || header.Exact == r.tenant)) != header.Invert
		}
		if matches {
			return p.Action == "allow"
		}
	}
	return byDefault
}

func pick[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

func randomEntries(r *rand.Rand) (entries []modelEntry) {
	names := [][2]string{{"*", "*"}, {"n", "*"}, {"m", "*"}, {"n", "a"}, {"n", "b"}, {"m", "a"}}
	for _, to := range r.Perm(len(names))[:1+r.IntN(3)] {
		e := modelEntry{Kind: "service-intentions", Namespace: names[to][0], Name: names[to][1]}
		for _, from := range r.Perm(len(names))[:1+r.IntN(3)] {
			s := modelSource{Namespace: names[from][0], Name: names[from][1], Peer: pick(r, "", "", "", "", "", "far")}
			if e.Name == "*" || r.IntN(2) == 0 {
				s.Action = pick(r, "allow", "deny")
			}
			for s.Action == "" && (s.Permissions == nil || r.IntN(3) > 0) {
				s.Permissions = append(s.Permissions, randomPermission(r))
			}
			e.Sources = append(e.Sources, s)
		}
		entries = append(entries, e)
	}
	return entries
}

func randomPermission(r *rand.Rand) modelPermission {
	p := modelPermission{Action: pick(r, "allow", "deny")}
	switch n := r.IntN(16); {
	case n == 0:
		p.HTTP.PathRegex = modelRegex.String()
	case n == 1:
		p.HTTP.PathPrefix = "/a"
	case n < 7:
		p.HTTP.PathExact = pick(r, "/a/x", "/c")
	default:
		p.HTTP.PathPrefix = pick(r, "/", "/a/", "/a/b/")
	}
	p.HTTP.Methods = pick(r, nil, nil, []string{"GET"}, []string{"GET", "PUT"})
	if r.IntN(4) == 0 {
		h := modelHeader{Name: "X-Tenant", Exact: pick(r, "", "1", "2"), Invert: r.IntN(8) == 0}
		h.Present = h.Exact == ""
		p.HTTP.Header = append(p.HTTP.Header, h)
	}
	return p
}

// Our rules must never allow what Consul denies. They must allow all that it allows unless the report says otherwise,
// and between services with a name even if a wildcard had to be replaced.
func TestSameDecisionsAsConsul(t *testing.T) {
	services := []modelService{{"", "n", "a"}, {"", "n", "b"}, {"", "m", "a"}, {"", "n", "z"}, {"", "z", "z"}}
	sources := append([]modelService{{"far", "n", "a"}, {"far", "z", "z"}}, services...)
	requests := map[modelRequest]*intention.Request{}
	for _, path := range []string{"/a", "/ab", "/a/x", "/a/b/x", "/c"} {
		for _, q := range []modelRequest{
			{"GET", path, ""}, {"GET", path, "1"}, {"PUT", path, "2"}, {"POST", path, ""},
		} {
			header := map[string][]string{}
			if q.tenant != "" {
				header["X-Tenant"] = []string{q.tenant}
			}
			requests[q] = new(intention.NewRequest(q.method, q.path, "host", header))
		}
	}
	const rounds = 800
	exact, split := 0, 0
	for seed := range uint64(rounds) {
		r := rand.New(rand.NewPCG(seed, 0))
		entries, o := randomEntries(r), options()
		o.DefaultAllow, o.Peers = r.IntN(3) == 0, []string{"far=far.org"}
		o.AllPods = seed%4 > 0
		moved := pick(r, "", "spiffe://example.org/elsewhere")
		if moved != "" {
			o.Services = []string{"n/b=" + moved}
		}
		id := func(s modelService) string {
			if moved != "" && s == (modelService{"", "n", "b"}) {
				return moved
			}
			return "spiffe://" + cmp.Or(s.peer, "example") + ".org/ns/" + s.namespace + "/sa/" + s.name
		}
		data, _ := json.Marshal(entries)
		rules, report, err := Intentions([]File{{"f", data}}, o)
		if err != nil {
			t.Fatalf("%s: %v", data, err)
		}
		onlySplit := strings.Count(fmt.Sprint(report.LeftOut), "cannot express the exception") == len(report.LeftOut)
		if report.LeftOut == nil {
			exact++
		} else if onlySplit {
			split++
		}
		named := map[modelService]bool{}
		for _, e := range entries {
			named[modelService{"", e.Namespace, e.Name}] = true
			for _, s := range e.Sources {
				named[modelService{s.Peer, s.Namespace, s.Name}] = true
			}
		}
		for _, rule := range rules {
			if !o.AllPods && strings.Contains(string(rule.From+rule.To), "*") {
				t.Fatalf("seed %d: %+v reaches pods outside Consul's mesh", seed, rule)
			}
		}
		set := intention.NewSet(rules)
		for _, from := range sources {
			for _, to := range services {
				s := decider(entries, from, to)
				complete := report.LeftOut == nil || onlySplit && named[from] && named[to]
				for q, request := range requests {
					d := set.Decide(intention.Query{From: id(from), To: id(to), Request: request}, time.Time{})
					ours, theirs := d.Verdict == intention.Allowed, s.allows(q, o.DefaultAllow)
					// Our deny of /a/* also covers /a, as a note says.
					spelling := q.path == "/a" && d.Rule != nil && len(d.Rule.HTTP) > 0
					if ours && !theirs || theirs && !ours && complete && !spelling {
						t.Fatalf("seed %d: %v -> %v %v: we allow %v, Consul %v\n%s\n%+v\n%q",
							seed, from, to, q, ours, theirs, data, o, report.LeftOut)
					}
				}
			}
		}
	}
	if exact < rounds/4 || split < rounds/30 {
		t.Errorf("only %d of %d translations were exact, and %d lacked only a wildcard", exact, rounds, split)
	}
	t.Logf("%d exact, %d split", exact, split)
}
