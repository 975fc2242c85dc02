//go:build integration

package integration

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	"countersign.io/countersign/dbcreds"
	"countersign.io/countersign/integration/cluster"
)

// TestDatabaseLeaderKilled kills the leader of three while it makes one login and ends another.
func TestDatabaseLeaderKilled(t *testing.T) {
	w := newDBWorldOf(t, dbcreds.PostgreSQL, 3)
	db := w.db
	db.empower()
	w.admin(db.add("shop")...)
	entries := []string{w.entry("1"), w.entry("2"), w.entry("3"), w.entry("4")}
	leader := w.Leader(w.ctx)
	if leader == nil {
		t.Fatal("no member leads")
	}
	w.Members = append(slices.DeleteFunc(w.Members, func(m *cluster.Member) bool { return m == leader }), leader)
	var logins []dbLogin
	var sessions []sqlSession
	for i, m := range w.Members {
		w.eventually("a login from "+m.Name, func() error {
			s, err := w.read(m, "shop", fmt.Sprint(i+1), "")
			if err == nil {
				l := w.parse(s)
				logins, sessions = append(logins, l), append(sessions, db.session(l.Username, l.Password, "shop"))
			}
			return err
		})
	}

	lock := db.session("root", "", "")
	db.ask(lock, "BEGIN; LOCK pg_authid IN SHARE MODE")
	w.admin("entry", "delete", entries[0])
	go w.read(leader, "shop", "4", "")
	w.eventually("a create and a revocation wait", func() error {
		if db.ask(lock, `SELECT pg_stat_clear_snapshot(); SELECT count(*) FROM pg_stat_activity
			WHERE usename = 'broker' AND wait_event_type = 'Lock'`) != "2" {
			return errors.New("not yet")
		}
		return nil
	})
	leader.Kill()
	db.ask(lock, "COMMIT")

	// The next leader finishes what was begun, and keeps what still counts.
	w.ended(logins[0], sessions[0])
	db.ask(sessions[1], "SELECT 1")
	db.ask(sessions[2], "SELECT 1")
	w.admin("entry", "delete", entries[2]) // of the login that the dead member made
	w.ended(logins[2], sessions[2])
	w.admin("entry", "delete", entries[3]) // else its lease would wait to count as abandoned
	w.shows(false, "/db/4", "database", "leases")
	if left := db.root("SELECT string_agg(rolname, ' ') FROM pg_roles WHERE rolname LIKE 'cs%'"); left !=
		logins[1].Username {
		t.Errorf("the database has the logins %q, want only %s", left, logins[1].Username)
	}
	w.login("shop", "2")
	w.findsNoPassword()
}
