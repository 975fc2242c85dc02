//go:build integration

package secrets

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/secrets/dblogin"
)

// TestDatabaseLeaderKilled kills the leader of three while it makes one login and ends another.
func TestDatabaseLeaderKilled(t *testing.T) {
	w := newDBWorldOf(t, dblogin.PostgreSQL, 3)
	db := w.Db
	db.Empower()
	w.MustAdmin(db.Add("shop")...)
	entries := []string{w.Entry("1"), w.Entry("2"), w.Entry("3"), w.Entry("4")}
	leader := w.Leader(w.Ctx)
	if leader == nil {
		t.Fatal("no member leads")
	}
	w.Members = append(slices.DeleteFunc(w.Members, func(m *cluster.Member) bool { return m == leader }), leader)
	var logins []harness.DBLogin
	var sessions []harness.SQLSession
	for i, m := range w.Members {
		w.Eventually("a login from "+m.Name, func() error {
			s, err := w.Read(m, "shop", fmt.Sprint(i+1), "")
			if err == nil {
				l := w.Parse(s)
				logins, sessions = append(logins, l), append(sessions, db.Session(l.Username, l.Password, "shop"))
			}
			return err
		})
	}

	lock := db.Session("root", "", "")
	db.Ask(lock, "BEGIN; LOCK pg_authid IN SHARE MODE")
	w.MustAdmin("entry", "delete", entries[0])
	go w.Read(leader, "shop", "4", "")
	w.Eventually("a create and a revocation wait", func() error {
		if db.Ask(lock, `SELECT pg_stat_clear_snapshot(); SELECT count(*) FROM pg_stat_activity
			WHERE usename = 'broker' AND wait_event_type = 'Lock'`) != "2" {
			return errors.New("not yet")
		}
		return nil
	})
	leader.Kill()
	db.Ask(lock, "COMMIT")

	// The next leader finishes what was begun, and keeps what still counts.
	w.Ended(logins[0], sessions[0])
	db.Ask(sessions[1], "SELECT 1")
	db.Ask(sessions[2], "SELECT 1")
	w.MustAdmin("entry", "delete", entries[2]) // of the login that the dead member made
	w.Ended(logins[2], sessions[2])
	w.MustAdmin("entry", "delete", entries[3]) // else its lease would wait to count as abandoned
	w.Shows(false, "/db/4", "database", "leases")
	if left := db.Root("SELECT string_agg(rolname, ' ') FROM pg_roles WHERE rolname LIKE 'cs%'"); left !=
		logins[1].Username {
		t.Errorf("the database has the logins %q, want only %s", left, logins[1].Username)
	}
	w.Login("shop", "2")
	w.FindsNoPassword()
}
