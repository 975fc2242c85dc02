package server

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/servertest"
)

func TestAControllerReadsForASync(t *testing.T) {
	w := newScopeWorld(t)
	w.policy("payroll/ /ns/shop/* read") // the policies would allow it, but the scope does not
	for _, team := range []string{"shop", "payroll"} {
		w.ok(w.local.PutSecret(t.Context(), &secretv1.PutRequest{Name: team + "/key", Value: []byte(team)}))
		id := secretsTD + "/ns/" + team + "/web"
		w.createEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:" + team}, SpiffeId: id})
	}
	controller := adminv1.NewSecretSyncsClient(w.asScoped("operator@shop"))
	read := func(namespace, name, have string) (*secretv1.Secret, error) {
		res, err := controller.ReadForSync(t.Context(), &adminv1.ReadForSyncRequest{
			Resource: "SecretSync edge/" + namespace + "/db", Name: name, Have: have,
			Selectors: []string{"k8s:sa:web", "k8s:ns:" + namespace, "k8s:cluster:" + cluster},
		})
		return res.GetSecret(), err
	}
	w.wantDenied(servertest.ErrOf(read("shop", "shop/key", "")), "no policy")
	w.policy("shop/ /ns/* read")
	got, err := read("shop", "shop/key", "")
	if w.ok(nil, err); string(got.Value) != "shop" {
		t.Errorf("got %v", got)
	}
	if again, err := read("shop", "shop/key", got.Id); err != nil || len(again.Value) != 0 {
		t.Errorf("a version that the resource has: %v, %v", again, err)
	}
	byResource, byAdmin := w.audit.Find(audit.ReadSecret, audit.OK), w.audit.Find("admin.read_for_sync", audit.OK)
	if len(byResource) != 1 || byResource[0].Who.ID != "SecretSync edge/shop/db" ||
		len(byAdmin) != 1 || !strings.HasSuffix(byAdmin[0].Who.ID, "/ci/operator-shop") {
		t.Errorf("on record: %+v and %+v", byResource, byAdmin)
	}

	w.wantDenied(servertest.ErrOf(read("shop", "payroll/key", "")), "not within the scope's secrets")
	w.wantDenied(servertest.ErrOf(read("payroll", "shop/key", "")), "is outside")
	w.wantDenied(servertest.ErrOf(read("shop", "transit/shop", "")), "cannot be copied")
	w.policy("shop/key /ns/shop/vault read guarded")
	w.wantDenied(servertest.ErrOf(read("shop", "shop/key", "")), "needs the role security")
	for _, req := range []*adminv1.ReadForSyncRequest{
		{Resource: secretsTD + "/somebody", Name: "payroll/key"},
		{Resource: "SecretSync a/b/c", Name: "payroll/key", Selectors: []string{"unix:uid:0"}},
	} {
		_, err := adminv1.NewSecretSyncsClient(w.root).ReadForSync(t.Context(), req)
		servertest.WantCode(t, err, codes.InvalidArgument)
	}
}
