package apply

import (
	"fmt"
	"slices"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/store/overlap"
)

// This file refuses files that narrow an allow or an entry while the owner's wider version would stay. A record in a
// file has no ID, so without --prune the narrowed one is a new record. Its author would believe that the access is
// gone, and it would go on under a record that no file shows.

// maxLeftOver is how many of the records that stay are compared with one new record.
const maxLeftOver = 1000

// narrowing says how to find the wider version of a record.
type narrowing[T any] struct {
	// names returns two names for package overlap, which those of a wider version cover. ok is false for a record that
	// grants nothing.
	names func(*T) (a, b string, ok bool)
	// narrows reports whether next grants a part of what old does. Their names overlap.
	narrows func(next, old *T) bool
	// byHand says that a record without an owner counts too, if it has the same names. Wider ones may be anybody's.
	byHand bool
}

func narrowedEntries() *narrowing[identity.Entry] {
	return &narrowing[identity.Entry]{
		names: func(e *identity.Entry) (string, string, bool) { return e.SPIFFEID, "", true },
		narrows: func(next, old *identity.Entry) bool {
			return next.SPIFFEID == old.SPIFFEID && identity.Subset(old.Selectors, next.Selectors)
		},
	}
}

func narrowedIntentions() *narrowing[identity.Intention] {
	return &narrowing[identity.Intention]{
		names: func(r *identity.Intention) (string, string, bool) {
			return string(r.From), string(r.To), r.Action == identity.Allow
		},
		narrows: func(next, old *identity.Intention) bool {
			within := old.From.Matches(string(next.From)) && old.To.Matches(string(next.To))
			keepsAll := !next.Shadow && intention.Covers(next, old)
			return !old.Shadow && within && intention.SharePort(old, next) && !keepsAll
		},
		byHand: true,
	}
}

func narrowedPolicies() *narrowing[secret.Policy] {
	return &narrowing[secret.Policy]{
		names: func(p *secret.Policy) (string, string, bool) { return p.Prefix, string(p.ID), !p.Deny },
		narrows: func(next, old *secret.Policy) bool {
			coversNames := secret.Covers(old.Prefix, next.Prefix) &&
				(old.Prefix != secret.Root || !secret.Reserved(next.Prefix))
			return coversNames && old.ID.Matches(string(next.ID)) &&
				slices.ContainsFunc(next.Can, func(c secret.Capability) bool { return slices.Contains(old.Can, c) })
		},
	}
}

// refuseNarrowed gives a refusal to each new record that narrows one of left, which are the owner's records that the
// files lack and that stay.
func (m *matcher[T]) refuseNarrowed(left []*T, fresh []*pairing[T]) {
	owner := m.x.options.Owner
	if m.narrowing == nil || len(left) == 0 || (owner == "" && !m.narrowing.byHand) {
		return
	}
	index := overlap.New[*T]()
	for _, r := range left {
		if a, b, ok := m.narrowing.names(r); ok {
			index.Put(overlap.Key{A: a, B: b, ID: m.key(r)}, r)
		}
	}

	for _, p := range fresh {
		next := p.next
		a, b, ok := m.narrowing.names(next)
		if !ok || *manifest.Owner(next) != owner {
			continue
		}
		related, complete := index.Find(a, b, maxLeftOver)
		remedy := fmt.Sprintf("apply all files of owner %s with --prune", owner)
		if owner == "" {
			related = slices.DeleteFunc(related, func(old *T) bool { return m.like(old) != m.like(next) })
			remedy, complete = "delete it first", true
		}
		var stays string
		switch i := slices.IndexFunc(related, func(old *T) bool { return m.narrowing.narrows(next, old) }); {
		case i >= 0:
			stays = fmt.Sprintf("the wider %s (%s) is no longer in the files, but would stay in effect",
				m.file().Noun, prose.Escape(m.nameOf(related[i])))
		case !complete:
			stays = fmt.Sprintf("more than %d related records are not in the files, and a wider one may stay in "+
				"effect", maxLeftOver)
		default:
			continue
		}
		p.warnings = []effects.Warning{{Name: warning.SimilarStays, Refuses: true, Text: located("", fmt.Sprintf(
			"%s. To remove it, %s", stays, remedy))}}
	}
}
