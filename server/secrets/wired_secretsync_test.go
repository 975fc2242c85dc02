package secrets_test

import (
	"errors"
	"testing"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestReadForSync(t *testing.T) {
	w := world.NewSecretsWorld(t)
	const resource = "SecretSync home/shop/db"
	sel := identity.SortSelectors([]identity.Selector{identity.Selector("agent:id:" + w.Node.ID), "unix:uid:7"})
	w.Put("shop/brief", 3600)
	got, until, err := w.Server.ReadForSync(t.Context(), resource, sel, "shop/brief", "")
	if err != nil || string(got.Value) != world.SecretValue || !until.Equal(got.ExpiresAt.AsTime()) {
		t.Fatalf("%v until %v: %v", got, until, err)
	}
	got, _, err = w.Server.ReadForSync(t.Context(), resource, sel, "shop/brief", got.Id)
	if err != nil || got.Value != nil {
		t.Errorf("a version that the resource has: %v, %v", got, err)
	}
	if all := w.Audit.Find(audit.ReadSecret, audit.OK); len(all) != 1 || all[0].Who.ID != resource {
		t.Errorf("on record: %+v", all)
	}

	for _, policy := range []string{"shop/brief /uid/7 read guarded", "database/ /uid/* read", "transit/ /uid/* read"} {
		w.Policy(policy)
	}
	w.Put("other/a", 0)
	for _, name := range []string{"shop/brief", "database/orders", "transit/cards", "other/a"} {
		if _, _, err := w.Server.ReadForSync(t.Context(), resource, sel, name, ""); !errors.Is(err,
			identity.ErrDenied) {
			t.Errorf("%s: %v", name, err)
		}
	}
	w.Audit.Set(func() { w.Audit.Deaf = servertest.ErrAuditDown })
	if _, _, err := w.Server.ReadForSync(t.Context(), resource, sel, "shop/a", ""); !errors.Is(err,
		identity.ErrUnavailable) {
		t.Errorf("without an audit log: %v", err)
	}
}
