package search

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/mesh/directory"
)

const maxText, maxWords = 256, 8

// Search finds identities, services, agents, entries and the names of secrets.
func (s *Service) Search(ctx context.Context, req *adminv1.SearchRequest) (*adminv1.SearchResponse, error) {
	q, err := parseQuery(req)
	if err != nil {
		return nil, err
	}
	ids, services, agents, entries, secrets := q.group("identity"), q.group("service"), q.group("agent"),
		q.group("entry"), q.group("secret")
	if set, limited := scope.From(ctx); limited {
		ids.sees, secrets.sees = set.HasID, set.HasSecret
		agents.sees = func(id string) bool { return set.SeesAgent(s.cfg.State.Agent, id) }
		services.sees = func(name string) bool { return seesService(set, name) }
	}

	gaps := s.searchHeld(ctx, q, ids)
	clusters, missing := s.cfg.Inventories(ctx)
	gaps = append(gaps, missing...)

	if err := s.stateScans.take(ctx); err != nil {
		return nil, err
	}
	defer s.stateScans.release()
	s.searchEntries(q, ids, entries)
	searchClusters(q, clusters, ids, services)
	s.searchTyped(strings.TrimSpace(req.Text), ids)
	for a := range s.cfg.State.AllAgents() {
		if missingFrom(q.without(q.without(q.without(q.all, a.ID), a.Name), a.Address), q, a.Selectors) == 0 {
			agents.add(a.ID, func() string { return agentDetail(a) })
		}
	}
	if gap := s.searchSecrets(q, secrets); gap != "" {
		gaps = append(gaps, gap)
	}
	resp := &adminv1.SearchResponse{Gaps: gaps}
	for _, g := range []*group{ids, services, agents, entries, secrets} {
		if len(g.Hits) > 0 {
			resp.Groups = append(resp.Groups, g.SearchResponse_Group)
		}
	}
	return resp, nil
}

// seesService takes CLUSTER/NAMESPACE/NAME.
func seesService(set scope.Set, name string) bool {
	cluster, rest, _ := strings.Cut(name, "/")
	namespace, _, _ := strings.Cut(rest, "/")
	return set.HasWorkload([]identity.Selector{
		identity.Selector("k8s:cluster:" + cluster), identity.Selector("k8s:ns:" + namespace),
	})
}

// searchHeld finds the IDs that workloads and ACME clients hold. No record spells out those that a template gives.
func (s *Service) searchHeld(ctx context.Context, q *query, ids *group) []string {
	ctx = skipmembers.Ensure(ctx) // so that both questions together wait only once for a member that is down
	add := func(id, detail string) {
		if q.without(q.all, id) == 0 {
			ids.add(id, func() string { return detail })
		}
	}

	// A member sends only its first matches, so it must apply the caller's scope itself. Other teams' IDs would
	// otherwise displace the caller's own, and the gap would reveal that they match the text.
	ask := &memberv1.ShareRequest{
		Identities: &adminv1.ListIdentitiesRequest{Limit: maxRows}, Search: q.text, Within: visiblePatterns(ctx),
	}
	isCut := false
	gaps, err := s.askShares(ctx, ask, func(p *share) {
		isCut = isCut || p.Identities.GetNext() != ""
		for _, row := range p.Identities.GetIdentities() {
			add(row.Id, "held by a workload")
		}
	})
	isCut = isCut || err != nil // the caller has more patterns than fit into a request
	if isCut && !ids.More {
		gaps = append(gaps, "not all SPIFFE IDs that workloads hold were searched. To list them, run: "+
			"`countersign identity list`")
	}

	certificates, missing := s.cfg.ACME(ctx)
	for id := range certificates {
		add(id, "held by an ACME client")
	}
	return append(gaps, missing...)
}

// visiblePatterns returns the patterns of the IDs that the caller may see.
func visiblePatterns(ctx context.Context) (patterns []string) {
	set, limited := scope.From(ctx)
	if !limited {
		return []string{"spiffe://*"}
	}
	for _, s := range set {
		for _, p := range s.IDs {
			patterns = append(patterns, string(p))
		}
	}
	return patterns
}

func (s *Service) searchEntries(q *query, ids, entries *group) {
	s.corpus.search(s.cfg.State.AllEntries(), q, func(id, spiffeID string, named bool) {
		if ids.sees != nil && !ids.sees(spiffeID) {
			return
		}
		if named {
			ids.add(spiffeID, func() string { return "granted by entry " + id })
		}
		entries.add(id, func() string { return "grants " + spiffeID })
	})
}

