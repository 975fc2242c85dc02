package databases

import (
	"testing"
	"time"

	"countersign.io/countersign/internal/task/probe"
)

func TestHandOverResumesWhenThePasswordWorksAgain(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.cfg.Probes = &probe.Monitor{}
		go w.cfg.Probes.Run(t.Context(), probe.Config{List: w.Dependencies, Now: w.now, Log: w.cfg.Log})
		w.pass(time.Second)
		w.login("shop", "")
		db := w.servers["a:1"]
		w.set(func() { db.password = "reset" })
		go w.handOver(t.Context(), "shop", nil)
		w.pass(20 * time.Second)
		if r := w.cfg.Probes.Result(dependencyID("shop")); !r.Lasting {
			t.Errorf("got %+v for a rejected password, want a warning", r)
		}

		w.set(func() { db.password = "first" })
		w.pass(time.Minute)
		if r := w.cfg.Probes.Result(dependencyID("shop")); r.State != probe.StateOK {
			t.Errorf("got %+v after the repair, want no failure", r)
		}
		w.set(func() {
			if !db.handedOver {
				t.Error("no handover followed the repair of the password")
			}
		})
	})
}
