package controller

import (
	"cmp"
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

// mirror caches all entries. It lists them through the admin API, and then follows the feed.
type mirror struct {
	admin adminv1.AdminClient
	ours  func(owner string) bool // whether an entry belongs to one of the resources that are followed
	// changed is called, without the lock, for an entry that was added, changed or deleted by anyone but this
	// controller.
	changed func(*identity.Entry)
	// touched is called likewise, and for this controller's own writes too. It is set before the mirror is used.
	touched func(*identity.Entry)
	all     *cached[struct{}]

	mu     sync.Mutex
	listed bool
	// IDs of the entries that changed while a list is being read, which may be behind on them; otherwise nil
	overtaken map[string]struct{}
	byID      map[string]*identity.Entry
	byOwner   map[string]map[string]*identity.Entry // ManagedBy -> ID
	others    templates[*identity.Entry]            // those that are not ours
	own       templates[*identity.Entry]
	// IDs of entries that this controller deleted, until the feed confirms it
	ended map[string]struct{}
	// owners whose entries are being written, with the changes held back meanwhile
	busy map[string][]identity.Change
}

func newMirror(admin adminv1.AdminClient, keep time.Duration, ours func(string) bool,
	changed func(*identity.Entry)) *mirror {
	m := &mirror{admin: admin, ours: ours, changed: changed, busy: map[string][]identity.Change{}}
	m.touched = func(*identity.Entry) {}
	m.all = newCached(keep, m.read)
	m.clear()
	return m
}

func (m *mirror) clear() {
	m.own = templates[*identity.Entry]{}
	m.byID, m.byOwner, m.others, m.ended = map[string]*identity.Entry{}, map[string]map[string]*identity.Entry{},
		templates[*identity.Entry]{}, map[string]struct{}{}
}

func (m *mirror) put(e *identity.Entry) {
	m.drop(e.ID)
	m.byID[e.ID] = e
	if !m.ours(e.ManagedBy) {
		m.others.put(e.SPIFFEID, e.ID, e)
		return
	}
	m.own.put(e.SPIFFEID, e.ID, e)
	if m.byOwner[e.ManagedBy] == nil {
		m.byOwner[e.ManagedBy] = map[string]*identity.Entry{}
	}
	m.byOwner[e.ManagedBy][e.ID] = e
}

func (m *mirror) drop(id string) {
	old := m.byID[id]
	if old == nil {
		return
	}
	delete(m.byID, id)
	if !m.ours(old.ManagedBy) {
		m.others.drop(old.SPIFFEID, id)
		return
	}
	m.own.drop(old.SPIFFEID, id)
	if delete(m.byOwner[old.ManagedBy], id); len(m.byOwner[old.ManagedBy]) == 0 {
		delete(m.byOwner, old.ManagedBy)
	}
}

// applyChanges applies changes from the feed.
func (m *mirror) applyChanges(changes []identity.Change) {
	m.mu.Lock()
	var changed []*identity.Entry
	for _, c := range changes {
		if c.Reset {
			m.all.forget()
		}
		if c.OldEntry != nil || c.NewEntry != nil {
			changed = append(changed, m.applyChange(c)...)
		}
	}
	m.mu.Unlock()
	for _, e := range changed {
		m.changed(e)
		m.touched(e)
	}
}

// applyChange applies one change. Unless it was already known, it returns the entry's old and new versions. The caller
// holds m.mu.
func (m *mirror) applyChange(c identity.Change) (changed []*identity.Entry) {
	for _, e := range []*identity.Entry{c.OldEntry, c.NewEntry} {
		if e == nil {
			continue
		}
		if held, ok := m.busy[e.ManagedBy]; ok { // the response to our own write may still be in flight
			m.busy[e.ManagedBy] = append(held, c)
			return nil
		}
	}
	if e := c.NewEntry; e != nil {
		have := m.byID[e.ID]
		if _, ended := m.ended[e.ID]; ended || have != nil && have.Revision >= e.Revision {
			return nil
		}
		m.overtake(e.ID)
		m.put(e)
		if have != nil {
			changed = append(changed, have)
		}
		return append(changed, e)
	}
	delete(m.ended, c.OldEntry.ID)
	m.overtake(c.OldEntry.ID)
	have := m.byID[c.OldEntry.ID]
	if have == nil {
		return nil
	}
	m.drop(have.ID)
	return append(changed, have)
}

// holdChanges holds back the feed's changes to an owner's entries until done is called. By then the responses to our
// own writes are in the mirror, so they can be distinguished from the writes of others.
func (m *mirror) holdChanges(owner string) (done func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.busy[owner] = nil
	return func() {
		m.mu.Lock()
		held := m.busy[owner]
		delete(m.busy, owner)
		m.mu.Unlock()
		if len(held) > 0 {
			m.applyChanges(held)
		}
	}
}

// fresh lists the entries if the cache may be stale.
func (m *mirror) fresh(ctx context.Context) error {
	_, err := m.all.get(ctx)
	return err
}

// overtake notes that the mirror knows an entry better than a list that is being read. The caller holds m.mu.
func (m *mirror) overtake(id string) {
	if m.overtaken != nil {
		m.overtaken[id] = struct{}{}
	}
}

// read lists the entries once, however many of them change meanwhile. m.all runs one read at a time.
func (m *mirror) read(ctx context.Context) (struct{}, error) {
	m.mu.Lock()
	m.overtaken = map[string]struct{}{}
	m.mu.Unlock()
	all, err := m.list(ctx)
	if err != nil {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.overtaken = nil
		return struct{}{}, err
	}
	m.replace(all)
	return struct{}{}, nil
}

// replace installs a complete list. Entries that changed while it was read stay as the mirror has them.
func (m *mirror) replace(all []*identity.Entry) {
	m.mu.Lock()
	old, ended := m.byID, m.ended
	m.clear()
	all = slices.DeleteFunc(all, func(e *identity.Entry) bool { _, ok := m.overtaken[e.ID]; return ok })
	for id := range m.overtaken {
		if e := old[id]; e != nil {
			all = append(all, e)
		}
		if _, ok := ended[id]; ok {
			m.ended[id] = struct{}{}
		}
	}
	m.overtaken = nil
	var changed []*identity.Entry
	for _, e := range all {
		have := old[e.ID]
		delete(old, e.ID)
		m.put(e)
		if have != nil && have.Revision == e.Revision {
			continue
		}
		if have != nil {
			changed = append(changed, have)
		}
		changed = append(changed, e)
	}
	changed = slices.AppendSeq(changed, maps.Values(old)) // these are gone
	// The first list is no change. An entry in it may lack its resource only because the members were restored into a
	// new kube cluster, so it must stay.
	if !m.listed {
		m.listed, changed = true, nil
	}
	m.mu.Unlock()
	for _, e := range changed {
		m.changed(e)
		m.touched(e)
	}
}

func (m *mirror) list(ctx context.Context) ([]*identity.Entry, error) {
	var out []*identity.Entry
	for page := (&adminv1.ListRequest{PageSize: 1000}); ; {
		res, err := m.admin.ListEntries(ctx, page)
		if err != nil {
			return nil, fmt.Errorf("listing the entries: %w", api.FromStatus(err))
		}
		for _, w := range res.Entries {
			e, err := api.EntryFromWire(w)
			if err != nil {
				return nil, fmt.Errorf("listing the entries: entry %s: %w", w.Id, err)
			}
			e.CreatedAt = api.TimeFromWire(w.CreatedAt)
			out = append(out, e)
		}
		if page.PageToken = res.NextPageToken; page.PageToken == "" {
			return out, nil
		}
	}
}

// of are the entries of an owner, by ID.
func (m *mirror) of(owner string) []*identity.Entry {
	m.mu.Lock()
	defer m.mu.Unlock()
	out := slices.Collect(maps.Values(m.byOwner[owner]))
	slices.SortFunc(out, func(a, b *identity.Entry) int { return strings.Compare(a.ID, b.ID) })
	return out
}

// owners returns those of our owners that have entries and begin with the prefix, in no order.
func (m *mirror) owners(prefix string) (out []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for owner := range m.byOwner {
		if strings.HasPrefix(owner, prefix) {
			out = append(out, owner)
		}
	}
	return out
}

// foreign returns the entries that are not ours and that f accepts, the oldest first.
func (m *mirror) foreign(f func(*identity.Entry) bool) (out []*identity.Entry) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.byID {
		if f(e) && !m.ours(e.ManagedBy) {
			out = append(out, e)
		}
	}
	slices.SortFunc(out, compareAge)
	return out
}

