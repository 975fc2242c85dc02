package search

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

const (
	// maxSurplus is how many entries one check names.
	maxSurplus = 3
	// maxOwnSurplus is how many entries a member sends. It is higher, because a scoped admin sees only some of them.
	maxOwnSurplus = 1000
)

// ExamineSurplus reports the entries that give a live workload nothing, because too many older ones match it. If the
// entries' selectors differ, only a workload shows that they meet.
func (s *Service) ExamineSurplus(ctx context.Context, x *checks.Report) {
	var entries []string
	// The request is valid. Other checks report the members that are silent, or too old to know the question.
	_, _ = s.askShares(ctx, &memberv1.ShareRequest{Surplus: true}, func(p *share) {
		entries = append(entries, p.Surplus...)
	})
	if len(entries) == 0 {
		return
	}
	slices.Sort(entries)
	var found []*identity.Entry
	for e := range s.cfg.State.AllEntries() {
		if _, ok := slices.BinarySearch(entries, e.ID); ok {
			found = append(found, e)
		}
	}
	slices.SortFunc(found, func(a, b *identity.Entry) int { return cmp.Compare(a.ID, b.ID) })
	named := 0
	for _, e := range found {
		if named == maxSurplus {
			break
		}
		checks.About(ctx, x, e, func() {
			named++
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Entry(e.ID),
				Problem: fmt.Sprintf("a running workload matches too many entries (the limit is %d identities), so "+
					"it gets no SVID from this entry or from newer ones", rpc.MaxIdentities),
				Remedy:  "delete some of the entries that match the workload, or narrow their selectors",
				Command: "countersign entry show " + e.ID,
			})
		})
	}
}

// ownSurplus returns the first entry that is left out, for some of this member's workloads that match too many.
func (s *Service) ownSurplus(ctx context.Context) (entries []string) {
	for w := range s.cfg.Agents.Workloads("") {
		if ctx.Err() != nil || len(entries) == maxOwnSurplus {
			break
		}
		sel, known := s.cfg.Issuer.KnownFacts(w.Selectors)
		if !known {
			sel = w.Selectors
		}
		var surplus interface{ FirstSurplus() string }
		_, err := s.cfg.Issuer.Rehearse(sel)
		if errors.As(err, &surplus) && !slices.Contains(entries, surplus.FirstSurplus()) {
			entries = append(entries, surplus.FirstSurplus())
		}
	}
	return entries
}
