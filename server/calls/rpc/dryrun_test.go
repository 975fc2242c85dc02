package rpc

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
)

// The sentence of an audit record tells a dry run from a change only by this detail.
func TestEveryDryRunIsRecordedAsOne(t *testing.T) {
	tested := 0
	for file := range protoregistry.GlobalFiles.RangeFiles {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for k := range service.Methods().Len() {
				method := service.Methods().Get(k)
				field := method.Input().Fields().ByName("dry_run")
				if field == nil {
					continue
				}
				input, err := protoregistry.GlobalTypes.FindMessageByName(method.Input().FullName())
				if err != nil {
					t.Fatal(err)
				}
				req := input.New()
				req.Set(field, protoreflect.ValueOfBool(true))
				record := &callRecord{row: RowOf(fmt.Sprintf("/%s/%s", service.FullName(), method.Name()))}
				record.describe(req.Interface())
				if record.details.Get("dry_run") != "true" {
					t.Errorf("a dry run of %s has the details %v, want dry_run", method.FullName(), record.details)
				}
				tested++
			}
		}
	}
	if tested == 0 {
		t.Error("no call has the field dry_run")
	}
}
