package console

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"time"
	"unicode"

	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/cmd/console/graph"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
)

const (
	graphArrows  = 30      // in one picture: more cannot be followed by eye
	maxArrows    = 100_000 // that are added up
	maxRulePages = 20      // of 1,000 rules
	arrowDetails = 5       // ports, paths and rules that one arrow lists
	focusHits    = 100     // of each kind, which is the most that a search returns
	allPorts     = "all"
)

// The kinds of arrow, which are also their classes in the style sheet.
const (
	arrowDeny  = "deny"
	arrowPlain = "plaintext"
	arrowAllow = "allow"
)

type arrowKey struct{ From, To, Kind string }

// An arrow adds up the calls, or the rules, of one kind between two names.
type arrow struct {
	arrowKey
	Count        uint64
	Last         time.Time
	Ports, Rules []string
	Requests     []string // methods and paths
	Mixed        bool     // other calls between the two names have the opposite verdict
	Reason       string   // of the last denial
	Explain      string   // a link; empty unless both ends are SPIFFE IDs
	Line         graph.Line

	method, path string // of the last request, if they were recorded in full
}

// A box is a node of the picture.
type box struct {
	graph.Node
	Label, Context string
	Focused        bool
}

type serviceGraph struct {
	Name          string // in focus
	Resolved      bool   // the SPIFFE IDs that Name stands for are known
	OfRules       bool
	Since         time.Duration
	Total         int
	Arrows        []*arrow
	Services      []*serviceRow
	RuleTexts     map[string]string // by ID; a deleted rule has none
	Boxes         []box
	Width, Height int
	Pager         pager
	Gaps          []string
	LogStart      time.Time // of the youngest audit log, if that is within Since

	focus []string // names and patterns; empty: everything
	all   map[arrowKey]*arrow
	full  bool

	byDestination map[string]*serviceRow
}

func loadServices(ctx context.Context, r request) (_ any, err error) {
	g := &serviceGraph{
		Name: r.field("name"), OfRules: r.field("show") == "rules", RuleTexts: map[string]string{},
		all: map[arrowKey]*arrow{}, byDestination: map[string]*serviceRow{},
	}
	if g.Since, err = r.lookBack(time.Hour); err != nil {
		return nil, err
	}
	if err := g.findFocus(ctx, r); err != nil {
		return nil, err
	}
	collect := g.addCalls
	if g.OfRules {
		collect = g.addRules
	}
	if err := collect(ctx, adminv1.NewIntentionsClient(r.conn)); err != nil {
		return nil, err
	}
	if g.full {
		g.Gaps = append(g.Gaps, "The graph is too large, so some arrows are missing. Focus on one service.")
	}
	// What needs attention comes first, so the first picture shows it.
	order := []string{arrowDeny, arrowPlain, arrowAllow}
	all := slices.SortedFunc(maps.Values(g.all), func(a, b *arrow) int {
		if a.Kind != b.Kind {
			return slices.Index(order, a.Kind) - slices.Index(order, b.Kind)
		}
		return cmp.Or(cmp.Compare(a.To, b.To), cmp.Compare(a.From, b.From))
	})
	var next string
	g.Arrows, next = window(all, r.field("skip"), graphArrows)
	for _, a := range g.Arrows {
		has := func(kind string) bool { return g.all[arrowKey{a.From, a.To, kind}] != nil }
		a.Mixed = has(arrowDeny) && (has(arrowAllow) || has(arrowPlain))
	}
	g.Total, g.Pager, g.Services = len(all), r.pager("services", "skip", next), g.serviceRows(time.Now())
	g.all, g.byDestination = nil, nil
	if err := g.findRuleTexts(ctx, adminv1.NewIntentionsClient(r.conn)); err != nil {
		g.Gaps = append(g.Gaps, "Intentions are shown by their IDs. "+explain(err).Title+".")
	}
	g.draw()
	return g, nil
}

