package membership

import (
	"context"
	"fmt"
	"slices"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/featurelevel"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/peers"
)

// Previews serves the Preview API's calls about members and data keys.
type Previews struct{ *Service }

// Previews returns the previews of the service's changes.
func (s *Service) Previews() Previews { return Previews{s} }

// RemoveMember previews a removal.
func (s Previews) RemoveMember(ctx context.Context, req *adminv1.NameRequest) (*adminv1.PreviewResponse, error) {
	all, err := s.cfg.Cluster.Health(ctx)
	if err != nil {
		return nil, fmt.Errorf("removing member %q: asking the members: %w", req.Name, err)
	}
	m, err := checkRemovable(all, req.Name)
	if err != nil {
		return nil, fmt.Errorf("removing member %q: %w", req.Name, err)
	}
	rest := slices.DeleteFunc(slices.Clone(all), func(h peers.MemberHealth) bool { return h.ID == m.ID })
	var out checkup.Effects
	out.Addf("member %s at %s would be removed for good", m.ID, m.Address)
	if m.Leader {
		out.Addf("it leads: another would first")
	}
	out.Addf("of the %d that are left, %d could fail and there would still be a leader", len(rest), tolerance(rest))
	return out.Response()
}

// RotateSeal previews a new data key.
func (s Previews) RotateSeal(ctx context.Context, _ *adminv1.Empty) (*adminv1.PreviewResponse, error) {
	c := &s.cfg.Sealing
	if !c.enabled() {
		return nil, errNoSealing
	}
	if s.cfg.State.Level() < featurelevel.Rotation {
		return nil, fmt.Errorf("%w: data keys cannot change until every member runs this version: "+
			"countersign cluster status shows versions", identity.ErrPrecondition)
	}
	active, ok := s.activeTerm()
	if !ok {
		return nil, fmt.Errorf("%w: the first data key is not on record yet: try again shortly",
			identity.ErrUnavailable)
	}
	var out checkup.Effects
	next := active.Number + 1
	for _, t := range s.cfg.State.SealTerms() {
		next = max(next, t.Number+1)
		if t.State == identity.SealPending {
			out.Addf("data key %d is already being distributed: the command would wait for it", t.Number)
			next = t.Number
		}
	}
	if len(out) == 0 {
		out.Addf("data key %d would be made, given to every member, and everything sealed anew under it; "+
			"data key %d stays, to open what is old", next, active.Number)
	}
	for _, m := range s.sealReports(ctx) {
		if m.Problem != "" {
			out.Addf("member %s would be waited for: %s", m.Id, m.Problem)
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
	var out checkup.Effects
	for _, n := range retired {
		out.Addf("data key %d would be dropped on every member: nothing in the state is sealed under it", n)
	}
	if len(retired) == 0 {
		out.Addf("there is no retired data key: nothing would change")
	}
	return out.Response()
}
