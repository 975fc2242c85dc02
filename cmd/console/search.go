package console

import (
	"context"
	"fmt"
	"strings"
	"unicode/utf8"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const (
	searchHits     = 25 // of each kind
	maxSearchBytes = 256
)

// searchKinds says for each kind of hit what its group is called, and which page and parameter show one.
var searchKinds = map[string]struct{ title, page, key string }{
	"identity": {"Identities", "identity", "id"},
	"service":  {"Services", "services", "name"},
	"agent":    {"Agents", "agent", "id"},
	"entry":    {"Entries", "entry", "id"},
	"secret":   {"Secrets", "secret", "name"},
}

func searchPage() page {
	return page{path: "search", title: "Identities", parts: []part{{
		name: "search-results", title: "By name", load: loadSearch, costly: true,
		on: []kind{onEntries, onAgents, onKube, onSecrets, onTime},
	}}}
}

type searchResults struct {
	Text   string // empty: the operator has not searched, and gets All
	All    identityList
	Groups []searchGroup
	Gaps   []string
}

type identityList struct {
	*adminv1.ListIdentitiesResponse
	Pager pager
}

type searchGroup struct {
	Title string
	Hits  []searchHit
	More  bool
}

type searchHit struct{ Name, Detail, Link string }

func loadSearch(ctx context.Context, r request) (any, error) {
	out := searchResults{Text: strings.TrimSpace(r.query.Get("q"))}
	if len(out.Text) > maxSearchBytes || !utf8.ValidString(out.Text) {
		return nil, fmt.Errorf("%w: the search text is invalid. It must be valid UTF-8 of at most %d bytes",
			identity.ErrInvalid, maxSearchBytes)
	}
	if out.Text == "" {
		res, err := adminv1.NewLiveClient(r.conn).ListIdentities(ctx,
			&adminv1.ListIdentitiesRequest{After: r.field("after"), Limit: pageRows})
		out.All = identityList{res, r.pager("search", "after", res.GetNext())}
		return out, err
	}
	res, err := adminv1.NewInsightClient(r.conn).Search(ctx, &adminv1.SearchRequest{Text: out.Text, Limit: searchHits})
	if err != nil {
		return nil, err
	}
	out.Gaps = res.Gaps
	for _, g := range res.Groups {
		k, known := searchKinds[g.Kind]
		group := searchGroup{Title: k.title, More: g.More}
		if !known { // a newer member's
			group.Title = g.Kind
		}
		for _, h := range g.Hits {
			hit := searchHit{Name: h.Name, Detail: h.Detail}
			if known {
				hit.Link = link(k.page, k.key, h.Name)
			}
			group.Hits = append(group.Hits, hit)
		}
		out.Groups = append(out.Groups, group)
	}
	return out, nil
}
