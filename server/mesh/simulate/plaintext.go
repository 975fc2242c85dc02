package simulate

import (
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/callers"
)

const whyCaller = "the caller's SPIFFE ID is unknown, because it has no pod now or is outside your scope"

// plainCall is what a record and a need have in common.
type plainCall struct {
	caller, to string
	port       uint16
}

// futureIDs holds the IDs with which plaintext callers will make their next connection.
type futureIDs map[plainCall][]string

func newFutureIDs(needs []callers.Need) futureIDs {
	ids := futureIDs{}
	for _, n := range needs {
		if call := (plainCall{n.Caller, n.To, n.Port}); !slices.Contains(ids[call], n.From) {
			ids[call] = append(ids[call], n.From)
		}
	}
	return ids
}

// findings returns how the change affects a flow. For a plaintext caller, it judges the next connection instead.
func (s *simulation) findings(f *identity.Flow) (out []Finding) {
	if f.Peer == "" || f.Kind == identity.TrafficOutside {
		if finding, found := s.judge(f); found {
			out = append(out, finding)
		}
		return out
	}
	if f.Denied {
		return nil
	}
	for _, id := range s.future[plainCall{f.Peer, f.To, f.Port}] {
		next := identity.Flow{Kind: f.Kind, From: id, To: f.To, Port: f.Port}
		if id == "" {
			next.From = identity.Folded // It could be anybody.
		}
		finding, found := s.judge(&next)
		if !found {
			continue
		}
		finding.From, finding.Peer = id, f.Peer
		if id == "" {
			finding.Why = whyCaller
		}
		out = append(out, finding)
	}
	return out
}
