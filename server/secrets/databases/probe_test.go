package databases

import (
	"testing"
	"time"

	"countersign.io/countersign/internal/task/probe"
)

func TestOnlyChecksProbeADatabaseWithoutLogins(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		db := w.servers["a:1"]
		connects := func(during func()) (connected bool) {
			w.set(func() { db.tried = nil })
			during()
			w.set(func() { connected = len(db.tried) > 0 })
			return connected
		}
		w.cfg.Probes = &probe.Monitor{}
		start := func() {
			go w.cfg.Probes.Run(t.Context(), probe.Config{List: w.Dependencies, Now: w.now, Log: w.cfg.Log})
			w.pass(time.Hour)
		}

		if connects(start) {
			t.Error("a database without logins was probed, want it left alone")
		}
		if !connects(func() { w.cfg.Probes.Renew(t.Context()) }) {
			t.Error("a check did not probe the database")
		}
		w.login("shop", "")
		if !connects(func() { w.pass(2 * probe.Interval) }) {
			t.Error("a database with a login was not probed")
		}
	})
}
