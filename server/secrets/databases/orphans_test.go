package databases

import (
	"context"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/secrets/dblogin"
)

func (s *session) EndOrphanedSessions(context.Context) (busy bool, err error) {
	err = s.do("end orphaned sessions", func() { busy, s.searched = s.busy, true })
	return busy, err
}

func TestSearchForOrphanedSessionsLastsWhileTheServerIsBusy(t *testing.T) {
	for _, engine := range []string{dblogin.MariaDB, dblogin.PostgreSQL} {
		inWorld(t, func(t *testing.T, w *world) {
			db := w.servers["a:1"]
			wantSearch := func(want bool, when string) {
				t.Helper()
				w.pass(time.Minute)
				w.set(func() { db.searched = false })
				w.pass(time.Minute)
				defer w.lock()()
				if db.searched != want {
					t.Errorf("%s, %s: the leader searches: %v, want %v", engine, when, db.searched, want)
				}
			}
			w.must(w.add("shop", "a:1", func(r *adminv1.AddDatabaseRequest) {
				r.Replace, r.Database.Engine = true, engine
			}))
			id := w.login("shop", "").Id
			w.lead()
			wantSearch(false, "before any drop")
			w.set(func() { db.busy = true })
			w.must(w.Release(t.Context(), grant("shop").Principal, "shop", id))
			wantSearch(engine == dblogin.MariaDB, "after the last login was dropped")
			w.set(func() { db.busy = false })
			wantSearch(false, "once the server is idle")
		})
	}
}