// searchClusters also finds an identity by the name of one of its pods.
func searchClusters(q *query, clusters []*directory.Inventory, ids, services *group) {
	for _, c := range clusters {
		for _, name := range c.Services {
			if q.without(q.all, name) == 0 {
				services.add(name, func() string { return "a Service in Kubernetes cluster " + c.Cluster })
			}
		}
		for i := range c.Pods {
			p := &c.Pods[i]
			missing := q.without(q.all, p.Name)
			for _, id := range p.IDs {
				if q.without(missing, id) == 0 {
					ids.add(id, func() string {
						return fmt.Sprintf("ID of pod %s/%s in Kubernetes cluster %s", p.Namespace, p.Name, c.Cluster)
					})
				}
			}
		}
	}
}

// searchTyped offers an ID that was typed in full and that no record spells out. A template or another trust domain may
// give it, and rules and audit records may name it.
func (s *Service) searchTyped(text string, ids *group) {
	if id, err := s.parseID(text); err == nil && len(ids.Hits) == 0 {
		ids.add(id, func() string { return "as typed (no entry or known workload has exactly this ID)" })
	}
}

func (s *Service) searchSecrets(q *query, secrets *group) (gap string) {
	for after, more := "", true; more; more = after != "" {
		page, next, err := s.cfg.State.SecretNames(secret.Root, after, 0)
		if err != nil {
			return "the names of secrets cannot be read: " + checks.Reason(err)
		}
		for _, name := range page {
			if q.without(q.all, name) == 0 {
				secrets.add(name, func() string { return "" })
			}
		}
		after = next
	}
	return ""
}

func agentDetail(a *identity.Agent) string {
	switch {
	case a.Banned:
		return "banned"
	case a.KubeNode != "":
		return "on node " + a.KubeNode + " of Kubernetes cluster " + a.KubeCluster
	case a.Name != "" && a.Address != "":
		return a.Name + " at " + a.Address + ", attested by " + a.Kind
	}
	return "attested by " + a.Kind
}

// query is a parsed search.
type query struct {
	text  string
	words []string // in lower case
	all   wordSet
	limit int
}

// wordSet has a bit for each word of a query.
type wordSet uint8

func parseQuery(req *adminv1.SearchRequest) (*query, error) {
	if len(req.Text) > maxText {
		return nil, fmt.Errorf("%w: the search text is too long (%d bytes, the limit is %d)",
			identity.ErrInvalid, len(req.Text), maxText)
	}
	words := strings.Fields(strings.ToLower(req.Text))
	if len(words) == 0 || len(words) > maxWords {
		return nil, fmt.Errorf("%w: the search text has %d words, but must have 1 to %d. Each word matches part of a "+
			"name",
			identity.ErrInvalid, len(words), maxWords)
	}
	limit, err := limitOf(req.Limit, 10, 100)
	return &query{text: req.Text, words: words, all: wordSet(1<<len(words) - 1), limit: limit}, err
}

// without removes the words that the text contains.
func (q *query) without(missing wordSet, text string) wordSet {
	if missing == 0 || text == "" {
		return missing
	}
	text = strings.ToLower(text) // few names have capitals, and only those are copied
	for i, word := range q.words {
		if missing&(1<<i) != 0 && strings.Contains(text, word) {
			missing &^= 1 << i
		}
	}
	return missing
}

func missingFrom[T ~string](missing wordSet, q *query, texts []T) wordSet {
	for _, text := range texts {
		missing = q.without(missing, string(text))
	}
	return missing
}

// group keeps the best hits of one kind: the shortest names, so an exact match is the first.
type group struct {
	*adminv1.SearchResponse_Group
	limit int
	sees  func(name string) bool // nil: the caller has no scope
}

func (q *query) group(kind string) *group {
	return &group{SearchResponse_Group: &adminv1.SearchResponse_Group{Kind: kind}, limit: q.limit}
}

func byRank(hit *adminv1.SearchResponse_Hit, name string) int {
	if c := cmp.Compare(len(hit.Name), len(name)); c != 0 {
		return c
	}
	return strings.Compare(hit.Name, name)
}

// add calls detail only for a name that it keeps. Of the details of one name it keeps the least, so that the answer
// does not depend on the order of a scan.
func (g *group) add(name string, detail func() string) {
	if g.sees != nil && !g.sees(name) {
		return
	}
	if len(g.Hits) == g.limit && byRank(g.Hits[g.limit-1], name) < 0 {
		g.More = true
		return
	}
	i, found := slices.BinarySearchFunc(g.Hits, name, byRank)
	if found {
		g.Hits[i].Detail = min(g.Hits[i].Detail, detail())
		return
	}
	g.Hits = slices.Insert(g.Hits, i, &adminv1.SearchResponse_Hit{Name: name, Detail: detail()})
	if len(g.Hits) > g.limit {
		g.Hits, g.More = g.Hits[:g.limit], true
	}
}
