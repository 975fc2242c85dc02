package rpc

import (
	"testing"

	"countersign.io/countersign/api"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/entryfields"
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

	e.Hint, e.ManagedBy = "internal", "git"
	if got := entryDetails(api.EntryToWire(e)); got.Get("hint") != "internal" || got.Get("managed_by") != "git" {
		t.Errorf("the details are %v, want hint=internal and managed_by=git", got)
	}
}
