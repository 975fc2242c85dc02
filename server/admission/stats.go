package admission

import (
	"sync/atomic"

	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
)

// Attestations counts the attempts with one kind of evidence.
type Attestations struct{ Accepted, Refused uint64 }

// tally uses atomic counters, because every attestation updates it.
type tally struct {
	attested [4]struct{ accepted, refused atomic.Uint64 } // in the order of attestKinds
}

func attestKinds() [4]string {
	return [4]string{node.KindJoin, node.KindKube, node.KindX509Pop, node.EvidenceLasting}
}

// count counts a finished attestation. It ignores a request without evidence.
func (s *tally) count(begin *nodev1.AttestRequest_Begin, err error) {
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

// Attestations returns the counts of this run, by node.Kind... and node.EvidenceLasting.
func (s *Service) Attestations() map[string]Attestations {
	out := map[string]Attestations{}
	for i, k := range attestKinds() {
		a := &s.stats.attested[i]
		out[k] = Attestations{Accepted: a.accepted.Load(), Refused: a.refused.Load()}
	}
	return out
}
