package controller

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// ruleSet holds rules by their IDs.
type ruleSet map[string]*identity.Intention

// ruleBook remembers each namespace's rules between reconciliations, and enqueues the namespaces that a change on the
// members concerns. It never merges what it hears into what it knows: on any disagreement, the namespace's rules are
// listed again.
type ruleBook struct {
	client  adminv1.IntentionsClient
	cluster string
	enqueue func(namespace string)

	mu      sync.Mutex
	pages   map[string]*rulePage // by namespace
	targets templates[*target]   // of all pages
	denies  ruleSet              // of everybody else
}

// rulePage is what is remembered of one namespace.
type rulePage struct {
	// guarded by ruleBook.mu
	rules   ruleSet           // immutable; nil: unknown
	news    []identity.Change // not yet compared with rules; most are echoes of our own writes
	stale   bool              // rules may be wrong
	recheck bool              // another's deny has changed
	targets map[identity.Pattern]*target

	// owned by the namespace's reconciliation
	delivery deliveries
	asking   <-chan deliveryAnswer // nil: no question is under way
	refusals map[string]*refusal   // by ruleKey
	seen     map[string]bool       // by the name of each wish: whether this controller has ever seen its resource
}

// target is a destination of a namespace. Its verdict is cached, because a prefix may cover thousands of entries.
type target struct {
	namespace string
	to        identity.Pattern
	verdict   *verdict // nil: unknown
	changes   int      // of entries, to detect a verdict that they have overtaken
}

// key includes the destination, because the index ignores its trust domain.
func (t *target) key() string { return t.namespace + " " + string(t.to) }

// maxNews bounds rulePage.news.
const maxNews = 4 * namespaceQuota

// resourceOf returns the resource of this kube cluster that a rule belongs to. The rule may be nil.
func (b *ruleBook) resourceOf(r *identity.Intention) (namespace, name string, ours bool) {
	if r == nil {
		return "", "", false
	}
	parts := strings.Split(r.ManagedBy, "/")
	if len(parts) != 4 || slices.Contains(parts, "") || r.ManagedBy != ruleOwner(b.cluster, parts[2], parts[3]) {
		return "", "", false
	}
	return parts[2], parts[3], true
}

// list calls f with each rule whose managed_by has the prefix.
func (b *ruleBook) list(ctx context.Context, prefix string, f func(*identity.Intention)) error {
	for page := (&adminv1.ListIntentionsRequest{ManagedBy: prefix, PageSize: 1000}); ; {
		res, err := b.client.ListIntentions(ctx, page)
		if err != nil {
			return sharedError(fmt.Errorf("listing the intentions: %w", api.FromStatus(err)))
		}
		for _, w := range res.Intentions {
			f(new(api.IntentionFromWire(w)))
		}
		if page.PageToken = res.NextPageToken; page.PageToken == "" {
			return nil
		}
	}
}

// open begins a namespace's reconciliation. It returns the page, even with an error, and a copy of its rules.
func (b *ruleBook) open(ctx context.Context, namespace string) (*rulePage, ruleSet, error) {
	b.mu.Lock()
	p := b.pages[namespace]
	if p == nil {
		p = &rulePage{
			delivery: deliveries{}, refusals: map[string]*refusal{}, targets: map[identity.Pattern]*target{},
			seen: map[string]bool{},
		}
		b.pages[namespace] = p
	}
	if p.stale || slices.ContainsFunc(p.news, p.rules.lacks) {
		p.rules = nil
	}
	if p.recheck || p.rules == nil {
		p.delivery.askAgain()
	}
	p.news, p.stale, p.recheck = nil, false, false
	rules := maps.Clone(p.rules)
	b.mu.Unlock()
	if rules != nil {
		return p, rules, nil
	}
	rules = ruleSet{}
	err := b.list(ctx, ruleOwner(b.cluster, namespace, ""), func(r *identity.Intention) {
		if ns, _, _ := b.resourceOf(r); ns == namespace {
			rules[r.ID] = r
		}
	})
	if err != nil {
		return p, nil, err
	}
	return p, rules, nil
}

// lacks reports whether the set does not reflect a change.
func (s ruleSet) lacks(c identity.Change) bool {
	if r := c.NewIntention; r != nil {
		return s[r.ID] == nil || s[r.ID].Revision < r.Revision
	}
	return s[c.OldIntention.ID] != nil
}

// close ends a namespace's reconciliation. rules is nil if they are unknown, as after a write without an answer.
func (b *ruleBook) close(namespace string, rules ruleSet, resources int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	p := b.pages[namespace]
	if p.rules = rules; resources == 0 && rules != nil && len(rules) == 0 {
		b.dropTargets(p, nil)
		delete(b.pages, namespace)
	}
}

