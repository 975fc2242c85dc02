package simulation

import (
	"math/rand/v2"
	"os"
	"path/filepath"
	"time"

	"countersign.io/countersign/internal/testing/simnet"
	"countersign.io/countersign/store"
)

// fault begins a fault and returns what ends it, or nil if it does not apply now. It tells w.trouble what it affects.
type fault func(w *world, h *host, r *rand.Rand) (undo func())

// faults can happen together.
var faults = map[string]fault{
	"kill a member": func(w *world, h *host, _ *rand.Rand) func() {
		w.trouble.sicken(h)
		h.crash(false)
		return h.keepDown()
	},
	"cut a member's power": func(w *world, h *host, _ *rand.Rand) func() {
		w.trouble.sicken(h)
		h.crash(true)
		w.must(os.RemoveAll(filepath.Join(h.dataDir(), "state"))) // it is not synced, and rebuilt from the log
		return h.keepDown()
	},
	"restart a member with the newest release": func(w *world, h *host, _ *rand.Rand) func() {
		w.trouble.sicken(h)
		if h.level = store.Level; h.process != nil {
			h.process.stopping = true
			h.process.stop()
		}
		return h.keepDown()
	},
	"kill all members": func(w *world, _ *host, _ *rand.Rand) func() {
		var undo []func()
		for _, h := range w.home.members {
			w.trouble.sicken(h)
			h.crash(false)
			undo = append(undo, h.keepDown())
		}
		return all(undo...)
	},
	"delete a member's raft folder": func(w *world, h *host, _ *rand.Rand) func() {
		if !w.trouble.damage(h) {
			return nil
		}
		h.loseLog()
		return func() {}
	},

	"isolate a member": func(w *world, h *host, _ *rand.Rand) func() {
		w.trouble.sicken(h)
		return w.isolate(h.ip)
	},
	"cut a member off from the other members": func(w *world, h *host, _ *rand.Rand) func() {
		w.trouble.sicken(h)
		return w.cutOff(h)
	},
	"refuse connections to a member": func(w *world, h *host, _ *rand.Rand) func() {
		w.trouble.sicken(h)
		defer w.net.Reset(h.ip, simnet.Incoming, 1)
		return w.net.Add(simnet.Rule{To: h.ip, Reject: true})
	},
	"drop packets in one direction": func(w *world, h *host, r *rand.Rand) func() {
		other := oneOf(r, w.home.members...)
		w.trouble.sicken(h)
		w.trouble.sicken(other)
		return w.net.Add(simnet.Rule{From: h.ip, To: other.ip, Drop: true})
	},
	"delay a member's packets": func(w *world, h *host, r *rand.Rand) func() {
		w.trouble.begin().outage = true // a slow leader may lead on
		delay := upTo(r, time.Second)
		return all(w.net.Add(simnet.Rule{From: h.ip, Delay: delay}), w.net.Add(simnet.Rule{To: h.ip, Delay: delay}))
	},
	"reset a member's connections": func(w *world, h *host, r *rand.Rand) func() {
		w.trouble.sicken(h)
		w.net.Reset(h.ip, simnet.Both, r.Float64())
		return func() {}
	},

	// This must change nothing at all, so it is no trouble.
	"block the logs of a member and an agent": func(w *world, h *host, r *rand.Rand) func() {
		return all(h.log.block(), oneOf(r, w.nodes...).log.block())
	},
	"set a member's clock": func(w *world, h *host, r *rand.Rand) func() {
		t := w.trouble.begin()
		if t.skew > 0 { // a majority of the clocks must be right
			return nil
		}
		t.skew, t.outage = oneOf(r, 3*time.Second, 2*time.Minute, 2*time.Hour), true
		off := oneOf(r, -t.skew, t.skew)
		h.clock.set(off)
		w.notef("the clock of %s is off by %v", h.name, off)
		return func() { h.clock.set(0) }
	},

	"kill an agent":      func(w *world, _ *host, r *rand.Rand) func() { return w.crashNode(r, false) },
	"cut a node's power": func(w *world, _ *host, r *rand.Rand) func() { return w.crashNode(r, true) },
	"isolate a node":     func(w *world, _ *host, r *rand.Rand) func() { return w.isolate(w.sickNode(r).ip) },

	"isolate the database": isolateDatabase,
}

// injected is a fault that has begun.
type injected struct {
	name string
	ends time.Time
	undo func()
}

func (w *world) inject(s step, victim *host) []injected {
	f, name := faults[s.Name], s.Name+" ("+victim.name+")"
	if f == nil {
		f = disasters[s.Name]
	}
	if f == nil {
		f = siteFaults[s.Name]
	}
	if f == nil {
		f = taintFaults[s.Name]
	}
	if f == nil {
		f = clockFaults[s.Name]
	}
	if f == nil {
		f = podFaults[s.Name]
	}
	w.notef("%s", name)
	undo := f(w, victim, rand.New(rand.NewPCG(s.Seed, 0)))
	if undo == nil {
		w.notef("that does not apply now")
		return nil
	}
	w.seen[s.Name]++
	return []injected{{name, time.Now().Add(s.Lasts), undo}}
}

func (w *world) heal(f injected) {
	w.notef("end of: %s", f.name)
	f.undo()
}

func all(undo ...func()) func() {
	return func() {
		for _, f := range undo {
			f()
		}
	}
}

func (h *host) keepDown() (undo func()) {
	h.keptDown++
	return func() {
		h.keptDown--
		h.start()
	}
}

// loseLog starts a member without its raft folder. It may refuse that, so the admin replaces it afterwards.
func (h *host) loseLog() {
	h.crash(false)
	h.w.must(os.RemoveAll(filepath.Join(h.dataDir(), "raft")))
	h.start()
	h.lost = true
}

func (w *world) isolate(ip string) (undo func()) {
	return all(w.net.Add(simnet.Rule{From: ip, Drop: true}), w.net.Add(simnet.Rule{To: ip, Drop: true}))
}

func (w *world) cutOff(h *host) func() {
	var undo []func()
	for _, other := range w.home.members {
		undo = append(undo, w.net.Add(simnet.Rule{From: h.ip, To: other.ip, Drop: true}),
			w.net.Add(simnet.Rule{From: other.ip, To: h.ip, Drop: true}))
	}
	return all(undo...)
}

func (w *world) sickNode(r *rand.Rand) *node {
	n := oneOf(r, w.nodes...)
	w.trouble.begin().nodes[n] = true
	w.notef("the node is %s", n.name)
	return n
}

func (w *world) crashNode(r *rand.Rand, powerLoss bool) (undo func()) {
	return w.stopNode(w.sickNode(r), powerLoss)
}

func (w *world) stopNode(n *node, powerLoss bool) (undo func()) {
	w.trouble.begin().nodes[n] = true
	n.crash(powerLoss)
	n.keptDown++
	return func() {
		n.keptDown--
		n.start()
	}
}
