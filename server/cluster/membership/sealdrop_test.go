package membership

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store/seal"
)

// newRotatedSim is a cluster at level 3 whose members have a secret of their own under the first of n data keys.
func newRotatedSim(t testing.TB, n uint32) *sealSim {
	t.Helper()
	s := newSealSim(t)
	for _, m := range s.members {
		var err error
		if m.Local, err = m.Ring.Seal([]byte(m.id), nil); err != nil {
			t.Fatal(err)
		}
	}
	for next := uint32(2); next <= n; next++ {
		if _, _, err := s.members[next%3].beginRotation(t.Context()); err != nil {
			t.Fatal(err)
		}
		s.settle()
	}
	s.check(n)
	return s
}

func (s *sealSim) drop(by int) ([]uint32, error) {
	res, err := s.members[by].Service.DropSeal(context.Background(), &adminv1.Empty{})
	return res.GetDropped(), err
}

// keeps requires every live member to have exactly these data keys on disk.
func (s *sealSim) keeps(want ...uint32) {
	s.t.Helper()
	for _, m := range s.members {
		disk, err := seal.ParseKeyring(m.Disk)
		if err != nil {
			s.t.Fatal(err)
		}
		if got := disk.Terms(); !m.Dead && !slices.Equal(got, want) {
			s.t.Errorf("%s keeps data keys %v, want %v", m.id, got, want)
		}
	}
}

// TestSealDrop: retired data keys go on every member, and only if every member agrees.
func TestSealDrop(t *testing.T) {
	s := newRotatedSim(t, 3)
	s.members[1].Dead = true
	if _, err := s.drop(0); !errors.Is(err, identity.ErrPrecondition) ||
		!strings.Contains(err.Error(), "m2 (it does not answer)") {
		t.Errorf("with a member away: %v", err)
	}
	s.start(s.members[1])
	s.settle()
	s.keeps(1, 2, 3)
	// Something is still encrypted with an old one.
	ad := identity.AuthorityAD(s.td, identity.AuthorityX509, "a0")
	now := s.state.Authorities()[0].SealedKey
	ring, err := seal.ParseKeyring(s.members[0].Disk) // its first key seals
	if err != nil {
		t.Fatal(err)
	}
	old, err := ring.Seal(s.plain["a0"], ad)
	if err != nil {
		t.Fatal(err)
	}
	s.state.Must(s.state.ResealAuthority(t.Context(), identity.AuthorityX509, "a0", old, 0))
	if _, err := s.drop(0); !errors.Is(err, identity.ErrPrecondition) ||
		!strings.Contains(err.Error(), "authority a0 is still encrypted with data key 1") {
		t.Errorf("with a value under an old data key: %v", err)
	}
	s.state.Must(s.state.ResealAuthority(t.Context(), identity.AuthorityX509, "a0", now, 0))
	if got, err := s.drop(2); err != nil || !slices.Equal(got, []uint32{1, 2}) {
		t.Fatalf("dropped %v, %v", got, err)
	}
	s.settle()
	s.check(3)
	s.keeps(3)
	if got, err := s.drop(0); err != nil || len(got) > 0 {
		t.Errorf("dropped again: %v, %v", got, err)
	}
	// The next one has a number of its own.
	if n, _, err := s.members[0].beginRotation(t.Context()); err != nil || n != 4 {
		t.Errorf("rotated to %d, %v", n, err)
	}
	s.settle()
	s.check(4)
	s.keeps(3, 4)
}

// TestSealDropCrashes crashes each member at each durable write while data keys are dropped. It must restart with every
// key that it needs.
func TestSealDropCrashes(t *testing.T) {
	for victim := range 3 {
		for steps := 0; ; steps++ {
			s := newRotatedSim(t, 3)
			v := s.members[victim]
			v.Steps = steps
			if _, err := s.drop(0); err != nil && !errors.Is(err, servertest.ErrCrash) {
				t.Fatal(err)
			}
			s.settle()
			died := v.Dead
			if died {
				s.check(3)
				s.start(v)
			}
			v.Steps = -1
			if _, err := s.drop(1); err != nil {
				t.Fatal(err)
			}
			s.settle()
			s.check(3)
			s.keeps(3)
			if t.Failed() {
				t.Fatalf("m%d dies at step %d", victim+1, steps)
			}
			if !died {
				if steps < 4 {
					t.Fatalf("m%d has only %d steps to die at", victim+1, steps)
				}
				break
			}
		}
	}
}

// TestSealDropsByItself: a cluster that rotates for years never has so many data keys that it cannot rotate any more.
func TestSealDropsByItself(t *testing.T) {
	s := newSealSim(t)
	last := uint32(keepTerms + 20)
	for n := uint32(2); n <= last; n++ {
		if _, _, err := s.members[n%3].beginRotation(t.Context()); err != nil {
			t.Fatal(err)
		}
		s.run(5)
	}
	s.settle()
	s.check(last)
	if got := s.state.SealTerms(); len(got) != keepTerms || got[0].Number != last-keepTerms+1 {
		t.Errorf("%d data keys, from %d on", len(got), got[0].Number)
	}
	for _, m := range s.members {
		if got := m.Ring.Terms(); len(got) != keepTerms {
			t.Errorf("%s has %d data keys", m.id, len(got))
		}
	}
	// Not while somebody might need one.
	s.members[2].Dead = true
	s.state.Must(s.state.RemoveMember(t.Context(), "m3", time.Now())) // or nothing would rotate
	if _, _, err := s.members[0].beginRotation(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.settle()
	if got := len(s.state.SealTerms()); got != keepTerms+1 {
		t.Errorf("%d data keys with a member away", got)
	}
}

func TestSealedBefore(t *testing.T) {
	s := newSealSim(t)
	m, old := s.members[0], s.state.Authorities()[0]
	if m.SealedBefore(&old) {
		t.Error("a key under the active data key counts as old")
	}
	if _, _, err := m.beginRotation(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.settle()
	if !m.SealedBefore(&old) {
		t.Error("a key under a retired data key does not count as old")
	}
}
