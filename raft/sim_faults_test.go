package raft_test

import (
	"bytes"
	"context"
	"slices"
	"time"

	"countersign.io/countersign/internal/testing/simnet"
	"countersign.io/countersign/secrets/secret"
)

// fault is something that happens to a member: a failure, or the work of an operator.
type fault struct {
	name string
	// inject starts it, and returns what ends it or nil. other is a second member, and size is between 0 and 1.
	inject func(w *world, h, other *host, size float64) (undo func())
	// tolerated says that the other members must make progress while it lasts.
	tolerated bool
}

func scale(d time.Duration, size float64) time.Duration { return time.Duration(float64(d) * size) }

var faults = []fault{
	{"isolate", func(w *world, h, _ *host, _ float64) func() { return w.isolate(h) }, true},
	{"cut one link of", func(w *world, h, other *host, _ float64) func() {
		return w.connect(h, []*host{other}, simnet.Rule{Drop: true})
	}, false},
	{"split off two members with", func(w *world, h, other *host, _ float64) func() {
		rest := slices.DeleteFunc(w.allHosts(), func(x *host) bool { return x == h || x == other })
		return all(w.connect(h, rest, simnet.Rule{Drop: true}), w.connect(other, rest, simnet.Rule{Drop: true}))
	}, false},
	{"drop one direction of", func(w *world, h, _ *host, size float64) func() {
		if size < 0.5 {
			return w.oneWay(h, simnet.Incoming, simnet.Rule{Drop: true})
		}
		return w.oneWay(h, simnet.Outgoing, simnet.Rule{Drop: true})
	}, true},
	{"put a firewall around", func(w *world, h, _ *host, _ float64) func() {
		defer w.net.Reset(h.name, simnet.Both, 1)
		return w.connect(h, w.allHosts(), simnet.Rule{Reject: true})
	}, true},
	{"close the port of", func(w *world, h, _ *host, _ float64) func() { return w.closePort(h) }, true},
	{"reload the firewall of", func(w *world, h, _ *host, size float64) func() {
		// Incoming packets queue up, and outgoing connections are lost. The rules for those come back last.
		w.net.Hold(h.name, simnet.Incoming, 1, 1500*time.Millisecond)
		w.sleep(400 * time.Millisecond)
		defer w.oneWay(h, simnet.Incoming, simnet.Rule{Reject: true})()
		undo := w.oneWay(h, simnet.Outgoing, simnet.Rule{Reject: true, Delay: time.Second})
		w.net.Reset(h.name, simnet.Outgoing, 1)
		w.sleep(scale(300*time.Millisecond, size))
		return undo
	}, false},
	{"delay the packets of", func(w *world, h, _ *host, size float64) func() {
		return w.connect(h, w.allHosts(), simnet.Rule{Delay: scale(1500*time.Millisecond, size*size)})
	}, false},
	{"hold some connections of", func(w *world, h, _ *host, size float64) func() {
		w.net.Hold(h.name, simnet.Both, size, 4*time.Second)
		return nil
	}, false},
	{"reset some connections of", func(w *world, h, _ *host, size float64) func() {
		w.net.Reset(h.name, simnet.Both, size)
		return nil
	}, false},

	{"hang the disk of", func(_ *world, h, _ *host, _ float64) func() { return h.diskHung.close() }, true},
	{"hang a coming write of", func(_ *world, h, _ *host, size float64) func() {
		return h.hangWrite(1 + int64(size*8))
	}, true},
	{"hang the state of", func(_ *world, h, _ *host, _ float64) func() { return h.stateHung.close() }, true},
	{"hang the HSM of", func(_ *world, h, _ *host, _ float64) func() { return h.impair() }, true},
	{"slow the disk of", func(_ *world, h, _ *host, size float64) func() {
		return h.slowDisk(scale(2*time.Second, size*size))
	}, false},
	{"fail a coming write of", func(_ *world, h, _ *host, size float64) func() {
		h.failIn.Store(1 + int64(size*8))
		return func() { h.failIn.Store(0) }
	}, false},

	{"pause", func(w *world, h, _ *host, _ float64) func() { return w.pause(h) }, true},
	{"kill", func(w *world, h, _ *host, _ float64) func() { w.crash(h, false); return h.keepOff() }, true},
	{"cut the power of", func(w *world, h, _ *host, _ float64) func() { w.crash(h, true); return h.keepOff() }, true},
	{"cut all power, longest of", func(w *world, h, _ *host, _ float64) func() {
		for _, x := range w.allHosts() {
			w.crash(x, true)
		}
		return h.keepOff()
	}, true},
	{"stop", func(w *world, h, _ *host, _ float64) func() { w.stop(h); return h.keepOff() }, true},

	{"transfer leadership to", func(w *world, h, other *host, size float64) func() {
		return w.operate(other, "transfer", func(ctx context.Context, p *process) error {
			err := p.TransferLeader(ctx, h.name)
			for tries := int(size * 4); err != nil && tries > 0; tries-- {
				err = p.TransferLeader(ctx, h.name)
			}
			return err
		})
	}, false},
	{"take a snapshot on", func(w *world, h, _ *host, _ float64) func() {
		if p := h.process.Load(); p != nil {
			go p.Library().Snapshot()
		}
		return nil
	}, false},
	{"destroy a secret through", func(w *world, h, _ *host, _ float64) func() {
		return w.operate(h, "purge", destroySecret)
	}, false},
	{"add a member through", func(w *world, h, _ *host, _ float64) func() {
		if len(w.allHosts()) >= w.plan.members+2 {
			return nil
		}
		name := w.addHost().name
		return w.operate(h, "join", func(ctx context.Context, p *process) error { return p.AddMember(ctx, name, name) })
	}, false},
	{"remove", func(w *world, h, other *host, _ float64) func() {
		return w.operate(other, "leave", func(ctx context.Context, p *process) error {
			return p.RemoveMember(ctx, h.name)
		})
	}, false},
}

