package admin_test

import (
	"testing"

	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

func TestKubeUpdateUndoesNoOtherChange(t *testing.T) {
	w := world.New(t).Start(t)
	w.RegisterCluster(t)
	c, ctx := w.Admin(t), servertest.Context(t)
	all, err := c.ListKubeClusters(ctx, &adminv1.ListRequest{})
	if err != nil {
		t.Fatal(err)
	}
	k := all.KubeClusters[0]
	k.Replace, k.Audience = true, "first"
	if _, err := c.AddKubeCluster(callmeta.IfUnchanged(ctx), k); err != nil {
		t.Fatalf("with the current revision: got %v, want success", err)
	}
	k.Audience = "second"
	_, err = c.AddKubeCluster(callmeta.IfUnchanged(ctx), k)
	servertest.WantCode(t, err, codes.FailedPrecondition)

	k, err = c.AddKubeCluster(ctx, k)
	if err != nil {
		t.Fatalf("with an old revision from a released client: got %v, want success", err)
	}
	if _, err := c.DeleteKubeCluster(ctx, &adminv1.NameRequest{Name: k.Name}); err != nil {
		t.Fatal(err)
	}
	k.Replace = true
	_, err = c.AddKubeCluster(callmeta.IfUnchanged(ctx), k)
	servertest.WantCode(t, err, codes.FailedPrecondition)
}