func compareAge(a, b *identity.Entry) int {
	return cmp.Or(a.CreatedAt.Compare(b.CreatedAt), strings.Compare(a.ID, b.ID))
}

// has reports whether there is an entry, whoever made it, that gives the same ID to the same pods.
func (m *mirror) has(e *adminv1.Entry) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, have := range m.byID {
		if have.SPIFFEID == e.SpiffeId && slices.Equal(api.SelectorsToWire(have.Selectors), e.Selectors) {
			return true
		}
	}
	return false
}

// recordWrite records an entry that this controller has just written.
func (m *mirror) recordWrite(e *identity.Entry) {
	m.mu.Lock()
	old := m.byID[e.ID]
	m.overtake(e.ID)
	m.put(e)
	m.mu.Unlock()
	if m.touched(e); old != nil {
		m.touched(old)
	}
}

func (m *mirror) recordDelete(id string) {
	m.mu.Lock()
	old := m.byID[id]
	m.overtake(id)
	m.drop(id)
	m.ended[id] = struct{}{}
	m.mu.Unlock()
	if old != nil {
		m.touched(old)
	}
}

// overlapping returns the entries that could yield one of the template's IDs, the oldest first. It omits those of this
// cluster's WorkloadIdentities.
func (m *mirror) overlapping(template string) []*identity.Entry {
	m.mu.Lock()
	defer m.mu.Unlock()
	var out []*identity.Entry
	m.others.overlapping(template, func(e *identity.Entry) { out = append(out, e) })
	slices.SortFunc(out, func(a, b *identity.Entry) int { return a.CreatedAt.Compare(b.CreatedAt) })
	return out
}

// within returns all entries that could yield an ID which the pattern matches, in no order.
func (m *mirror) within(p identity.Pattern) (out []*identity.Entry) {
	m.mu.Lock()
	defer m.mu.Unlock()
	add := func(e *identity.Entry) {
		if isLive(e) {
			out = append(out, e)
		}
	}
	m.others.within(p, add)
	m.own.within(p, add)
	return out
}
