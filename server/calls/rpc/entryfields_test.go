package rpc

import (
	"strings"
	"testing"

	"countersign.io/countersign/api"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/identitytest/entryfields"
)

func TestEveryEntryFieldIsAudited(t *testing.T) {
	entryfields.Observed(t, entryfields.Exempt{
		entryfields.NotSent: entryfields.NotSentReason,
		"CreatedAt":         "the store sets it, and the record has a time of its own",
		"Revision":          "in a request it is only a condition, and the record has the revision of the change",
	}, func(e *identity.Entry) any {
		request := api.EntryToWire(e)
		return audit.Event{Subjects: entrySubjects(request), Details: entryDetails(request)}
	})
}

func TestAuditedEntryHasItsHintAndManager(t *testing.T) {
	e := entryfields.Plain()
	if got := entryDetails(api.EntryToWire(e)); len(got) != 1 {
		t.Errorf("the details of a plain entry are %v, want only its selectors", got)
	}

	e.Hint, e.ManagedBy = strings.Repeat("h", identity.MaxHintBytes), strings.Repeat("m", identity.MaxManagedBy)
	if got := entryDetails(api.EntryToWire(e)); got.Get("hint") != e.Hint || got.Get("managed_by") != e.ManagedBy {
		t.Errorf("the details are %v, want all of the longest hint and the longest manager", got)
	}
}
