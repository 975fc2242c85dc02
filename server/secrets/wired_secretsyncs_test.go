package secrets_test

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestAControllerReadsForASync(t *testing.T) {
	w := world.NewScopeWorld(t)
	w.Policy("payroll/ /ns/shop/* read") // the policies would allow it, but the scope does not
	for _, team := range []string{"shop", "payroll"} {
		w.OK(w.Local.PutSecret(t.Context(), &secretv1.PutRequest{Name: team + "/key", Value: []byte(team)}))
		id := world.SecretsTD + "/ns/" + team + "/web"
		w.CreateEntry(t, &adminv1.Entry{Selectors: []string{"k8s:ns:" + team}, SpiffeId: id})
	}
	controller := adminv1.NewSecretSyncsClient(w.AsScoped("operator@shop"))
	read := func(namespace, name, have string) (*secretv1.Secret, error) {
		res, err := controller.ReadForSync(t.Context(), &adminv1.ReadForSyncRequest{
			Resource: "SecretSync edge/" + namespace + "/db", Name: name, Have: have,
			Selectors: []string{"k8s:sa:web", "k8s:ns:" + namespace, "k8s:cluster:" + world.Cluster},
		})
		return res.GetSecret(), err
	}
	w.WantDenied(servertest.ErrOf(read("shop", "shop/key", "")), "no policy")
	w.Policy("shop/ /ns/* read")
	got, err := read("shop", "shop/key", "")
	w.OK(nil, err)
	if string(got.Value) != "shop" {
		t.Errorf("got %v", got)
	}
	if again, err := read("shop", "shop/key", got.Id); err != nil || len(again.Value) != 0 {
		t.Errorf("a version that the resource has: %v, %v", again, err)
	}
	byResource, byAdmin := w.Audit.Find(audit.ReadSecret, audit.OK), w.Audit.Find("admin.read_for_sync", audit.OK)
	if len(byResource) != 1 || byResource[0].Who.ID != "SecretSync edge/shop/db" ||
		len(byAdmin) != 1 || !strings.HasSuffix(byAdmin[0].Who.ID, "/ci/operator-shop") {
		t.Errorf("on record: %+v and %+v", byResource, byAdmin)
	}

	w.WantDenied(servertest.ErrOf(read("shop", "payroll/key", "")), "not within the scope's secrets")
	w.WantDenied(servertest.ErrOf(read("payroll", "shop/key", "")), "is outside")
	w.WantDenied(servertest.ErrOf(read("shop", "transit/shop", "")), "cannot be copied")
	w.Policy("shop/key /ns/shop/vault read guarded")
	w.WantDenied(servertest.ErrOf(read("shop", "shop/key", "")), "needs the role security")
	for _, req := range []*adminv1.ReadForSyncRequest{
		{Resource: world.SecretsTD + "/somebody", Name: "payroll/key"},
		{Resource: "SecretSync a/b/c", Name: "payroll/key", Selectors: []string{"unix:uid:0"}},
	} {
		_, err := adminv1.NewSecretSyncsClient(w.Root).ReadForSync(t.Context(), req)
		servertest.WantCode(t, err, codes.InvalidArgument)
	}
}
