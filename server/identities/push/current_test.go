package push

import (
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	nodev1 "countersign.io/countersign/api/node/v1"
)

func TestStatusIsSentOnceForEachChange(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.SetCurrent(true)
		p := r.connect("a")
		r.hub.mu.Lock() // as during a change of many entries
		defer r.hub.mu.Unlock()

		for _, current := range []bool{false, true, false} {
			r.SetCurrent(current)
			if m := p.next(); !proto.Equal(m, &nodev1.SyncResponse{Current: &current}) {
				t.Errorf("got %v, want only the status %t", m, current)
			}
			r.SetCurrent(current)
			if m := p.next(); m != nil {
				t.Errorf("got %v, want nothing while the status stays the same", m)
			}
		}
	})
}

func TestStatusOvertakesWaitingUpdates(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.SetCurrent(true)
		p := r.connect("a")
		many := map[uint64]verdict{}
		for handle := range uint64(4 * maxHandles) {
			many[handle] = verdict{strict: true}
		}
		p.session.notifyChanged(many)
		synctest.Wait()
		// The refusal of this request is in line before the status changes.
		p.in <- &nodev1.SyncRequest{Message: &nodev1.SyncRequest_Subscribe{Subscribe: &nodev1.Subscribe{SpiffeId: db}}}
		synctest.Wait()

		r.SetCurrent(false)
		if m := p.next(); !m.GetCurrent() {
			t.Fatal("the message that was already leaving lacks the earlier status")
		}
		later := 0
		for m := p.next(); m != nil; m = p.next() {
			later++
			if m.Current == nil || *m.Current {
				t.Errorf("message %d after the change lacks the new status", later)
			}
		}
		if later != 4 {
			t.Errorf("got %d more messages, want the refusal and three updates", later)
		}
	})
}

func TestStatusThatChangesWhileItIsSentIsSentAgain(t *testing.T) {
	withRig(t, func(t *testing.T, r *rig) {
		r.SetCurrent(false)
		p := r.connect("a")
		r.SetCurrent(true)
		synctest.Wait()
		r.SetCurrent(false)

		for _, want := range []bool{true, false} {
			if m := p.next(); !proto.Equal(m, &nodev1.SyncResponse{Current: &want}) {
				t.Errorf("got %v, want the status %t", m, want)
			}
		}
	})
}