// oneWay applies a rule to all packets from or to a host.
func (w *world) oneWay(h *host, d simnet.Direction, r simnet.Rule) (undo func()) {
	var undos []func()
	for _, other := range w.allHosts() {
		if r.From, r.To = h.name, other.name; d == simnet.Incoming {
			r.From, r.To = r.To, r.From
		}
		undos = append(undos, w.net.Add(r))
	}
	return all(undos...)
}

// closePort ends and refuses the connections to a host. Those that it makes go on.
func (w *world) closePort(h *host) (undo func()) {
	defer w.net.Reset(h.name, simnet.Incoming, 1)
	return w.net.Add(simnet.Rule{To: h.name, Reject: true})
}

func (w *world) isolate(h *host) (undo func()) {
	return w.connect(h, w.allHosts(), simnet.Rule{Drop: true})
}

func (w *world) pause(h *host) (undo func()) { return all(h.paused.close(), w.isolate(h)) }

func (h *host) keepOff() (undo func()) {
	h.keptOff++
	return func() { h.keptOff-- }
}

// hangWrite hangs the nth wait for the disk from now. Each write waits twice.
func (h *host) hangWrite(n int64) (undo func()) {
	h.hangIn.Store(n)
	return h.writeHung.close()
}

func (h *host) impair() (undo func()) {
	h.impaired.Store(true)
	return func() { h.impaired.Store(false) }
}

func (h *host) slowDisk(by time.Duration) (undo func()) {
	h.diskDelay.Add(int64(by))
	return func() { h.diskDelay.Add(-int64(by)) }
}

// operate runs an operator's command on a member, in the background. It may fail. There is nothing to undo.
func (w *world) operate(h *host, what string, command func(context.Context, *process) error) func() {
	if p := h.process.Load(); slices.Contains(w.processes(), p) {
		w.background.Go(func() {
			ctx, cancel := context.WithTimeout(p.alive, 5*time.Second)
			defer cancel()
			if command(ctx, p) == nil {
				w.count(what)
			}
		})
	}
	return nil
}

// destroySecret writes a secret and destroys it, which makes every member purge its log.
func destroySecret(ctx context.Context, p *process) error {
	envelope := secret.Envelope{
		TrustDomain: trustDomain,
		Unwrap:      func(key, _ []byte) ([]byte, error) { return bytes.Clone(key[len(key)-32:]), nil },
		Wrap: func(key, _ []byte) ([]byte, error) {
			return slices.Concat([]byte{1, 0, 0, 0, 1}, bytes.Repeat([]byte{0}, 28), key), nil // as if under data key 1
		},
	}
	current, _ := p.store.Secret("s")
	put, err := envelope.Seal(current, "s", []byte("secret"), time.Now(), time.Now().Add(time.Hour), "uid 0")
	if err != nil {
		return err
	}
	if _, err := p.store.Writer(p).PutSecret(ctx, put); err != nil {
		return err
	}
	_, err = p.store.Writer(p).DestroySecret(ctx, "s", 0, "")
	return err
}
