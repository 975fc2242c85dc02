package view

import (
	"cmp"
	"iter"
	"math"
	"slices"
	"strconv"
	"strings"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/store/idindex"
)

// entries holds the changes of entries.
type entries struct {
	changed  map[string]*identity.Entry  // by ID; nil for a deleted entry
	put      []put                       // in the order of the changes
	byRarest map[identity.Selector][]int // indexes of put, each under the selector that the fewest of them have
	powerful []*identity.Entry
	powersOf map[string][]*identity.Entry // powerful, by SPIFFE ID
	ids      []string                     // the sorted SPIFFE IDs of put
	all      []*identity.Entry            // of Entries
	byID     *idindex.Index[int]          // indexes of put, for EntriesGiving
}

type put struct{ old, next *identity.Entry }

func (v *View) entryChanges() *entries {
	if v.entries != nil {
		return v.entries
	}
	x := &entries{
		changed: map[string]*identity.Entry{}, byRarest: map[identity.Selector][]int{},
		powersOf: map[string][]*identity.Entry{},
	}
	uses := map[identity.Selector]int{}
	for _, c := range v.Changes {
		if old, next, _ := As[identity.Entry](c); next != nil {
			x.changed[next.ID], x.put, x.ids = next, append(x.put, put{old, next}), append(x.ids, next.SPIFFEID)
			for _, s := range next.Selectors {
				uses[s]++
			}
		} else if old != nil {
			x.changed[old.ID] = nil
		}
	}
	for i, p := range x.put {
		if len(p.next.Selectors) > 0 { // otherwise it will be refused
			s := slices.MinFunc(p.next.Selectors, func(a, b identity.Selector) int { return uses[a] - uses[b] })
			x.byRarest[s] = append(x.byRarest[s], i)
		}
		if p.next.Powerful() {
			x.powerful = append(x.powerful, p.next)
			x.powersOf[p.next.SPIFFEID] = append(x.powersOf[p.next.SPIFFEID], p.next)
		}
	}
	slices.Sort(x.ids)
	v.entries = x
	return x
}

// EntryChanged reports whether a change is about the entry with e's ID.
func (v *View) EntryChanged(e *identity.Entry) bool {
	_, changed := v.entryChanges().changed[e.ID]
	return changed
}

// Entries returns all entries on one page.
func (v *View) Entries(string, int) ([]*identity.Entry, string) {
	x := v.entryChanges()
	if x.all == nil {
		for after, more := "", true; more; more = after != "" {
			var page []*identity.Entry
			page, after = v.Before.Entries(after, 10_000)
			x.all = append(x.all, slices.DeleteFunc(page, v.EntryChanged)...)
		}
		for _, p := range x.put {
			x.all = append(x.all, p.next)
		}
	}
	return x.all, ""
}

// EntriesFor yields the entries with a SPIFFE ID, or template, that wanted accepts.
func (v *View) EntriesFor(wanted func(spiffeID string) bool) iter.Seq[*identity.Entry] {
	return func(yield func(*identity.Entry) bool) {
		for _, p := range v.entryChanges().put {
			if wanted(p.next.SPIFFEID) && !yield(p.next) {
				return
			}
		}
		for e := range v.Before.EntriesFor(wanted) {
			if !v.EntryChanged(e) && !yield(e) {
				return
			}
		}
	}
}

// EntriesGiving returns all entries that may give an ID of the pattern, in the order of Entries.
func (v *View) EntriesGiving(pattern identity.Pattern) []*identity.Entry {
	x := v.entryChanges()
	if x.byID == nil {
		x.byID = new(idindex.Index[int])
		for i, p := range x.put {
			x.byID.Add(idindex.OfTemplate(p.next.SPIFFEID, p.next.Selectors), strconv.Itoa(i), i)
		}
	}

	after := slices.DeleteFunc(v.Before.EntriesGiving(pattern), v.EntryChanged)
	for _, i := range slices.Sorted(x.byID.Overlapping(idindex.OfPattern(pattern))) {
		if e := x.put[i].next; identity.MayGive(e.SPIFFEID, e.Selectors, pattern) {
			after = append(after, e)
		}
	}
	return after
}

// powersAfter applies the changes to the stored admin or downstream entries that meet a condition.
func (v *View) powersAfter(stored, changed []*identity.Entry, meets func(*identity.Entry) bool) []*identity.Entry {
	after := slices.DeleteFunc(slices.Clone(stored), v.EntryChanged)
	for _, e := range changed {
		if meets(e) {
			after = append(after, e)
		}
	}
	return after
}

// AdminEntries returns the entries that give an admin role to a SPIFFE ID. A caller's own role must come from Before.
func (v *View) AdminEntries(id string) []*identity.Entry {
	return v.powersAfter(v.Before.AdminEntries(id), v.entryChanges().powersOf[id], givesRole)
}