// follow sets the destinations whose entries and denies concern an open namespace.
func (b *ruleBook) follow(namespace string, targets map[identity.Pattern]bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	p := b.pages[namespace]
	b.dropTargets(p, targets)
	for to := range targets {
		if p.targets[to] == nil {
			p.targets[to] = &target{namespace: namespace, to: to}
			b.targets.put(string(to), p.targets[to].key(), p.targets[to])
		}
	}
}

// dropTargets stops following all but some destinations. The caller holds b.mu.
func (b *ruleBook) dropTargets(p *rulePage, except map[identity.Pattern]bool) {
	for to, t := range p.targets {
		if !except[to] {
			delete(p.targets, to)
			b.targets.drop(string(to), t.key())
		}
	}
}

// judge returns the verdict on a destination that the page follows.
func (b *ruleBook) judge(p *rulePage, n *naming, to identity.Pattern) *verdict {
	b.mu.Lock()
	t := p.targets[to]
	v, before := t.verdict, t.changes
	if v != nil && maps.Equal(v.names.defaults, n.defaults) {
		b.mu.Unlock()
		return v
	}
	t.verdict = nil
	b.mu.Unlock()
	v = n.judge(t.namespace, to)
	b.mu.Lock()
	defer b.mu.Unlock()
	if t.changes == before {
		t.verdict = v
	}
	return v
}

// entryChanged enqueues the namespaces with a destination whose verdict may depend on the entry.
func (b *ruleBook) entryChanged(e *identity.Entry) {
	g := grantOf(e)
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, pattern := range identity.PatternsOf(e.SPIFFEID) {
		b.targets.overlapping(string(pattern), func(t *target) {
			if t.verdict == nil || !t.verdict.outlasts(g, t.namespace, t.to) {
				t.verdict = nil
				t.changes++
				b.enqueue(t.namespace)
			}
		})
	}
}

// ruleChanged takes a change of a rule from the feed.
func (b *ruleBook) ruleChanged(c identity.Change) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, r := range []*identity.Intention{c.OldIntention, c.NewIntention} {
		namespace, _, ours := b.resourceOf(r)
		switch p := b.pages[namespace]; {
		case ours:
			if p != nil && len(p.news) < maxNews {
				p.news = append(p.news, c)
			} else if p != nil {
				p.stale = true
			}
			b.enqueue(namespace)
		case denies(r):
			if delete(b.denies, r.ID); r == c.NewIntention {
				b.denies[r.ID] = r
			}
			b.denyChanged(r)
		}
	}
}

// denyChanged enqueues the namespaces whose rules a deny may beat. The caller holds b.mu.
func (b *ruleBook) denyChanged(r *identity.Intention) {
	b.targets.within(r.To, func(t *target) {
		b.pages[t.namespace].recheck = true
		b.enqueue(t.namespace)
	})
}

// denyEnds returns when another's deny expires; zero: never, or it is unknown.
func (b *ruleBook) denyEnds(id string) time.Time {
	b.mu.Lock()
	defer b.mu.Unlock()
	if r := b.denies[id]; r != nil {
		return r.ExpiresAt
	}
	return time.Time{}
}

// sweep lists all rules to find the changes that no event reported, and the rules whose resources are gone.
func (b *ruleBook) sweep(ctx context.Context) error {
	found, others := map[string]ruleSet{}, ruleSet{}
	err := b.list(ctx, "", func(r *identity.Intention) {
		if namespace, _, ours := b.resourceOf(r); ours {
			if found[namespace] == nil {
				found[namespace] = ruleSet{}
			}
			found[namespace][r.ID] = r
		} else if denies(r) {
			others[r.ID] = r
		}
	})
	if err != nil {
		return err
	}
	same := func(a, b *identity.Intention) bool {
		return a != nil && b != nil && a.Revision == b.Revision && sameRule(a, b) // a restore reuses revisions
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for namespace, p := range b.pages {
		if !maps.EqualFunc(p.rules, found[namespace], same) {
			p.stale = true
			b.enqueue(namespace)
		}
		delete(found, namespace)
	}
	for namespace := range found {
		b.enqueue(namespace)
	}
	for _, set := range []ruleSet{b.denies, others} {
		for id, r := range set {
			if !same(b.denies[id], others[id]) {
				b.denyChanged(r)
			}
		}
	}
	b.denies = others
	return nil
}

// namespaces returns those with resources or rules.
func (b *ruleBook) namespaces() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Collect(maps.Keys(b.pages))
}
