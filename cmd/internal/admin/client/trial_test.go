package client

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/calls/rpc"
)

// adminMethods returns the methods of the admin API by their full names.
func adminMethods() map[string]protoreflect.MethodDescriptor {
	all := map[string]protoreflect.MethodDescriptor{}
	protoregistry.GlobalFiles.RangeFilesByPackage("countersign.admin.v1", func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			s := f.Services().Get(i)
			for j := range s.Methods().Len() {
				m := s.Methods().Get(j)
				all["/"+string(s.FullName())+"/"+string(m.Name())] = m
			}
		}
		return true
	})
	return all
}

// A trial goes by the names of methods, so this compares it with the members' own table of calls.
func TestTrialLetsNoChangeThrough(t *testing.T) {
	changes := 0
	for method := range adminMethods() {
		if rpc.RowOf(method).Mode != rpc.AuditChange {
			continue
		}
		changes++
		if changesNothing(method) {
			t.Errorf("a dry run would call %s, which makes a change", method)
		}
	}
	if changes < 50 {
		t.Errorf("found %d methods that make a change, want at least 50", changes)
	}
}

// A trial sends the request of a change to its preview without the compiler's check of the types.
func TestPreviewsFitTheirChanges(t *testing.T) {
	methods := adminMethods()
	answer := (&adminv1.PreviewResponse{}).ProtoReflect().Descriptor()
	for change, preview := range previews {
		c, p := methods[change], methods[preview]
		if !changesNothing(preview) || !strings.HasSuffix(preview, string(c.Name())) {
			t.Errorf("%s is replaced by %s, want the preview of that name", change, preview)
		}
		if p.Input() != c.Input() {
			t.Errorf("%s takes %s, want %s", preview, p.Input().Name(), c.Input().Name())
		}
		if p.Output() != answer {
			t.Errorf("%s answers with %s, want %s", preview, p.Output().Name(), answer.Name())
		}
	}
}
