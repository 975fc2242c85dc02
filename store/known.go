package store

import (
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// Known is what a member must know before its state is rebuilt: whom to trust, and by which keys the others know each other. It is
// that of one revision. A state that is rebuilt after a crash begins with the last snapshot, and what that, or the log on the
// way, says of authorities was true once.
type Known struct {
	Revision    uint64               `json:"revision"`
	Level       uint32               `json:"level"`
	Sequence    uint64               `json:"sequence"` // of the bundle
	Authorities []identity.Authority `json:"authorities"`
	Foreign     []identity.Foreign   `json:"foreign,omitempty"`
	Members     []identity.Member    `json:"members,omitempty"`
}

// Known returns what is to be kept now. It never goes back: while the state is behind it is what Know was given.
func (s *Store) Known() Known {
	s.mu.RLock()
	defer s.mu.RUnlock()
	v := s.view
	k := Known{Revision: v.revision, Level: v.level, Sequence: v.bundle.Sequence, Authorities: values(v.authorities), Foreign: values(v.foreign), Members: memberTable.list(v)}
	if v.known != nil {
		t := v.known
		k = Known{Revision: t.revision, Level: t.level, Sequence: t.bundle.Sequence, Authorities: values(t.authorities), Foreign: values(t.foreign), Members: values(t.members)}
	}
	return k
}

// Behind reports whether the state is older than what was kept: what it says of all else is of the past.
func (s *Store) Behind() bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.view.known != nil
}

// known is a Known as the view answers it.
type known struct {
	revision uint64
	level    uint32
	*vouched
	members []*identity.Member
}

// Know has Authorities, Bundle, Foreign and Members answer with what was kept until the state has got as far. Call it before
// anything reads.
func (s *Store) Know(k Known) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if k.Revision <= s.view.revision {
		return
	}
	s.view.known = newKnown(s.td, k)
}

func newKnown(td spiffeid.TrustDomain, k Known) *known {
	out := &known{revision: k.Revision, level: k.Level, vouched: &vouched{authorities: pointers(k.Authorities), foreign: pointers(k.Foreign)}, members: pointers(k.Members)}
	out.bundle = makeBundle(td, k.Level, out.authorities, out.foreign)
	out.bundle.Sequence = k.Sequence
	return out
}

func pointers[T any](in []T) []*T {
	out := make([]*T, len(in))
	for i := range in {
		out[i] = &in[i]
	}
	return out
}

func (k *known) caughtUp(revision uint64) bool { return k != nil && revision >= k.revision }

// trusted is what the newest revision that this member has ever had says of authorities.
func (v *view) trusted() *vouched {
	if v.known != nil {
		return v.known.vouched
	}
	return v.vouched
}
