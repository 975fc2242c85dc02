package api

import (
	"reflect"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/entryfields"
)

func TestEveryEntryFieldIsConverted(t *testing.T) {
	sent := map[protoreflect.Name]bool{"warnings": true} // a member adds them to its answer
	entryfields.Observed(t, entryfields.Exempt{entryfields.NotSent: entryfields.NotSentReason},
		func(e *identity.Entry) any {
			wire := EntryToWire(e)
			for field := range wire.ProtoReflect().Range {
				sent[field.Name()] = true
			}
			return wire.String()
		})

	fields := new(adminv1.Entry).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if name := fields.Get(i).Name(); !sent[name] {
			t.Errorf("EntryToWire never sets %s", name)
		}
	}

	entryfields.Noticed(t, entryfields.Exempt{
		entryfields.NotSent: entryfields.NotSentReason,
		"CreatedAt":         "the store sets it, so a request must not",
	}, func(_, after *identity.Entry) bool {
		back, err := EntryFromWire(EntryToWire(after))
		return err == nil && reflect.DeepEqual(back, after)
	})
}

// An older member silently drops a field that it does not know, so the client must check the level first.
func TestEveryLaterEntryFieldWaitsForItsLevel(t *testing.T) {
	entryfields.Observed(t, entryfields.Exempt{
		entryfields.NotSent: entryfields.NotSentReason,
		"ID Selectors SPIFFEID X509TTL JWTTTL DNSNames Hint FederatesWith Admin AdminRole Downstream ExpiresAt " +
			"CreatedAt ManagedBy Revision": "every release knows them",
		"AdminScope": "it is sent as a part of the role, which an older member rejects as unknown",
	}, func(e *identity.Entry) any {
		return new(Levels).CheckEntry(t.Context(), &atLevel{level: 2}, EntryToWire(e)) == nil
	})
}
