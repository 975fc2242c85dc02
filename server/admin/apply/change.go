package apply

import (
	"cmp"
	"context"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/change/view"
	"countersign.io/countersign/server/change/write"
)

// kind says how the records of one type in a file are paired with the stored ones.
type kind[T any] struct {
	most int // changes in one transaction; 0: only the transaction's own limit
	list func(State) []*T
	// redact removes from a copy of a stored record what no file may have. It is optional.
	redact func(*T)
	// writes returns how the records are changed, with checks that go by run.future.
	writes func(*run) *write.Kind[T]

	// normalize returns a copy in the stored form, without the fields that members set.
	normalize func(*run, *T) (*T, error)
	// key is the record's key in the store. It is empty if the file has none, and the record then gets one of newKeys,
	// which are sorted, by setKey.
	key     func(*T) string
	newKeys func(x *run, n int) []string
	setKey  func(*T, string)
	name    func(*T) string // for people; nil: the key
	// content is equal for records that the store takes for duplicates; with perOwner, only if they have one owner.
	// similar is equal for a record and what is probably an edit of it. Only kinds with newKeys need them.
	content, similar func(*T) string
	perOwner         bool
	// narrowing is set for the kinds whose records can be edited into narrower ones with another identity.
	narrowing *narrowing[T]
	// deniesMore reports whether a denies something that b does not. Only kinds with denies have it.
	deniesMore func(x *run, a, b *T) bool
	// inherit copies to the desired record what the stored one decides.
	inherit func(*run, *pairing[T])
	// deleted says in the audit record what a deleted record was, if its call does. It is optional.
	deleted func(*T) audit.Details
}

// anyKind is a kind for code that treats all alike.
type anyKind interface {
	file() *manifest.Kind
	readAll(State) []any
	inFile(stored any) any
	match(context.Context, *run, []manifest.Record) error
	bind(*run)
}

func (k *kind[T]) file() *manifest.Kind { return manifest.KindOf((*T)(nil)) }

func (k *kind[T]) readAll(st State) (all []any) {
	for _, r := range k.list(st) {
		all = append(all, r)
	}
	return all
}

// inFile returns a stored record as a file would have it.
func (k *kind[T]) inFile(stored any) any {
	r := stored.(*T)
	if r != nil && k.redact != nil {
		r = new(*r)
		k.redact(r)
	}
	return r
}

func (k *kind[T]) nameOf(r *T) string {
	if k.name == nil {
		return k.key(r)
	}
	return k.name(r)
}

// The words for changes, in the order in which they are written. Deletions make room, and free what must be unique.
const (
	deletion = "delete"
	update   = "update"
	creation = "create"
)

// change is the creation, update or deletion of one record.
type change struct {
	*adminv1.RecordChange
	records  view.Change
	key      string
	keyIsNew bool              // the member has chosen it at random
	own      []effects.Warning // of the pairing
	accepts  []string
	details  audit.Details
	write    *write.Change // set by bind
}

func (k *kind[T]) newChange(p *pairing[T]) *change {
	record := cmp.Or(p.next, p.old)
	c := &change{
		records: view.ChangeOf(p.old, p.next), key: k.key(record), own: p.warnings, accepts: p.accepts,
		RecordChange: &adminv1.RecordChange{
			Change: update, Kind: k.file().Name, Key: k.key(record), Name: k.nameOf(record), Place: p.place,
		},
	}
	switch {
	case p.old == nil:
		c.Change = creation
	case p.next == nil:
		if c.Change = deletion; k.deleted != nil {
			c.details = k.deleted(p.old)
		}
	}
	for _, d := range k.file().Compare(k.inFile(p.old), p.next) {
		c.Fields = append(c.Fields, &adminv1.FieldChange{Field: d.Field, Old: d.Old, New: d.New})
	}
	return c
}

// bind connects each change of the kind with its write.
func (k *kind[T]) bind(x *run) {
	writes := k.writes(x)
	for _, c := range x.changes {
		if old, next, ok := view.As[T](c.records); ok {
			c.write = writes.Change(old, next)
		}
	}
}

// where returns the change's place, or for a pruned record what it is.
func (c *change) where() string {
	if c.Place != "" {
		return c.Place
	}
	return "--prune of " + c.Kind + " " + c.Name
}
