package membership

import (
	"context"
	"fmt"
	"slices"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
)

// Previews serves the Preview API's calls about members and data keys.
type Previews struct{ *Service }

// Previews returns the previews of the service's changes.
func (s *Service) Previews() Previews { return Previews{s} }

// RemoveMember previews a removal.
func (s Previews) RemoveMember(ctx context.Context, req *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	all, err := s.cfg.Cluster.Health(ctx)
	if err != nil {
		return nil, fmt.Errorf("removing member %q: getting the members' status: %w", req.Name, err)
	}
	m, err := checkRemovable(all, req.Name)
	if err != nil {
		return nil, fmt.Errorf("removing member %q: %w", req.Name, err)
	}
	rest := slices.DeleteFunc(slices.Clone(all), func(h peers.MemberHealth) bool { return h.ID == m.ID })
	var out checks.Effects
	out.Addf("Member %s at %s would be removed permanently", m.ID, m.Address)
	if m.Leader {
		out.Addf("The member is the leader, so leadership would be transferred first")
	}
	out.Addf("The cluster would have %s left, and would tolerate %s",
		prose.Count(len(rest), "member", "members"), prose.Count(tolerance(rest), "failure", "failures"))
	return out.Response()
}

// RotateSeal previews a new data key.
func (s Previews) RotateSeal(ctx context.Context, _ *adminv1.Empty) (*adminv1.PreviewResponse, error) {
	c := &s.cfg.Sealing
	if !c.enabled() {
		return nil, errNoSealing
	}
	active, ok := s.activeTerm()
	if !ok {
		return nil, fmt.Errorf("%w: the cluster has not registered its first data encryption key yet. Try again "+
			"shortly",
			identity.ErrUnavailable)
	}
	var out checks.Effects
	next := active.Number + 1
	for _, t := range s.cfg.State.SealTerms() {
		next = max(next, t.Number+1)
		if t.State == identity.SealPending {
			out.Addf("Data key %d is already being distributed, so the command would wait for that rotation", t.Number)
			next = t.Number
		}
	}
	if len(out) == 0 {
		out.Addf("Data key %d would be created, sent to every member, and used to re-encrypt the stored keys. Data "+
			"key %d would be kept to decrypt older data", next, active.Number)
	}
	for _, m := range s.sealReports(ctx) {
		if m.Problem != "" {
			out.Addf("The rotation would wait for member %s: %s", m.Id, m.Problem)
		}
	}
	return out.Response()
}

// DropSeal previews the dropping of the retired data keys.
func (s Previews) DropSeal(ctx context.Context, _ *adminv1.Empty) (*adminv1.PreviewResponse, error) {
	retired, err := s.retiredTerms(ctx)
	if err != nil {
		return nil, err
	}
	var out checks.Effects
	for _, n := range retired {
		out.Addf("Data key %d would be dropped on every member. No current data is encrypted with it", n)
	}
	if len(retired) == 0 {
		out.Addf("There is no retired data key, so nothing would change")
	}
	return out.Response()
}
