// Package entryfields tests that code which lists the fields of identity.Entry has left none out by accident.
//
// It finds the fields by reflection, so a new field fails each such test until the code handles it, or the test exempts
// it with a reason. "A field of an entry" in docs/dev/EXTENDING.md lists the places.
package entryfields

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

// Exempt gives the reasons why a list lacks some fields. A key has one or more names of fields, separated by spaces.
type Exempt map[string]string

// NotSent is a key of Exempt for the fields that only the store has, and NotSentReason is its reason.
const (
	NotSent       = "PowerSince Generation PowerGeneration"
	NotSentReason = "the store sets them, and the API does not send them"
)

// Observed fails the test for each field that is not exempt, and whose change does not alter what observe returns.
func Observed(t *testing.T, exempt Exempt, observe func(*identity.Entry) any) {
	t.Helper()
	Noticed(t, exempt, func(before, after *identity.Entry) bool {
		return !reflect.DeepEqual(observe(before), observe(after))
	})
}

// Noticed fails the test for each field that is not exempt, and for whose change notices returns false. The two entries
// differ in that field only. Some fields matter only in an admin's entry, so it tries one with a role and one without.
func Noticed(t *testing.T, exempt Exempt, notices func(before, after *identity.Entry) bool) {
	t.Helper()
	Covered(t, exempt, func(field reflect.StructField) bool {
		return slices.ContainsFunc([]identity.AdminRole{"", identity.AdminReader}, func(role identity.AdminRole) bool {
			before, after := Plain(), Plain()
			before.AdminRole, after.AdminRole = role, role
			reflect.ValueOf(after).Elem().FieldByIndex(field.Index).Set(otherValue(t, field))
			return notices(before, after)
		})
	})
}

// Covered fails the test for each field that is neither covered nor exempt, and for each exemption that is outdated.
func Covered(t *testing.T, exempt Exempt, covers func(reflect.StructField) bool) {
	t.Helper()
	for _, problem := range problems(exempt, covers) {
		t.Errorf(`%s (see "A field of an entry" in docs/dev/EXTENDING.md)`, problem)
	}
}

func problems(exempt Exempt, covers func(reflect.StructField) bool) (found []string) {
	entry, isExempt := reflect.TypeFor[identity.Entry](), map[string]bool{}
	for names, reason := range exempt {
		for _, name := range strings.Fields(names) {
			isExempt[name] = true
			if _, exists := entry.FieldByName(name); !exists {
				found = append(found, fmt.Sprintf("%s is exempt, but an entry has no such field", name))
			} else if reason == "" {
				found = append(found, fmt.Sprintf("%s is exempt without a reason", name))
			}
		}
	}

	for _, field := range reflect.VisibleFields(entry) {
		switch covered := covers(field); {
		case covered && isExempt[field.Name]:
			found = append(found, fmt.Sprintf("%s is covered, so remove its exemption", field.Name))
		case !covered && !isExempt[field.Name]:
			found = append(found, fmt.Sprintf("%s is not covered: handle it, or exempt it with a reason", field.Name))
		}
	}
	return found
}

// Plain returns a valid entry of the trust domain example.org that has only the required fields.
func Plain() *identity.Entry {
	return &identity.Entry{
		ID: "plain", SPIFFEID: "spiffe://example.org/web",
		Selectors: []identity.Selector{"k8s:cluster:main", "k8s:ns:shop"},
	}
}

// otherValue returns a value that the field has in none of the entries that Noticed starts from.
func otherValue(t *testing.T, field reflect.StructField) reflect.Value {
	t.Helper()
	byName := map[string]any{
		"SPIFFEID":    "spiffe://example.org/other",
		"Selectors":   []identity.Selector{"k8s:cluster:main", "k8s:ns:other"},
		"AdminRole":   identity.AdminOperator,
		"KeepDefault": identity.DefaultLast,
		"IPAddresses": []string{"192.0.2.1"},
		"JWTClaims":   []string{"team=other"},
	}
	if value, ok := byName[field.Name]; ok {
		return reflect.ValueOf(value)
	}

	for _, value := range []any{
		"other", []string{"other"}, true, uint64(7), 7 * time.Minute, time.Date(2200, 1, 1, 0, 0, 0, 0, time.UTC),
	} {
		if reflect.TypeOf(value) == field.Type {
			return reflect.ValueOf(value)
		}
	}
	t.Fatalf("%s has the new type %v: add a value to otherValue in package entryfields", field.Name, field.Type)
	return reflect.Value{}
}
