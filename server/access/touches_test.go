package access

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

func TestEveryChangingCallDeclaresWhatItTouches(t *testing.T) {
	checked := 0
	for _, method := range allMethods() {
		name := fmt.Sprintf("/%s/%s", method.Parent().FullName(), method.Name())
		row, declared := rpc.RowOf(name), declarationOf(name)
		changes := row.Mode == rpc.AuditChange || row.Role != identity.AdminReader
		if row.By&rpc.Remote == 0 || !changes || row.Role == identity.AdminSecurity {
			if declared != nil {
				t.Errorf("%s has a declaration, which can have no effect", name)
			}
			continue
		}
		checked++
		request, err := protoregistry.GlobalTypes.FindMessageByName(method.Input().FullName())
		if err != nil {
			t.Fatal(err)
		}
		if declared == nil {
			t.Errorf("%s declares nothing: add it to declarationOf", name)
		} else if _, ok := declared(request.New().Interface()); !ok {
			t.Errorf("the declaration of %s does not read a %s", name, method.Input().Name())
		} else if _, ok := declared(nil); method.IsStreamingClient() && !ok {
			t.Errorf("%s is a stream, whose messages the interceptor does not see", name)
		}
	}
	if checked < 30 {
		t.Errorf("found only %d changing calls", checked)
	}
}

func allMethods() (all []protoreflect.MethodDescriptor) {
	protoregistry.GlobalFiles.RangeFiles(func(f protoreflect.FileDescriptor) bool {
		for i := range f.Services().Len() {
			methods := f.Services().Get(i).Methods()
			for j := range methods.Len() {
				all = append(all, methods.Get(j))
			}
		}
		return true
	})
	return all
}

func TestUnreadableRequestNeedsTheHighestRole(t *testing.T) {
	m := servertest.NewMember(t)
	s, err := New(Config{Self: m.Self, State: m.State, Cluster: m.Cluster.View()})
	m.State.Must(err)
	for _, row := range []struct {
		method  string
		request any
		want    identity.AdminRole
	}{
		{adminv1.Admin_DeleteEntry_FullMethodName, &adminv1.NameRequest{Name: "a"}, ""},
		{adminv1.Admin_DeleteEntry_FullMethodName, &adminv1.Entry{Id: "a"}, identity.AdminSecurity},
		{adminv1.Admin_GetEntry_FullMethodName, &adminv1.NameRequest{Name: "a"}, ""},
		{"/countersign.admin.v1.Admin/Unknown", &adminv1.Empty{}, identity.AdminSecurity},
	} {
		if got, why := s.RoleFor(row.method, row.request); got != row.want {
			t.Errorf("%s with a %T needs %q (%s), want %q", row.method, row.request, got, why, row.want)
		}
	}
}
