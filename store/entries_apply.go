package store

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

type updateEntryData struct {
	Entry      identity.Entry `json:"entry"`
	IfRevision uint64         `json:"if_revision,omitempty"` // 0: any
}

// entryRecord is an entry with the index of the command that created it, which orders a workload's entries.
type entryRecord struct {
	Created uint64 `json:"created"`
	identity.Entry
}

func (a *applier) createEntry(e *identity.Entry) (any, error) {
	r := &entryRecord{Created: a.index, Entry: *e}
	r.CreatedAt, r.ExpiresAt, r.Revision = a.now, e.ExpiresAt.UTC(), a.index
	a.setPowerSince(&r.Entry, nil)
	a.setEntryGenerations(&r.Entry, nil)
	if err := errors.Join(r.check(), a.checkEntryLevel(e),
		a.checkRoleBegins(r.AdminScope, r.PowerGeneration)); err != nil {
		return nil, err
	}
	if entryTable.has(a.state, r.ID) {
		return nil, fmt.Errorf("%w: entry %s. Choose another ID, or update the existing record",
			identity.ErrExists, r.ID)
	}
	if err := a.checkRule(&r.Entry); err != nil {
		return nil, err
	}
	entryTable.in(a.state).FillPercent = 0.9 // new IDs sort last, so a split page gets no more keys
	if err := entryTable.put(a, r); err != nil {
		return nil, err
	}
	if err := a.indexEntry(r); err != nil {
		return nil, err
	}
	a.changed(change{putEntry: r})
	return &r.Entry, nil
}

// setPowerSince overrides the proposer's PowerSince. The field stays zero at levels at which some member would not
// store it.
func (a *applier) setPowerSince(e, old *identity.Entry) {
	switch {
	case a.level >= level3:
		e.Since(old, a.now)
	case a.level < level2 || e.Power() == "":
		e.PowerSince = time.Time{}
	case old != nil && old.SPIFFEID == e.SPIFFEID && old.Power().Includes(e.Power()):
		e.PowerSince = old.PowerSince
	default:
		e.PowerSince = a.now
	}
}

func (a *applier) checkEntryLevel(e *identity.Entry) error {
	level, what := needOfEntry(e)
	return needLevel(a.level, level, what)
}

func (a *applier) checkRule(e *identity.Entry) error {
	if owner := a.rules.Owner(e); owner != "" && owner != e.ID {
		return fmt.Errorf("%w: entry %s has the same selectors and the same SPIFFE ID (%s). Update that entry instead",
			identity.ErrExists, owner, e.SPIFFEID)
	}
	return nil
}

func (a *applier) entry(id string) (*entryRecord, error) {
	r, err := entryTable.get(a.state, id)
	if err == nil && r == nil {
		err = fmt.Errorf("%w: entry %s. To list the entries, run: `countersign entry list`", identity.ErrNotFound, id)
	}
	return r, err
}

// updateEntry keeps the entry's creation time and its rank among a workload's entries. An update that changes nothing
// keeps the revision too, so agents are not notified.
func (a *applier) updateEntry(d *updateEntryData) (any, error) {
	old, err := a.entry(d.Entry.ID)
	if err != nil {
		return nil, err
	}
	if d.IfRevision != 0 && d.IfRevision != old.Revision {
		return nil, fmt.Errorf("%w: entry %s was changed by someone else (its revision is %d, not %d). "+
			"Review the change and try again", identity.ErrPrecondition, old.ID, old.Revision, d.IfRevision)
	}
	r := &entryRecord{Created: old.Created, Entry: d.Entry}
	r.CreatedAt, r.ExpiresAt, r.Revision = old.CreatedAt, d.Entry.ExpiresAt.UTC(), old.Revision
	a.setPowerSince(&r.Entry, &old.Entry)
	a.setEntryGenerations(&r.Entry, &old.Entry)
	if err := errors.Join(r.check(), a.checkEntryLevel(&d.Entry),
		a.checkRoleBegins(r.AdminScope, r.PowerGeneration)); err != nil {
		return nil, err
	}
	if err := a.checkRule(&r.Entry); err != nil {
		return nil, err
	}
	if same(r, old) {
		return &old.Entry, nil
	}
	r.Revision = a.index
	if err := entryTable.put(a, r); err != nil {
		return nil, err
	}
	if err := errors.Join(a.unindexEntry(old), a.indexEntry(r)); err != nil {
		return nil, err
	}
	a.changed(change{putEntry: r})
	return &r.Entry, nil
}

