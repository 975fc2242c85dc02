package databases

import (
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/dblogin"
)

func TestSharedGroupIsRefusedOnTheSameServer(t *testing.T) {
	staging := func(r *adminv1.AddDatabaseRequest) { r.Database.Database = "staging" }
	inWorld(t, func(t *testing.T, w *world) {
		w.refused(w.add("staging", "a:1", staging), identity.ErrPrecondition, "uses the same group")
		if _, stored := w.state.Database("staging"); stored {
			t.Error("the refused database is stored")
		}

		// A copy of the server has the original's logins.
		w.servers["b:1"] = &server{password: "first", logins: map[string]bool{w.login("shop", "").Id: true}}
		w.must(w.add("staging", "b:1", staging))

		// Release 0.10.0 has stored such databases.
		c, err := w.load("staging")
		w.must(err)
		c.Address = "a:1"
		w.must(w.save(t.Context(), "staging", c))
		w.must(w.setMaxTTL(2 * time.Hour))
		w.login("staging", "")
		w.wantFinding(true, "uses the same group")
	})
}

func TestWrongAccessIsRefusedUnlessTheGroupStays(t *testing.T) {
	inWorld(t, func(_ *testing.T, w *world) {
		w.servers["a:1"].advice = []dblogin.Advice{{Problem: "rows are lost", Remedy: "grant it", Wrong: true}}
		w.refused(w.add("new", "a:1", nil), identity.ErrPrecondition, "rows are lost. Grant it")
		w.refused(w.add("shop", "a:1", func(r *adminv1.AddDatabaseRequest) {
			r.Update, r.Database.Group = []string{"group"}, "other"
		}), identity.ErrPrecondition, "rows are lost")
		w.must(w.setMaxTTL(2 * time.Hour))
	})
}
