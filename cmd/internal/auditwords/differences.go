package auditwords

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/audit"
)

// This file says what a change did to its record.

// maxValue is how many characters of a field's value a difference shows.
const maxValue = 200

// Differences says which fields a change has set, changed or removed, as in `x509_ttl: "1h" -> "2h"`. For a creation or
// a deletion it lists all fields. If the versions are missing or equal, it lists the event's other details.
func Differences(e *audit.Event) []string {
	before, beforeOK := readVersion(e.Details.Get(audit.BeforeKey))
	after, afterOK := readVersion(e.Details.Get(audit.AfterKey))
	switch {
	case !beforeOK || !afterOK:
		return append(unreadVersions(e), otherDetails(e)...)
	case before.fields == nil && after.fields == nil:
		return otherDetails(e)
	case after.fields == nil:
		return before.all()
	case before.fields == nil && strings.HasPrefix(string(e.Action), "admin.create_"):
		return after.all()
	case before.fields == nil: // verbs such as "set" and "add" also stand for an update
		return append([]string{"(new)"}, after.all()...)
	}

	var differences []string
	names := slices.Concat(slices.Collect(maps.Keys(before.fields)), slices.Collect(maps.Keys(after.fields)))
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		if old, next := string(before.fields[name]), string(after.fields[name]); old != next {
			differences = append(differences, Quote(name)+": "+difference(old, next))
		}
	}

	if names := e.Details.Get(audit.ChangedHeadersKey); names != "" {
		differences = append(differences, "http: changed the value of "+Quote(names))
	}

	switch {
	case len(after.redacted) > 0:
		return append(differences, "(cannot compare all of "+Quote(strings.Join(after.redacted, ","))+")")
	case len(differences) == 0:
		return append([]string{"(no field changed)"}, otherDetails(e)...)
	}
	return differences
}

// difference compares two values in JSON. Long ones often begin alike, so it names the items in which lists differ.
func difference(old, next string) string {
	if shortValue(old) == cmp.Or(old, unset) && shortValue(next) == cmp.Or(next, unset) {
		return shortValue(old) + " -> " + shortValue(next)
	}

	var words []string
	if added := itemsOnlyIn(next, old); added != "" {
		words = append(words, "added "+shortValue(added))
	}
	if removed := itemsOnlyIn(old, next); removed != "" {
		words = append(words, "removed "+shortValue(removed))
	}
	return cmp.Or(strings.Join(words, ", "), "changed (too long to show)")
}

// itemsOnlyIn returns the items of a list that another lacks, as a list. It is empty if there are none.
func itemsOnlyIn(list, other string) string {
	var items, others []json.RawMessage
	_ = json.Unmarshal([]byte(list), &items) // what is no list has no items
	_ = json.Unmarshal([]byte(other), &others)

	var only []string
	for _, item := range items {
		if !slices.ContainsFunc(others, func(o json.RawMessage) bool { return slices.Equal(o, item) }) {
			only = append(only, string(item))
		}
	}
	if len(only) == 0 {
		return ""
	}
	return "[" + strings.Join(only, ",") + "]"
}

// unreadVersions shows the versions of an event in which one is withheld or cut off.
func unreadVersions(e *audit.Event) (words []string) {
	for _, key := range []string{audit.BeforeKey, audit.AfterKey} {
		if value := e.Details.Get(key); value != "" {
			words = append(words, key+": "+shortValue(value))
		}
	}
	return words
}

// otherDetails leaves out the versions, and the login user, whom the sentence names.
func otherDetails(e *audit.Event) (words []string) {
	for _, d := range e.Details {
		if d.Key != audit.BeforeKey && d.Key != audit.AfterKey && d.Key != audit.LoginUIDKey {
			words = append(words, fmt.Sprintf("%s=%q", d.Key, d.Value))
		}
	}
	return words
}

// version is the one record in a detail. Its fields are nil if the event lacks that detail.
type version struct {
	fields   map[string]json.RawMessage
	redacted []string
}

func readVersion(text string) (v version, ok bool) {
	if text == "" {
		return v, true
	}
	var lists map[string]json.RawMessage
	if json.Unmarshal([]byte(text), &lists) != nil {
		return v, false
	}

	for _, list := range lists {
		var records []map[string]json.RawMessage
		if json.Unmarshal(list, &records) == nil && len(records) == 1 {
			v.fields = records[0]
		} else if json.Unmarshal(list, &v.redacted) != nil {
			return v, false
		}
	}
	return v, v.fields != nil
}

func (v version) all() (words []string) {
	for _, name := range slices.Sorted(maps.Keys(v.fields)) {
		words = append(words, Quote(name)+": "+shortValue(string(v.fields[name])))
	}
	return words
}

const unset = "unset"

func shortValue(value string) string {
	if short := fmt.Sprintf("%.*s", maxValue, value); short != value {
		return short + "..."
	}
	return cmp.Or(value, unset)
}
