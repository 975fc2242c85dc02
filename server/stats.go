package server

import (
	"sync/atomic"

	"google.golang.org/grpc/codes"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
)

// Attestations are how many nodes tried to prove themselves in one way.
type Attestations struct{ Accepted, Refused uint64 }

// Stats are numbers of this run.
type Stats struct {
	Agents       int // that have a Sync stream with this member
	Refused      map[codes.Code]uint64
	Attestations map[string]Attestations // by node.Kind..., and node.EvidenceLasting
}

// tally is counted with an atomic addition each: it is in every call's way.
type tally struct {
	attested [4]struct{ accepted, refused atomic.Uint64 } // in the order of attestKinds
}

func attestKinds() [4]string {
	return [4]string{node.KindJoin, node.KindKube, node.KindX509Pop, node.EvidenceLasting}
}

// attest counts an attestation that has ended. What came without evidence of a kind is none.
func (s *tally) attest(begin *nodev1.AttestRequest_Begin, err error) {
	kind := 0
	switch begin.GetEvidence().(type) {
	case *nodev1.AttestRequest_Begin_JoinToken:
	case *nodev1.AttestRequest_Begin_KubeToken:
		kind = 1
	case *nodev1.AttestRequest_Begin_X509Pop:
		kind = 2
	case *nodev1.AttestRequest_Begin_Lasting:
		kind = 3
	default:
		return
	}
	if err != nil {
		s.attested[kind].refused.Add(1)
		return
	}
	s.attested[kind].accepted.Add(1)
}

// Stats may be called at any time, and waits for nothing.
func (s *Server) Stats() Stats {
	out := Stats{Agents: s.hub.agents(), Refused: s.rpc.Refusals(), Attestations: map[string]Attestations{}}
	for i, k := range attestKinds() {
		a := &s.stats.attested[i]
		out.Attestations[k] = Attestations{Accepted: a.accepted.Load(), Refused: a.refused.Load()}
	}
	return out
}
