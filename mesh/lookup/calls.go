package lookup

import (
	"time"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/mesh"
)

const (
	// noteEvery is how often a cache passes on one outcome of one key.
	noteEvery = 10 * time.Second
	// maxOutcomes leaves room for those of later releases.
	maxOutcomes = 16
	// maxNotes bounds the notes that wait for a stream. Beyond it the oldest are dropped.
	maxNotes = 1024
)

// CallNoter is a Source that wants to know how calls to imports end. Serve tells it only about the keys that the stream
// watches.
type CallNoter interface {
	// NoteCall MUST NOT block. The outcome is that of meshv1.ImportCall, and may be any number.
	NoteCall(key mesh.Key, outcome uint32)
}

// NoteCall implements CallNoter by passing the outcome on. It drops repetitions, and keys that cannot be imports.
func (c *Cache[T]) NoteCall(key mesh.Key, outcome uint32) {
	key = canonical(key)
	c.mu.Lock()
	defer c.mu.Unlock()
	e := c.entries[key]
	if e == nil || outcome >= maxOutcomes {
		return
	}
	if to := e.answer.GetDestination(); to.GetServerName() == "" && to.GetKind() != meshv1.Destination_KIND_REFUSED {
		return
	}
	if last, ok := e.noted[outcome]; ok && time.Since(last) < noteEvery {
		return
	}
	if e.noted == nil {
		e.noted = map[uint32]time.Time{}
	}
	e.noted[outcome] = time.Now()
	c.toNote = append(c.toNote[max(0, len(c.toNote)+1-maxNotes):],
		&meshv1.ImportCall{Key: key.String(), Outcome: outcome})
	c.wake.Notify()
}

func (s *server) noteCalls(calls []*meshv1.ImportCall) {
	noter, ok := s.source.(CallNoter)
	for _, call := range calls {
		if k := s.keys[call.GetKey()]; ok && k != nil {
			noter.NoteCall(k.key, call.GetOutcome())
		}
	}
}