// findFocus turns a short name into the whole names that it stands for, which "countersign search" knows. Nothing else
// could tell that the pattern spiffe://example.org/shop/* covers the name report.
func (g *serviceGraph) findFocus(ctx context.Context, r request) error {
	if g.Name == "" {
		return nil
	}
	g.focus = []string{g.Name}
	if p, err := identity.ParsePattern(typed.ID(g.Name)); err == nil {
		g.focus, g.Resolved = append(g.focus, string(p)), true
	}
	isSearchable := len(g.Name) <= maxSearchBytes && !strings.ContainsFunc(g.Name, unicode.IsSpace)
	if !isSearchable || withoutScheme(g.Name) != g.Name {
		return nil
	}

	res, err := adminv1.NewInsightClient(r.conn).Search(ctx, &adminv1.SearchRequest{Text: g.Name, Limit: focusHits})
	if err != nil {
		return err
	}
	for _, group := range res.Groups {
		if group.Kind == "identity" && group.More {
			g.Gaps = append(g.Gaps, "Many identities contain this name, so some arrows may be missing. Type more of "+
				"the SPIFFE ID.")
		}
		for _, hit := range group.Hits {
			switch {
			case group.Kind == "identity" && strings.HasSuffix(hit.Name, "/"+strings.TrimPrefix(g.Name, "/")):
				g.focus, g.Resolved = append(g.focus, hit.Name), true
			case group.Kind == "service" && hit.Name == g.Name:
				err = g.focusOnService(ctx, r)
			}
		}
	}
	// Calls name their IDs, but a pattern is drawn only for the IDs that were found, and several may end in the name.
	if g.OfRules || !g.Resolved {
		g.Gaps = append(g.Gaps, res.Gaps...)
	}
	return err
}

// focusOnService turns CLUSTER/NAMESPACE/NAME, as the search names a Service, into the names that its traffic has.
func (g *serviceGraph) focusOnService(ctx context.Context, r request) error {
	at := strings.Split(g.Name, "/")
	if len(at) != 3 {
		return nil
	}
	g.focus = append(g.focus, at[2]+"."+at[1]+words.Outside)
	stream, err := adminv1.NewMeshClient(r.conn).ListMesh(ctx,
		&adminv1.ListMeshRequest{Cluster: at[0], Namespace: at[1]})
	for err == nil {
		var res *adminv1.ListMeshResponse
		res, err = stream.Recv()
		g.Gaps = append(g.Gaps, res.GetGaps()...)
		for _, s := range res.GetNamespace().GetServices() {
			if s.Name != at[2] {
				continue
			}
			for _, w := range res.Namespace.Workloads {
				if slices.Contains(s.Workloads, w.Name) {
					plain, _ := words.TrafficEnds(&identity.Flow{Peer: at[1] + "/" + w.Name})
					g.focus, g.Resolved = append(append(g.focus, w.Ids...), plain), true
				}
			}
		}
	}
	return endOfStream(err)
}

