package apply

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/store/txn"
)

// pairing is a record of the files with the stored one that it stands for.
type pairing[T any] struct {
	old, next *T // old is nil for a new record, and next for one that is deleted
	place     string
	revision  uint64 // that the file requires of old; 0: any
	accepts   []string
	warnings  []effects.Warning
}

// matcher pairs the records of one kind.
type matcher[T any] struct {
	*kind[T]
	x       *run
	stored  []*T          // those that the caller may see
	byKey   map[string]*T // all
	claimed map[*T]string // the stored records that the files mention, with the place, or that are pruned
	pairs   []*pairing[T]
}

var errTooManyChanges = fmt.Errorf("%w: too much to apply at once (the limit is %d changes). Apply the changes in "+
	"smaller parts", identity.ErrInvalid, txn.MaxSteps)

// match adds the changes of one kind to the run. It counts them first, because a change costs much more than a pair.
func (k *kind[T]) match(ctx context.Context, x *run, records []manifest.Record) error {
	m := &matcher[T]{kind: k, x: x, byKey: map[string]*T{}, claimed: map[*T]string{}}
	for _, v := range x.present[k.file()] {
		r := v.(*T)
		if m.byKey[k.key(r)] = r; x.sees(r) {
			m.stored = append(m.stored, r)
		}
	}
	if err := m.byKeys(ctx, records); err != nil {
		return err
	}
	m.byContent()
	m.leftOver()
	var changed []*pairing[T]
	for _, p := range m.pairs {
		if err := ctx.Err(); err != nil {
			return err
		}
		x.listed = append(x.listed, cmp.Or(p.next, p.old))
		if p.next != nil {
			x.wanted = append(x.wanted, p.next)
		}
		if m.settle(p) {
			changed = append(changed, p)
		}
	}
	if err := m.admit(len(changed)); err != nil {
		return err
	}

	var keyless []*change
	for _, p := range changed {
		if err := ctx.Err(); err != nil {
			return err
		}
		c := k.newChange(p)
		x.changes = append(x.changes, c)
		if c.key == "" {
			keyless = append(keyless, c)
		}
	}
	if len(keyless) > 0 {
		for i, key := range k.newKeys(x, len(keyless)) {
			c := keyless[i]
			c.key, c.keyIsNew, x.keyed = key, true, append(x.keyed, c)
			k.setKey(c.records.New.(*T), key)
		}
	}
	for _, p := range m.pairs {
		if e, ok := any(p.next).(*identity.Entry); ok && e != nil && len(p.accepts) > 0 {
			x.entryAccepts[e.ID] = p.accepts
		}
	}
	m.listUnlisted()
	return nil
}

// admit refuses n more changes if they would not fit into the transaction or the member's memory.
func (m *matcher[T]) admit(n int) error {
	x := m.x
	if m.most > 0 && n > m.most {
		advice := "Make the changes in smaller parts"
		if x.options.Prune { // each part would delete the records of the others
			advice += ", without --prune"
		}
		x.faultf("", "%d %s would change, but the limit is %d at once. %s", n, m.file().Name, m.most, advice)
		return x.refusal()
	}
	if len(x.changes)+n > txn.MaxSteps {
		return errTooManyChanges
	}
	return x.memory.grow(int64(n) * changeCost)
}

// listUnlisted reports the stored records that stay although the files do not have them.
func (m *matcher[T]) listUnlisted() {
	for _, r := range m.stored {
		if _, claimed := m.claimed[r]; m.x.options.Unlisted && !claimed && !manifest.Expired(r, m.x.now) {
			m.x.unlisted = append(m.x.unlisted, &adminv1.UnlistedRecord{
				Kind: m.file().Name, Name: m.nameOf(r), Key: m.key(r), Owner: *manifest.Owner(r),
			})
		}
	}
}