// same reports whether two values have the same stored form.
func same(a, b any) bool {
	x, errX := json.Marshal(a)
	y, errY := json.Marshal(b)
	return errX == nil && errY == nil && bytes.Equal(x, y)
}

func (a *applier) deleteEntryByID(d *keyData) (any, error) {
	r, err := a.entry(d.Key)
	if err != nil {
		return nil, err
	}
	return nil, a.removeEntry(r)
}

func (a *applier) removeEntry(r *entryRecord) error {
	if err := errors.Join(entryTable.delete(a, r.ID), a.unindexEntry(r)); err != nil {
		return err
	}
	a.changed(change{deleteEntry: r.ID})
	return nil
}

// check enforces the invariants that the tables rely on. It must not change within a command version.
func (r *entryRecord) check() error {
	if err := checkKey("entry ID", r.ID); err != nil {
		return err
	}
	if len(r.Selectors) == 0 || !slices.IsSorted(r.Selectors) ||
		len(slices.Compact(slices.Clone(r.Selectors))) != len(r.Selectors) {
		return fmt.Errorf("%w: entry %s has unsorted or duplicate selectors", identity.ErrInvalid, r.ID)
	}
	return nil
}

func (a *applier) indexEntry(r *entryRecord) error {
	a.rules.Add(&r.Entry)
	a.onRollback(func() { a.rules.Remove(&r.Entry) })
	if r.ExpiresAt.IsZero() {
		return nil
	}
	return a.expiry().Put(expiryKey(r.ExpiresAt, kindEntry, r.ID), nil)
}

func (a *applier) unindexEntry(r *entryRecord) error {
	a.rules.Remove(&r.Entry)
	a.onRollback(func() { a.rules.Add(&r.Entry) })
	if r.ExpiresAt.IsZero() {
		return nil
	}
	return a.expiry().Delete(expiryKey(r.ExpiresAt, kindEntry, r.ID))
}

// needOfEntry returns the level that an entry needs, and the reason. The text is part of commands' results, so it must
// not change.
func needOfEntry(e *identity.Entry) (uint32, string) {
	level := levelOfEntry(e)
	if e.AdminScope != "" {
		return level, "an entry with a role in a scope"
	}
	if e.NamesProvider() {
		return level, "an entry for the tokens of an identity provider"
	}
	if e.NamesMachine() {
		return level, "an entry for a label of agents, for cloud instances or for a TPM"
	}
	if e.NamesContainerOrGroup() {
		return level, "an entry for containers or supplementary groups"
	}
	if e.AdminRole == identity.AdminOnCall {
		return level, "an entry with the role on-call"
	}
	if e.HasJWTOptions() {
		return level, "an entry with JWT claims or unique JWTs"
	}
	if ownedPower(e) {
		return level, "a managed admin or downstream entry"
	}
	if e.KeepDefault != "" {
		return level, "an entry that keeps the default ID"
	}
	if e.HasSubject() {
		return level, "an entry with a common name or IP addresses"
	}
	return level, "a downstream entry, an admin's role, a managed entry, or a selector of labels or owners,"
}

func ownedPower(e *identity.Entry) bool {
	return e.Powerful() && e.ManagedBy != "" && !identity.ByController(e.ManagedBy)
}

func levelOfEntry(e *identity.Entry) uint32 {
	if e.Generation != 0 || e.PowerGeneration != 0 || e.AdminScope != "" {
		return level5
	}
	if e.NamesMachine() || ownedPower(e) {
		return level4
	}
	if e.AdminRole == identity.AdminOnCall || e.NamesProvider() || e.HasJWTOptions() {
		return level4
	}
	if e.NamesContainerOrGroup() {
		return level4
	}
	if e.KeepDefault != "" || e.HasSubject() {
		return level3
	}
	if e.Downstream || e.AdminRole != "" || !e.PowerSince.IsZero() || e.ManagedBy != "" ||
		slices.ContainsFunc(e.Selectors, identity.Selector.Fact) {
		return level2
	}
	return 1
}

func (l *loader) reindexEntry(r *entryRecord) error {
	if owner := l.rules.Owner(&r.Entry); owner != "" {
		return fmt.Errorf("entry %s duplicates entry %s", r.ID, owner)
	}
	l.rules.Add(&r.Entry)
	if !r.ExpiresAt.IsZero() {
		l.expiry[string(expiryKey(r.ExpiresAt, kindEntry, r.ID))] = ""
	}
	return nil
}