// AllAdminEntries returns the entries that give an admin role.
func (v *View) AllAdminEntries() []*identity.Entry {
	return v.powersAfter(v.Before.AllAdminEntries(), v.entryChanges().powerful, givesRole)
}

func givesRole(e *identity.Entry) bool { return e.Power() != "" }

// DownstreamEntries returns the downstream entries with the SPIFFE ID.
func (v *View) DownstreamEntries(id string) []*identity.Entry {
	return v.powersAfter(v.Before.DownstreamEntries(id), v.entryChanges().powersOf[id], func(e *identity.Entry) bool {
		return e.Downstream
	})
}

// Downstream returns the downstream entry with the SPIFFE ID that lasts longest.
func (v *View) Downstream(id string) (longest *identity.Entry, ok bool) {
	for _, e := range v.DownstreamEntries(id) {
		if longest == nil || !longest.ExpiresAt.IsZero() && !e.Expired(longest.ExpiresAt) {
			longest = e
		}
	}
	return longest, longest != nil
}

// GivenIDs returns the SPIFFE IDs and templates of up to limit entries, in order, if they begin with the text. Those
// that the changes take away are still among them.
func (v *View) GivenIDs(prefix string, limit int) []string {
	all, ids := v.Before.GivenIDs(prefix, limit), v.entryChanges().ids
	first, _ := slices.BinarySearch(ids, prefix)
	for i := first; i < min(len(ids), first+limit) && strings.HasPrefix(ids[i], prefix); i++ {
		all = append(all, ids[i])
	}
	slices.Sort(all)
	return all[:min(len(all), limit)]
}

// Matches reports whether a workload with the sorted selectors has all those of an entry.
func Matches(e *identity.Entry, sel []identity.Selector) bool {
	return !slices.ContainsFunc(e.Selectors, func(s identity.Selector) bool {
		_, has := slices.BinarySearch(sel, s)
		return !has
	})
}

// Match returns the entries whose selectors are all among the sorted sel, the earliest created first.
func (v *View) Match(sel []identity.Selector) []*identity.Entry {
	return v.matchAfter(v.Before.Match(sel), sel, math.MaxInt)
}

// MatchUpTo is Match. Of more than limit entries it may return only some.
func (v *View) MatchUpTo(sel []identity.Selector, limit int) []*identity.Entry {
	return v.matchAfter(v.Before.MatchUpTo(sel, limit), sel, limit)
}

// MatchBoth returns the results of MatchUpTo before and after the changes, from one search in the store.
func (v *View) MatchBoth(sel []identity.Selector, limit int) (before, after []*identity.Entry) {
	before = v.Before.MatchUpTo(sel, limit)
	return before, v.matchAfter(slices.Clip(before), sel, limit)
}

// Excludes is identity.KubeCluster.Excludes for any version of an entry. An update keeps the time of its creation, and
// a cluster's replacement keeps what that excludes, so the stored records decide.
func (v *View) Excludes(cluster string, e *identity.Entry) bool {
	k, ok := v.Before.KubeCluster(cluster)
	if !ok || k.EntriesAfter.IsZero() {
		return false
	}
	stored, ok := v.Before.Entry(e.ID)
	if !ok {
		return false
	}

	version := *e
	version.CreatedAt = stored.CreatedAt
	return k.Excludes(&version)
}

// Reaches reports whether an entry matches a workload with the sorted selectors, and its cluster does not exclude it.
func (v *View) Reaches(e *identity.Entry, sel []identity.Selector) bool {
	return Matches(e, sel) && !v.Excludes(identity.HostingKubeCluster(sel), e)
}

func (v *View) matchAfter(stored []*identity.Entry, sel []identity.Selector, limit int) (after []*identity.Entry) {
	x := v.entryChanges()
	matches := func(e *identity.Entry) bool { return v.Reaches(e, sel) }
	var joining []int // the entries that did not match before
	for _, s := range sel {
		for _, i := range x.byRarest[s] {
			if len(joining) == limit {
				break
			}
			if p := x.put[i]; matches(p.next) && (p.old == nil || !matches(p.old)) {
				joining = append(joining, i)
			}
		}
	}
	slices.Sort(joining)
	var created []*identity.Entry
	for _, i := range joining {
		p := x.put[i]
		if p.old == nil {
			created = append(created, p.next)
			continue
		}
		at, _ := slices.BinarySearchFunc(stored, p.old, func(a, b *identity.Entry) int { // an update keeps its rank
			return cmp.Or(a.CreatedAt.Compare(b.CreatedAt), strings.Compare(a.ID, b.ID))
		})
		stored = slices.Insert(stored, at, p.old)
	}
	for _, e := range stored {
		if next, changed := x.changed[e.ID]; !changed {
			after = append(after, e)
		} else if next != nil && matches(next) {
			after = append(after, next)
		}
	}
	return append(after, created...)
}
