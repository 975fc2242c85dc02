package server_test

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func tryCall(w world.ApplyWorld, method string, req proto.Message) (*adminv1.PreviewResponse, error) {
	raw, err := proto.Marshal(req)
	w.State.Must(err)
	return adminv1.NewPreviewClient(w.Conn).Try(w.T.Context(), &adminv1.TryRequest{Method: method, Request: raw})
}

// Each call is tried, and then made.
func TestTryIsAsTheCall(t *testing.T) {
	w := world.NewApplyWorld(t)
	reader := w.ApplyingOver(w.AsConn(t, identity.AdminReader))
	binding := &adminv1.PutRoleBindingRequest{
		Binding: &adminv1.RoleBinding{Name: "b", Provider: "p", Group: "g", Role: "reader"},
	}
	other := proto.CloneOf(binding)
	other.Binding.Group = "h"
	account := &adminv1.ACMEAccount{Name: "a", SpiffeId: world.SecretsTD + "/a", DnsNames: []string{"a.example.org"}}
	team := &adminv1.Scope{Name: "s", Ids: []string{world.SecretsTD + "/s/*"}, Selectors: []string{"k8s:ns:s"}}
	key := &adminv1.TransitKeyRequest{Name: "k"}
	for _, row := range []struct {
		method string
		req    proto.Message
		want   codes.Code
	}{
		{"Roles/DeleteRoleBinding", &adminv1.DeleteRoleBindingRequest{Name: "b"}, codes.NotFound},
		{"Roles/PutRoleBinding", binding, codes.OK},
		{"Roles/PutRoleBinding", other, codes.AlreadyExists},
		{"Roles/DeleteRoleBinding", &adminv1.DeleteRoleBindingRequest{Name: "b"}, codes.OK},
		{"Scopes/UpdateScope", team, codes.NotFound},
		{"Scopes/CreateScope", team, codes.OK},
		{"Scopes/UpdateScope", team, codes.OK},
		{"Scopes/DeleteScope", &adminv1.ScopeRequest{Name: "s"}, codes.OK},
		{"ACME/UpdateACMEAccount", account, codes.NotFound},
		{"ACME/CreateACMEAccount", &adminv1.CreateACMEAccountRequest{Account: account}, codes.OK},
		{"ACME/CreateACMEAccount", &adminv1.CreateACMEAccountRequest{Account: account}, codes.AlreadyExists},
		{"ACME/UpdateACMEAccount", account, codes.OK},
		{"ACME/RekeyACMEAccount", &adminv1.RekeyACMEAccountRequest{Name: "a"}, codes.OK},
		{"ACME/DeleteACMEAccount", &adminv1.DeleteACMEAccountRequest{Name: "a"}, codes.OK},
		{"Secrets/PutSecret", &secretv1.PutRequest{Name: "s", Value: []byte("v")}, codes.OK},
		{"Secrets/DestroySecret", &adminv1.DestroySecretRequest{Name: "s", Version: 7}, codes.NotFound},
		{"Secrets/DestroySecret", &adminv1.DestroySecretRequest{Name: "s"}, codes.OK},
		{"Transit/CreateTransitKey", &adminv1.CreateTransitKeyRequest{Name: "k", Type: "ed25519"}, codes.OK},
		{"Transit/RotateTransitKey", key, codes.OK},
		{"Transit/UpdateTransitKey", &adminv1.UpdateTransitKeyRequest{Name: "k", MinVersion: 2}, codes.OK},
		{"Transit/DeleteTransitKey", key, codes.OK},
		{"Transit/DeleteTransitKey", key, codes.NotFound},
		{"Revocations/CreateRevocation", &adminv1.CreateRevocationRequest{Id: world.SecretsTD + "/a"}, codes.OK},
		{"Revocations/DeleteRevocation", &adminv1.RevocationRequest{Name: world.SecretsTD + "/a"}, codes.OK},
		{"Admin/CreateToken", &adminv1.CreateTokenRequest{Purpose: identity.JoinAgent, Name: "n"}, codes.OK},
		{"JoinTokens/RevokeJoinToken", &adminv1.RevokeJoinTokenRequest{Name: "n"}, codes.OK},
		{"Databases/DeleteDatabase", &adminv1.DeleteDatabaseRequest{Name: "d"}, codes.NotFound},
	} {
		method, before := "/countersign.admin.v1."+row.method, w.State.Revision()
		if _, err := tryCall(reader, method, row.req); status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s by a reader: %v", row.method, err)
		}
		res, err := tryCall(w, method, row.req)
		if status.Code(err) != row.want || w.State.Revision() != before ||
			(err == nil && strings.Contains(res.Effects[0], "nothing")) {
			t.Errorf("trying %s: %v, %v, at revision %d after %d", row.method, res, err, w.State.Revision(), before)
		}
		if err := w.Conn.Invoke(t.Context(), method, row.req, &adminv1.Empty{}); status.Code(err) != row.want {
			t.Errorf("%s: %v, want %s", row.method, err, row.want)
		}
	}
	_, err := tryCall(w, adminv1.Admin_RemoveMember_FullMethodName, &adminv1.NameRequest{Name: "m1"})
	servertest.WantCode(t, err, codes.InvalidArgument)
}

func TestTryConnectsToNoDatabase(t *testing.T) {
	w := world.NewApplyWorld(t)
	req := &adminv1.AddDatabaseRequest{Password: []byte("password"), Database: &adminv1.Database{
		Name: "d", Engine: "postgresql", Address: w.Port.Addr().String(), NoTls: true,
		Database: "d", User: "u", Group: "g",
	}}
	if _, err := tryCall(w, adminv1.Databases_AddDatabase_FullMethodName, req); err != nil ||
		len(w.State.Databases()) > 0 {
		t.Errorf("%v, and the databases are %v", err, w.State.Databases())
	}
	req.Database.Engine = "none"
	_, err := tryCall(w, adminv1.Databases_AddDatabase_FullMethodName, req)
	servertest.WantCode(t, err, codes.InvalidArgument)
}
