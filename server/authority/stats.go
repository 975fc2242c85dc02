package authority

import "countersign.io/countersign/identity"

// Stats is what only the leader knows about rotations and the upstream. On other members it is all zero.
type Stats struct {
	Waiting                            map[identity.AuthorityKind]int  // at the rotation's last gate
	Failing                            map[identity.AuthorityKind]bool // the rotation's last step
	SignFails, RootsFail, StoringFails bool                            // with the upstream
}

// Stats asks nobody.
func (s *Service) Stats() Stats {
	out := Stats{Waiting: map[identity.AuthorityKind]int{}, Failing: map[identity.AuthorityKind]bool{}}
	s.rotations.mu.Lock()
	for _, kind := range []identity.AuthorityKind{identity.AuthorityX509, identity.AuthorityJWT} {
		out.Waiting[kind], out.Failing[kind] = s.rotations.waiting[kind], s.rotations.problem[kind] != ""
	}
	s.rotations.mu.Unlock()
	h := &s.upstream
	h.mu.Lock()
	defer h.mu.Unlock()
	out.SignFails, out.RootsFail, out.StoringFails = h.sign != nil, h.follow != nil, h.store != nil
	return out
}