// byKeys normalizes the records, and pairs those that name a stored one.
func (m *matcher[T]) byKeys(ctx context.Context, records []manifest.Record) error {
	x, said := m.x, map[string]string{}
	live := 0 // each of these records is a creation, unless it takes a stored one for itself
	for _, r := range records {
		if err := ctx.Err(); err != nil {
			return err
		}
		value, ok := r.Value.(*T)
		if !ok {
			continue
		}
		p := &pairing[T]{place: r.Place, revision: manifest.Revision(value), accepts: r.Accept}
		for _, name := range r.Accept {
			if !slices.Contains(warning.Names(), warning.Name(name)) {
				x.faultf(r.Place, "unknown warning name %.80q. See docs/reference/warnings.md for the names", name)
			}
		}
		if !r.Delete {
			if p.next = m.desired(value, r.Place); p.next == nil {
				continue
			}
			value = p.next
		}
		names := []string{m.key(value)}
		if m.content != nil && !r.Delete && !manifest.Expired(value, x.now) {
			names = append(names, m.contentOf(value, *manifest.Owner(value)))
		}
		if i := slices.IndexFunc(names, func(name string) bool { return said[name] != "" }); i >= 0 {
			x.faultf(r.Place, "%s defines the same %s. Remove one of the two definitions",
				said[names[i]], m.file().Noun)
			continue
		}
		for _, name := range names {
			if name != "" {
				said[name] = cmp.Or(r.Place, "another record")
			}
		}
		if p.old = m.byKey[m.key(value)]; p.old != nil && !x.sees(p.old) {
			x.denied = true
			x.faultf(r.Place,
				"the name of %s %.80q is already used outside your scopes. Choose another name",
				m.file().Noun, m.key(value))
			continue
		} else if p.old != nil {
			m.claimed[p.old] = r.Place
		} else if r.Delete {
			x.warnf(warning.NothingToDelete, r.Place, r.Accept,
				"there is no %s %.80q to delete", m.file().Noun, m.key(value))
			continue
		}
		m.pairs = append(m.pairs, p)
		if !r.Delete && !manifest.Expired(value, x.now) {
			live++
		}
		if len(x.changes)+live-len(m.stored) > txn.MaxSteps {
			return errTooManyChanges
		}
	}
	return nil
}

// desired returns a normalized copy of a record, with the owner that is asked for; nil if it is left out.
func (m *matcher[T]) desired(value *T, place string) *T {
	x, named := m.x, *manifest.Owner(value)
	switch {
	case x.options.Owner != "" && identity.ByController(named):
		x.skipped++
		return nil
	case x.options.Owner != "" && named != "" && named != x.options.Owner && named != x.options.TakeFrom:
		x.faultf(place, "the record's managed_by is %.80q, but --owner is %s. Remove managed_by, or the whole "+
			"record, from the file",
			named, x.options.Owner)
		return nil
	}
	next, err := m.normalize(x, value)
	if err = cmp.Or(err, identity.CheckManagedBy(named)); err != nil {
		x.fault(place, err)
		return nil
	}
	*manifest.Owner(next) = cmp.Or(x.options.Owner, named)
	return next
}

// contentOf is equal for records that the store takes for duplicates.
func (m *matcher[T]) contentOf(r *T, owner string) string {
	if !m.perOwner {
		owner = ""
	}
	return "\n" + owner + "\n" + m.content(r) // no key has a line break
}

// byContent pairs the remaining records with stored ones that say the same.
func (m *matcher[T]) byContent() {
	if m.content == nil {
		return
	}
	x, twins, ofAnyOwner := m.x, map[string]*T{}, map[string]*T{}
	for _, r := range m.stored {
		if _, claimed := m.claimed[r]; claimed || m.perOwner && manifest.Expired(r, x.now) {
			continue
		}
		owner := *manifest.Owner(r)
		if twins[m.contentOf(r, owner)] = r; !identity.ByController(owner) {
			ofAnyOwner[m.contentOf(r, "")] = r
		}
	}
	pair := func(find func(next *T) *T) {
		for _, p := range m.pairs {
			if p.old != nil || manifest.Expired(p.next, x.now) { // an expired one must not end its live twin
				continue
			}
			if twin := find(p.next); twin != nil {
				if _, claimed := m.claimed[twin]; !claimed {
					p.old, p.revision, m.claimed[twin] = twin, 0, p.place
				}
			}
		}
	}
	pair(func(next *T) *T { return twins[m.contentOf(next, *manifest.Owner(next))] })
	switch {
	case !m.perOwner || x.options.IgnoreOwners:
	case x.options.Owner != "":
		pair(func(next *T) *T { return twins[m.contentOf(next, x.options.TakeFrom)] })
		pair(func(next *T) *T { return twins[m.contentOf(next, "")] })
	default:
		pair(func(next *T) *T {
			if *manifest.Owner(next) != "" {
				return nil
			}
			return ofAnyOwner[m.contentOf(next, "")]
		})
	}
}