func endOfStream(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

func (g *serviceGraph) inFocus(name string) bool {
	overlapsName := func(f string) bool { return overlap(f, name) }
	return slices.ContainsFunc(g.focus, overlapsName) || slices.ContainsFunc(completions(g.Name, name), overlapsName)
}

// overlap reports whether two names are equal, or one is a pattern that covers the other.
func overlap(a, b string) bool {
	// A lone star stands for callers that were not recorded apart, and is no pattern.
	covers := func(pattern, name string) bool {
		return strings.HasSuffix(pattern, "/*") && identity.Pattern(pattern).Matches(name)
	}
	return a == b || covers(a, b) || covers(b, a)
}

// completions returns the SPIFFE IDs or patterns that a short name may stand for, by putting each beginning of id in
// front of it. The page itself shows spiffe://example.org/shop/api as example.org/shop/api, /shop/api and api.
func completions(short, id string) (all []string) {
	isShort := short != "" && short != identity.Folded && withoutScheme(short) == short
	if !isShort || withoutScheme(id) == id {
		return nil
	}

	// Any name could be below a pattern, so only its trust domain is put in front.
	segments := strings.Split(withoutScheme(id), "/")
	if strings.HasSuffix(id, "/*") {
		segments = segments[:2]
	}
	beginning := "spiffe://"
	for _, segment := range segments {
		all = append(all, beginning+strings.TrimPrefix(short, "/"))
		beginning += segment + "/"
	}
	return all
}

// arrow returns the arrow to add to, or nil if it is left out.
func (g *serviceGraph) arrow(key arrowKey) *arrow {
	if len(g.focus) > 0 && !g.inFocus(key.From) && !g.inFocus(key.To) {
		return nil
	}
	if g.all[key] == nil {
		if len(g.all) == maxArrows {
			g.full = true
			return nil
		}
		g.all[key] = &arrow{arrowKey: key}
	}
	return g.all[key]
}

// addDetail keeps the first few values in order, and one more as a sign that there are others.
func addDetail(to []string, value string) []string {
	i, found := slices.BinarySearchFunc(to, value, func(a, b string) int {
		return cmp.Or(len(a)-len(b), cmp.Compare(a, b))
	})
	if found || value == "" {
		return to
	}
	to = slices.Insert(to, i, value)
	return to[:min(len(to), arrowDetails+1)]
}

func (g *serviceGraph) addCalls(ctx context.Context, client adminv1.IntentionsClient) error {
	stream, err := client.ListTraffic(ctx, &adminv1.ListTrafficRequest{Since: durationpb.New(g.Since)})
	for err == nil {
		var res *adminv1.ListTrafficResponse
		res, err = stream.Recv()
		for _, gap := range res.GetGaps() {
			if start, ok := api.ParseLogStartGap(gap); !ok {
				g.Gaps = append(g.Gaps, gap)
			} else if start.After(g.LogStart) {
				g.LogStart = start
			}
		}
		for _, w := range res.GetTraffic() {
			g.addCall(api.TrafficFromWire(w))
		}
	}
	return endOfStream(err)
}

func (g *serviceGraph) addCall(t identity.Traffic) {
	key := arrowKey{Kind: arrowAllow}
	key.From, key.To = words.TrafficEnds(&t.Flow)
	if t.Denied {
		key.Kind = arrowDeny
	} else if t.Peer != "" {
		key.Kind = arrowPlain
	}
	a := g.arrow(key)
	if a == nil {
		return
	}
	// An open connection is reported again each hour, and a parsed one is counted by its requests.
	if t.Kind != identity.TrafficOpen && (!t.Parsed || t.Denied) {
		a.Count = min(a.Count+t.Count, identity.MaxTrafficCount)
	}
	a.Ports, a.Rules = addDetail(a.Ports, words.TrafficPort(t.Port)), addDetail(a.Rules, t.Rule)
	a.Requests = addDetail(a.Requests, strings.TrimSpace(t.Method+" "+t.Path))
	if g.byDestination[key.To] == nil {
		g.byDestination[key.To] = &serviceRow{Name: key.To}
	}
	g.byDestination[key.To].add(&t)
	if t.Last.After(a.Last) {
		a.Last, a.Reason, a.method, a.path = t.Last, auditwords.Reason(t.Reason), "", ""
		if t.Method != "" && t.Path != "" && !strings.Contains(t.Method+t.Path, identity.Folded) {
			a.method, a.path = t.Method, t.Path
		}
	}
}

func (g *serviceGraph) addRules(ctx context.Context, client adminv1.IntentionsClient) error {
	requests := []*adminv1.ListIntentionsRequest{{}}
	if _, err := identity.ParsePattern(g.Name); err == nil {
		requests = []*adminv1.ListIntentionsRequest{{From: g.Name}, {To: g.Name}}
	}
	now := time.Now()
	for _, req := range requests {
		req.PageSize = 1000
		for range maxRulePages {
			res, err := client.ListIntentions(ctx, req)
			if err != nil {
				return err
			}
			for _, w := range res.Intentions {
				if rule := api.IntentionFromWire(w); !rule.Shadow && !rule.Expired(now) {
					g.addRule(&rule, w)
				}
			}
			if req.PageToken = res.NextPageToken; req.PageToken == "" {
				break
			}
		}
		g.full = g.full || req.PageToken != ""
	}
	return nil
}

// findRuleTexts reads rules until it has those of the arrows that are shown.
func (g *serviceGraph) findRuleTexts(ctx context.Context, client adminv1.IntentionsClient) error {
	wanted := map[string]bool{}
	for _, a := range g.Arrows {
		for _, id := range a.Rules {
			if id != identity.Folded && g.RuleTexts[id] == "" {
				wanted[id] = true
			}
		}
	}
	req := &adminv1.ListIntentionsRequest{PageSize: 1000}
	for page := 0; page < maxRulePages && len(wanted) > 0; page++ {
		res, err := client.ListIntentions(ctx, req)
		for _, w := range res.GetIntentions() {
			if wanted[w.Id] {
				g.RuleTexts[w.Id] = ruleText(w)
				delete(wanted, w.Id)
			}
		}
		if req.PageToken = res.GetNextPageToken(); req.PageToken == "" {
			return err
		}
	}
	return nil
}

func (g *serviceGraph) addRule(rule *identity.Intention, w *meshv1.Intention) {
	key := arrowKey{string(rule.From), string(rule.To), arrowDeny}
	if rule.Action == identity.Allow {
		key.Kind = arrowAllow
	}
	a := g.arrow(key)
	if a == nil {
		return
	}
	a.Rules, g.RuleTexts[rule.ID] = addDetail(a.Rules, rule.ID), ruleText(w)
	for _, m := range rule.HTTP {
		a.Requests = addDetail(a.Requests, m.String())
	}
	if len(rule.Ports) == 0 {
		a.Ports = addDetail(a.Ports, allPorts)
	}
	for _, port := range rule.Ports {
		a.Ports = addDetail(a.Ports, fmt.Sprint(port))
	}
}

func (g *serviceGraph) draw() {
	var edges []graph.Edge
	for _, a := range g.Arrows {
		edges = append(edges, graph.Edge{From: a.From, To: a.To})
	}
	p := graph.Layout(edges)
	g.Width, g.Height = p.Width, p.Height
	for i, a := range g.Arrows {
		a.Line = p.Lines[i]
		if exactID(a.From) && exactID(a.To) {
			port := ""
			if len(a.Ports) == 1 && a.Ports[0] != allPorts && a.Ports[0] != identity.Folded {
				port = a.Ports[0]
			}
			a.Explain = link("rules", "from", a.From, "to", a.To, "port", port, "method", a.method, "path", a.path)
		}
	}
	for _, n := range p.Nodes {
		// The last segment tells most names apart, except for a pattern's star.
		name := visible(strings.TrimPrefix(n.Name, "spiffe://"))
		cut := strings.LastIndex(strings.TrimSuffix(name, "/*"), "/")
		g.Boxes = append(g.Boxes,
			box{n, cutMiddle(name[cut+1:], 21), cutMiddle(name[:max(0, cut)], 25), g.inFocus(n.Name)})
	}
}

// cutMiddle drops the middle of a text that does not fit its box.
func cutMiddle(s string, most int) string {
	r := []rune(s)
	if len(r) <= most {
		return s
	}
	return string(r[:most/3]) + "…" + string(r[len(r)-(most-most/3-1):])
}

// Focus returns the link to the same graph around another name.
func (g *serviceGraph) Focus(name string) string {
	if g.OfRules {
		return link("services", "name", name, "show", "rules")
	}
	return link("services", "name", name, "since", shortDuration(g.Since))
}

// shortDuration writes 24h, as forms and flags have it, in place of 24h0m0s.
func shortDuration(d time.Duration) string {
	if d%time.Hour == 0 {
		return fmt.Sprintf("%dh", d/time.Hour)
	}
	if d%time.Minute == 0 {
		return fmt.Sprintf("%dm", d/time.Minute)
	}
	return d.String()
}
