package store

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/overlap"
)

// intentionIndex finds rules by ID, by destination, by destination and source, and by overlapping names.
type intentionIndex struct {
	byID    map[string]*indexedIntention
	lists   map[route][]*indexedIntention // unordered
	byNames *overlap.Index[*identity.Intention]
}

// route is the key of a list. Without from, the list has all rules with that destination.
type route struct{ from, to identity.Pattern }

func routesOf(r *identity.Intention) [2]route { return [2]route{{"", r.To}, {r.From, r.To}} }

type indexedIntention struct {
	*identity.Intention
	at [2]int // its positions in the lists of routesOf
}

func newIntentionIndex() *intentionIndex {
	return &intentionIndex{
		byID: map[string]*indexedIntention{}, lists: map[route][]*indexedIntention{},
		byNames: overlap.New[*identity.Intention](),
	}
}

// put returns the rule that r replaces, or nil.
func (x *intentionIndex) put(r *identity.Intention) *identity.Intention {
	old, item := x.remove(r.ID), &indexedIntention{Intention: r}
	x.byID[r.ID] = item
	x.byNames.Put(intentionKey(r), r)
	for i, key := range routesOf(r) {
		item.at[i] = len(x.lists[key])
		x.lists[key] = append(x.lists[key], item)
	}
	return old
}

// remove returns the removed rule, or nil. The last rule of each list takes its place.
func (x *intentionIndex) remove(id string) *identity.Intention {
	item := x.byID[id]
	if item == nil {
		return nil
	}
	delete(x.byID, id)
	x.byNames.Remove(intentionKey(item.Intention))
	for i, key := range routesOf(item.Intention) {
		list := x.lists[key]
		n := len(list) - 1
		list[n].at[i] = item.at[i]
		list[item.at[i]] = list[n]
		list[n] = nil
		if x.lists[key] = list[:n]; n == 0 {
			delete(x.lists, key)
		}
	}
	return item.Intention
}

// Intention returns the rule with the ID. Like all reads of rules, it includes expired ones until they are swept.
func (s *Store) Intention(id string) (*identity.Intention, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if r := s.view.intentions.byID[id]; r != nil {
		return r.Intention, true
	}
	return nil, false
}

// IntentionsTo returns the rules whose destination matches a SPIFFE ID, ordered by ID. The slice is the caller's.
func (s *Store) IntentionsTo(spiffeID string) []*identity.Intention {
	rules, _ := s.IntentionSet(spiffeID)
	return rules
}

// IntentionSet returns the result of IntentionsTo, and the revision of the state that had exactly those rules.
func (s *Store) IntentionSet(spiffeID string) ([]*identity.Intention, uint64) {
	return s.findIntentions([]identity.Pattern{""}, spiffeID, 0)
}

// IntentionsBetween returns the rules that cover both names, each a SPIFFE ID or a pattern, ordered by ID. If limit is
// not zero, it returns at most so many for each pair of patterns.
func (s *Store) IntentionsBetween(from, to string, limit int) []*identity.Intention {
	rules, _ := s.findIntentions(slices.Compact(identity.PatternsOf(from)), to, limit)
	return rules
}

func (s *Store) findIntentions(sources []identity.Pattern, name string,
	limit int) (out []*identity.Intention, revision uint64) {
	destinations := slices.Compact(identity.PatternsOf(name))
	s.mu.RLock()
	lists, revision := s.view.intentions.lists, s.view.revision
	for _, to := range destinations {
		if lists[route{"", to}] == nil {
			continue
		}
		for _, from := range sources {
			list := lists[route{from, to}]
			if limit > 0 {
				list = list[:min(len(list), limit)]
			}
			for _, r := range list {
				out = append(out, r.Intention)
			}
		}
	}
	s.mu.RUnlock()
	slices.SortFunc(out, func(a, b *identity.Intention) int { return strings.Compare(a.ID, b.ID) })
	return out, revision
}

// Intentions pages through the rules, as Entries does.
func (s *Store) Intentions(after string, limit int) (page []*identity.Intention, next string) {
	keys, next := s.keys(kindIntention, after, limit)
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, k := range keys {
		if r := s.view.intentions.byID[k]; r != nil {
			page = append(page, r.Intention)
		}
	}
	return page, next
}

// IntentionUsage returns the number of rules, and the used share of the nearer limit. At 1 only the reserve is left.
func (s *Store) IntentionUsage() (count int, share float64) {
	_ = s.db.View(func(tx *bbolt.Tx) error { // a closed store has no rules
		t := state{tx}
		count = int(t.counter(metaIntentions))
		share = max(float64(count)/maxIntentions, float64(t.counter(metaIntentionBytes))/maxIntentionBytes)
		return nil
	})
	return count, share
}

// prepareIntention returns the normalized rule, or why it must not be proposed.
func (w *Writer) prepareIntention(now time.Time, r identity.Intention) (identity.Intention, error) {
	r, err := identity.NormalizeIntention(w.store.td, r)
	if err == nil {
		err = identity.CheckIntentionID(r.ID)
	}
	switch {
	case err != nil:
		return r, err
	case r.Expired(now):
		return r, fmt.Errorf("%w: the intention's expiry time %s is in the past. Set a later expiry, or none",
			identity.ErrInvalid, r.ExpiresAt.UTC().Format(time.RFC3339))
	}
	r.CreatedAt, r.Revision = time.Time{}, 0
	return r, nil
}

// CreateIntention normalizes a rule and stores it under the ID that the caller chose. Repeating the call is no error.
// ErrExists: a different rule has the ID, or another rule (named) says the same. ErrExhausted: there are too many.
func (w *Writer) CreateIntention(ctx context.Context, now time.Time, r identity.Intention) (identity.Intention, error) {
	r, err := w.prepareIntention(now, r)
	if err != nil {
		return identity.Intention{}, err
	}
	return propose[identity.Intention](ctx, w, createIntention, now, r)
}

// UpdateIntention replaces all fields of a rule except its ID and creation time. It returns ErrPrecondition if
// ifRevision is neither zero nor current.
func (w *Writer) UpdateIntention(ctx context.Context, now time.Time, r identity.Intention,
	ifRevision uint64) (identity.Intention, error) {
	r, err := w.prepareIntention(now, r)
	if err != nil {
		return identity.Intention{}, err
	}
	return propose[identity.Intention](ctx, w, updateIntention, now, updateIntentionData{r, ifRevision})
}

// DeleteIntention removes a rule and returns it, or returns ErrNotFound.
func (w *Writer) DeleteIntention(ctx context.Context, id string) (identity.Intention, error) {
	if err := checkKey("intention ID", id); err != nil {
		return identity.Intention{}, err
	}
	return propose[identity.Intention](ctx, w, deleteIntention, time.Time{}, keyData{id})
}
