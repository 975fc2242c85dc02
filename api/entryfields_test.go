package api

import (
	"reflect"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/identitytest/entryfields"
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
