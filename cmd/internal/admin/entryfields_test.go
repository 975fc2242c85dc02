package admin

import (
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/identitytest/entryfields"
)

// Each field needs a flag, and "entry update" must copy whatever that flag sets for "entry create".
func TestEveryEntryFieldHasAFlag(t *testing.T) {
	newFlags := func() (*entryFlags, *cobra.Command) {
		f, cmd := new(entryFlags), new(cobra.Command)
		f.add(new(admin), cmd)
		return f, cmd
	}

	hasFlag := map[protoreflect.Name]bool{}
	_, all := newFlags()
	all.Flags().VisitAll(func(flag *pflag.Flag) {
		f, cmd := newFlags()
		if cmd.Flags().Set(flag.Name, "true") != nil && cmd.Flags().Set(flag.Name, "1h") != nil {
			t.Fatalf("--%s takes neither of this test's values", flag.Name)
		}
		f.complete()
		for field := range f.e.ProtoReflect().Range {
			hasFlag[field.Name()] = true
		}

		updated := new(adminv1.Entry)
		f.merge(cmd, updated)
		if !proto.Equal(updated, f.e) {
			t.Errorf("--%s creates {%v}, but updates an empty entry to {%v}: add it to merge", flag.Name, f.e, updated)
		}
	})

	entryfields.Observed(t, entryfields.Exempt{
		entryfields.NotSent:     entryfields.NotSentReason,
		"ID CreatedAt Revision": "a member sets them",
		"ManagedBy":             "apply and the controller set it for the entries that they manage",
	}, func(e *identity.Entry) any {
		wire := api.EntryToWire(e)
		for field := range wire.ProtoReflect().Range {
			if !hasFlag[field.Name()] {
				wire.ProtoReflect().Clear(field)
			}
		}
		return wire.String()
	})
}

func TestEveryEntryFieldIsInTheTable(t *testing.T) {
	entryfields.Observed(t, entryfields.Exempt{
		entryfields.NotSent: entryfields.NotSentReason,
		"CreatedAt Revision KeepDefault AllowChosenNames": "the table is wide already, and -o yaml shows them",
	}, func(e *identity.Entry) any { return entryTable(api.EntryToWire(e)).Rows })
}
