package intentions

import (
	"fmt"
	"hash/maphash"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh/hostnames"
)

// tallyBytes bounds the allowed flows of a tally, about 50,000 of them. Denied flows have the same room of their own,
// so that a scanner cannot crowd out the traffic that a change would break.
const tallyBytes = 24 << 20

// peerBytes is the room of plaintext flows whose peer is a workload or a Service, and again of those whose peer is an
// address or a host name.
const peerBytes = 8 << 20

// tally adds up traffic by flow, in bounded memory. The zero value is empty.
type tally struct {
	flows            map[identity.Flow]*identity.Traffic
	allowed, denied  int    // bytes in use
	names, addresses int    // the same for plaintext flows, by their peer
	omitted          uint64 // the count of the flows that found no room
}

func (t *tally) add(seen identity.Traffic) {
	if sum := t.flows[seen.Flow]; sum != nil {
		sum.Add(&seen)
		return
	}
	used, room := &t.allowed, tallyBytes
	switch {
	case hostnames.IsHostOrAddress(&seen.Flow) && t.addresses >= peerBytes:
		seen.Peer = identity.Folded
		t.add(seen)
		return
	case hostnames.IsHostOrAddress(&seen.Flow):
		used, room = &t.addresses, peerBytes
	case seen.Peer != "":
		used, room = &t.names, peerBytes
	case seen.Denied:
		used = &t.denied
	}
	if *used >= room {
		t.omitted = min(t.omitted+seen.Count, identity.MaxTrafficCount)
		return
	}
	if t.flows == nil {
		t.flows = map[identity.Flow]*identity.Traffic{}
	}
	*used += seen.Size()
	t.flows[seen.Flow] = new(seen)
}

// send passes on the flows in parts, in no order. The last part, which may be empty, comes with the gaps.
func (t *tally) send(gaps []string, f func(part []*meshv1.Traffic, gaps []string) error) error {
	var part []*meshv1.Traffic
	size := 0
	for _, sum := range t.flows {
		part = append(part, api.TrafficToWire(sum))
		if size += sum.Size(); size >= messageBytes {
			if err := f(part, nil); err != nil {
				return err
			}
			part, size = nil, 0
		}
	}
	if t.omitted > 0 {
		gaps = append(gaps, fmt.Sprintf("%s left out, because there are too many different ones. Narrow the query "+
			"with --to, --from or --since",
			prose.Count(t.omitted, "connection or request is", "connections or requests are")))
	}
	return f(part, gaps)
}

// recentRecords is the least number of records among which a repetition is noticed.
const recentRecords = 1 << 17

// repeats recognizes the records that an agent sent twice because it got no answer.
type repeats struct {
	seed         maphash.Seed
	newer, older map[uint64]bool
}

func newRepeats() *repeats { return &repeats{seed: maphash.MakeSeed(), newer: map[uint64]bool{}} }

// seen remembers a record, and reports whether it came before.
func (r *repeats) seen(caller, report string, flow identity.Flow) bool {
	if report == "" {
		return false
	}
	type record struct {
		caller, report string
		flow           identity.Flow
	}
	key := maphash.Comparable(r.seed, record{caller, report, flow})
	if r.newer[key] || r.older[key] {
		return true
	}
	if len(r.newer) >= recentRecords {
		r.newer, r.older = map[uint64]bool{}, r.newer
	}
	r.newer[key] = true
	return false
}
