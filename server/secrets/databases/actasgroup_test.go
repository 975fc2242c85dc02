package databases

import (
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/dblogin"
)

func (w *world) setActAsGroup(choice *bool, update ...string) error {
	return w.add("shop", "a:1", func(r *adminv1.AddDatabaseRequest) {
		r.Replace, r.Update, r.Database.ActAsGroup = true, update, choice
		r.Database.MaxLogins, r.Database.MaxLoginsPerIdentity = 0, 0
	})
}

func TestActAsGroupChangesOnlyOnRequest(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		for _, step := range []struct {
			name   string
			choice *bool
			update []string
			want   bool
		}{
			{"a first replacement", nil, nil, false},
			{"an update with the flag", new(true), []string{"act_as_group"}, true},
			{"a replacement without it", nil, nil, true},
			{"another update", nil, []string{"connections"}, true},
			{"a replacement that turns it off", new(false), nil, false},
		} {
			w.must(w.setActAsGroup(step.choice, step.update...))
			w.login("shop", "")
			shown, made := w.describe("shop").GetActAsGroup(), w.servers["a:1"].madeAsGroup
			if shown != step.want || made != step.want {
				t.Errorf("after %s, it is shown as %v and applied as %v, want %v", step.name, shown, made, step.want)
			}
		}
		w.refused(w.add("maria", "b:1", func(r *adminv1.AddDatabaseRequest) {
			r.Database.Engine, r.Database.ActAsGroup = dblogin.MariaDB, new(true)
		}), identity.ErrInvalid, "only with PostgreSQL")
	})
}

func TestActAsGroupPollsOnlyForEarlierLogins(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.login("shop", "")
		w.must(w.setActAsGroup(new(true)))
		w.lead()
		for _, hasEarlierLogin := range []bool{true, false} {
			db := w.servers["a:1"]
			w.set(func() { db.handedOver = false })
			w.login("shop", "")
			w.pass(2 * time.Hour)
			w.set(func() {
				if db.handedOver != hasEarlierLogin {
					t.Errorf("the leader has polled: %v, want %v", db.handedOver, hasEarlierLogin)
				}
			})
		}
	})
}
