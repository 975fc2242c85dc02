package push

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/state"
)

// partBytes is the size at which a part of a set ends. Other messages of the stream go between the parts.
const partBytes = 32 << 10

// destination is a SPIFFE ID whose rules some agent follows.
type destination struct {
	id        string
	interests map[*interest]struct{} // guarded by ruleIndex.mu
	stale     atomic.Bool            // a rule has changed since set was read

	mu  sync.Mutex // held while the set is read, so that all streams share the work
	set *ruleSet
}

// ruleSet is the rules of a destination at one position. It is immutable. It keeps no encoded copy, because a rule for
// a prefix is in the sets of many destinations.
type ruleSet struct {
	api.Position
	rules  []*identity.Intention // the store's
	digest []byte
	size   uint64 // of all parts
}

// currentSet returns the destination's rules. It reads them again if they have changed, or if the agent has seen a
// later position than that of the last reading.
func (d *destination) currentSet(st state.Reader, seen api.Position) (*ruleSet, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	old := d.set
	if !d.stale.Swap(false) && old != nil && (!old.Before(seen) || old.Revision == st.Revision()) {
		return old, nil
	}
	set := &ruleSet{Position: api.Position{Sequence: st.Bundle().Sequence}}
	set.rules, set.Revision = st.IntentionSet(d.id)
	if old != nil && slices.Equal(old.rules, set.rules) {
		set.digest, set.size = old.digest, old.size
	} else if err := set.measure(); err != nil {
		d.set = nil
		return nil, err
	}
	d.set = set
	return set, nil
}

// measure computes the digest and the size.
func (s *ruleSet) measure() (err error) {
	h := sha256.New()
	var part []byte
	for rest := s.rules; len(rest) > 0; {
		if part, rest, err = encodePart(part[:0], rest); err != nil {
			return err
		}
		h.Write(part)
		s.size += uint64(len(part))
	}
	s.digest = h.Sum(nil)
	return nil
}

// encodePart appends the first rules to part as a meshv1.RuleSet, and returns the other rules.
func encodePart(part []byte, rules []*identity.Intention) (_ []byte, rest []*identity.Intention, err error) {
	one := &meshv1.RuleSet{Rules: make([]*meshv1.Intention, 1)} // encoded messages merge when they are concatenated
	for ; len(rules) > 0 && len(part) < partBytes; rules = rules[1:] {
		r := api.IntentionToWire(rules[0])
		r.Note, r.ManagedBy = "", "" // operators do not write these for workloads
		one.Rules[0] = r
		if part, err = (proto.MarshalOptions{Deterministic: true}).MarshalAppend(part, one); err != nil {
			return nil, nil, fmt.Errorf("encoding intention %s: %w", r.Id, err)
		}
	}
	return part, rules, nil
}