// leftOver prunes the owner's records that the files do not mention. If exactly one of those resembles exactly one new
// record, that is an edit, and the record is updated in place. A similar record that stays gets a warning.
func (m *matcher[T]) leftOver() {
	x := m.x
	var pruned, left []*T
	prunedLike, staysLike := map[string][]*T{}, map[string]*T{}
	for _, r := range m.stored {
		owner := *manifest.Owner(r)
		if manifest.Expired(r, x.now) || owner != "" && owner != x.options.Owner {
			continue
		}
		if owner != "" {
			x.owned = append(x.owned, r)
		}
		if _, claimed := m.claimed[r]; claimed {
			continue
		}
		if like := m.like(r); x.options.Prune && owner != "" {
			pruned, prunedLike[like] = append(pruned, r), append(prunedLike[like], r)
		} else {
			staysLike[like] = r
			if owner == x.options.Owner {
				left = append(left, r)
			}
		}
	}
	isNew := func(p *pairing[T]) bool { return p.old == nil && !manifest.Expired(p.next, x.now) }
	var fresh []*pairing[T]
	newLike := map[string]int{}
	for _, p := range m.pairs {
		if isNew(p) {
			fresh = append(fresh, p)
			newLike[m.like(p.next)]++
		}
	}
	for _, p := range m.pairs {
		if !isNew(p) || m.similar == nil || m.key(p.next) != "" { // a key of its own says that it is another record
			continue
		}
		like := m.like(p.next)
		if olds := prunedLike[like]; len(olds) == 1 && newLike[like] == 1 {
			p.old, m.claimed[olds[0]] = olds[0], p.place
		} else if r := staysLike[like]; r != nil {
			p.warnings = []effects.Warning{{Name: warning.SimilarStays, Text: located("", fmt.Sprintf(
				"the similar %s %s (%s) is kept beside this new one. If you meant to replace it, delete it, or give "+
					"both an --owner and use --prune", m.file().Noun, m.key(r), prose.Escape(m.name(r))))}}
		}
	}
	m.refuseNarrowed(left, fresh)
	for _, r := range pruned {
		if _, claimed := m.claimed[r]; !claimed {
			m.pairs, m.claimed[r], x.pruned = append(m.pairs, &pairing[T]{old: r}), "", append(x.pruned, r)
		}
	}
}

func (m *matcher[T]) like(r *T) string {
	if m.similar == nil {
		return ""
	}
	return m.similar(r)
}

// settle completes a pair, and reports whether it is a change that may be made.
func (m *matcher[T]) settle(p *pairing[T]) bool {
	x, noun := m.x, m.file().Noun
	if m.deniesMore != nil && p.old != nil && p.next != nil && m.keepsDeny(p) {
		return false
	}
	if p.next != nil && manifest.Expired(p.next, x.now) {
		x.warnf(warning.Expired, p.place, p.accepts,
			"this %s has expired, so it is treated as absent. Remove it from the file", noun)
		if p.next = nil; p.old == nil || manifest.Expired(p.old, x.now) {
			return false
		}
	}
	if p.old == nil {
		if p.revision != 0 {
			x.faultf(p.place, "this %s was deleted after the file was written, or comes from another cluster. Remove "+
				"it from the file, or remove its \"revision\" field to create it", noun)
		}
		return p.revision == 0
	}
	has, asked := *manifest.Owner(p.old), x.options.Owner
	if p.next != nil {
		asked = *manifest.Owner(p.next)
		if *manifest.Owner(p.next) = cmp.Or(asked, has); m.inherit != nil {
			m.inherit(x, p)
		}
		if len(m.file().Compare(m.inFile(p.old), p.next)) == 0 {
			x.unchanged++
			return false
		}
	}
	switch revision := manifest.Revision(p.old); {
	case p.revision != 0 && p.revision != revision:
		x.faultf(p.place, "%s %s was changed after the file was written (it is at revision %d, not %d). List it "+
			"again to update the file, or remove \"revision\" from the file to overwrite the change",
			noun, m.key(p.old), revision, p.revision)
	case has == "" || x.options.IgnoreOwners:
		return true
	case identity.ByController(has):
		x.faultf(p.place, "%s %s is managed by %s. Change that resource instead", noun, m.key(p.old), has)
	case has != asked && has != x.options.TakeFrom:
		x.faultf(p.place, "%s %s belongs to %s (its managed_by). Change it in that owner's files and apply with "+
			"--owner %[3]s, or take it over with --take-from %[3]s",
			noun, m.key(p.old), has)
	default:
		return true
	}
	return false
}

// keepsDeny protects a deny that was made by hand, which is one without an owner, and reports whether the pair is
// skipped. Refusing the files instead would keep every allow open that they withdraw.
func (m *matcher[T]) keepsDeny(p *pairing[T]) bool {
	x, has := m.x, *manifest.Owner(p.old)
	lifts, adds := m.deniesMore(x, p.old, p.next), m.deniesMore(x, p.next, p.old)
	switch {
	case x.options.IgnoreOwners: // these records are themselves edits by hand
		if has != "" && adds {
			x.faultf(p.place, "%s %s is managed by %s, which would lift this deny again. To create a deny that "+
				"lasts, remove id, revision and managed_by from the record", m.file().Noun, m.key(p.old), has)
		}
		return has != "" && adds
	case has != "" || !lifts:
		return false
	case adds, slices.Contains(slices.Concat(x.accepts, p.accepts), string(warning.DenyLifted)):
		p.warnings = append(p.warnings, effects.Warning{Name: warning.DenyLifted, Refuses: true, Text: "this record " +
			"replaces a deny that has no owner, and denies less in part. Repeat all that the stored deny covers"})
		return false
	}
	x.warnf(warning.AllowOverridden, p.place, p.accepts, "this %s is skipped, because it would lift the deny %s, "+
		"which has no owner. If the deny should go, delete it and apply again",
		m.file().Noun, prose.Escape(m.key(p.old)))
	x.unchanged++
	return true
}
