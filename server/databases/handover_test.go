package databases

import (
	"testing"
	"time"

	"countersign.io/countersign/internal/task/probe"
)

func TestHandOverRetriesNoRejectedPassword(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.cfg.Probes = &probe.Monitor{}
		go w.cfg.Probes.Run(t.Context(), probe.Config{List: w.Dependencies, Now: w.now, Log: w.cfg.Log})
		w.pass(time.Second)
		w.login("shop", "")
		db := w.servers["a:1"]
		w.set(func() { db.password, db.tried = "reset", nil })
		go w.handOver(t.Context(), "shop", nil)
		w.pass(2 * probe.Interval)
		w.set(func() {
			if len(db.tried) != 1 {
				t.Errorf("the rejected password was tried %d times, want once", len(db.tried))
			}
			db.password = "first"
		})
		w.login("shop", "") // a real use ends the pause
		w.pass(time.Minute)
		w.set(func() {
			if !db.handedOver {
				t.Error("no handover followed the repair of the password")
			}
		})
	})
}
