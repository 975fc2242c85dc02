package console

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/identitytest/entryfields"
)

func TestEveryEntryFieldIsOnItsPage(t *testing.T) {
	view := pageViewer(t)
	entryfields.Observed(t, entryfields.Exempt{entryfields.NotSent: entryfields.NotSentReason},
		func(e *identity.Entry) any {
			return view(func(_ string, _, res proto.Message) error {
				if entry, ok := res.(*adminv1.Entry); ok {
					proto.Merge(entry, api.EntryToWire(e))
				}
				return nil
			}, "entry?id=plain").text()
		})
}
