package scopes

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
)

// This file has the rules for the reads about running workloads, and for countersign check.

type (
	description = adminv1.DescribeIdentityResponse
	identities  = adminv1.ListIdentitiesResponse
	identityRow = adminv1.ListIdentitiesResponse_Identity
	holders     = adminv1.CountHoldersResponse
	nearest     = adminv1.ExplainEntriesResponse
)

func (s *Service) insightReads() map[string]scope.Rule {
	return map[string]scope.Rule{
		adminv1.Insight_DescribeIdentity_FullMethodName: serves(s.describeIdentity),
		adminv1.Live_ListIdentities_FullMethodName: pages[adminv1.ListIdentitiesRequest, identities, *identityRow]{
			token:    func(r *adminv1.ListIdentitiesRequest) *string { return &r.After },
			page:     func(r *identities) (*[]*identityRow, *string) { return &r.Identities, &r.Next },
			key:      (*identityRow).GetId,
			sees:     func(set scope.Set, row *identityRow) bool { return set.HasID(row.Id) },
			prefixes: idPrefixes,
		}.rule(),
		adminv1.Live_CountHolders_FullMethodName:   serves(s.countHolders),
		adminv1.Live_ExplainEntries_FullMethodName: serves(explainEntries),
		adminv1.Live_ListWorkloads_FullMethodName: asks(func(set scope.Set, r *adminv1.ListWorkloadsRequest) error {
			if !set.HasWorkload(texts[identity.Selector](r.Selectors)) {
				return outside(set, "a workload without the scope's selectors")
			}
			return nil
		}),
		adminv1.Mesh_ListMesh_FullMethodName: sends(func(set scope.Set, m *adminv1.ListMeshResponse) bool {
			ns := m.Namespace
			if sel := []string{"k8s:cluster:" + ns.GetCluster(), "k8s:ns:" + ns.GetName()}; !hasWorkload(set, sel) {
				m.Namespace = nil
			}
			return m.Namespace != nil || ns == nil
		}),
		adminv1.Intentions_ListTraffic_FullMethodName: sends(func(set scope.Set, m *adminv1.ListTrafficResponse) bool {
			m.Traffic = slices.Clone(m.Traffic) // the handler may use its slice again
			only(&m.Traffic, func(t *meshv1.Traffic) bool { return set.HasID(t.From) || set.HasID(t.To) })
			return true
		}),
		adminv1.Checkup_Examine_FullMethodName: answers(s.limitExamined),
	}
}

func hasWorkload(set scope.Set, sel []string) bool {
	return set.HasWorkload(texts[identity.Selector](sel))
}

func idPrefixes(s *identity.Scope) (prefixes []string) {
	for _, p := range s.IDs {
		prefixes = append(prefixes, strings.TrimSuffix(string(p), "*"))
	}
	return prefixes
}

func (s *Service) describeIdentity(set scope.Set, req *adminv1.DescribeIdentityRequest,
	next func(*adminv1.DescribeIdentityRequest) (*description, error)) (*description, error) {
	if !set.HasID(req.Id) && !set.HasID(s.cfg.TrustDomain.IDString()+req.Id) {
		return nil, outside(set, "the ID %.200q", req.Id)
	}
	d, err := next(req)
	if err != nil {
		return nil, err
	}
	only(&d.Agents, func(a *adminv1.Agent) bool { return seesAgent(set, a) })
	for _, h := range d.Holders {
		if set.HasAgent(texts[identity.Selector](h.Selectors)) {
			continue
		}
		h.Agent, h.AgentName = "", ""
		if !hasWorkload(set, h.Selectors) { // as in ListWorkloads
			h.Selectors = nil
		}
		only(&h.Selectors, func(sel string) bool { return !strings.HasPrefix(sel, "agent:") })
	}
	only(&d.Outbound, func(r *meshv1.Intention) bool { return seesRule(set, r) })
	only(&d.SecretPolicies, func(p *adminv1.SecretPolicy) bool { return seesPolicy(set, p) })
	only(&d.Overruled, func(o *adminv1.DescribeIdentityResponse_Overruled) bool {
		return set.SeesPolicy(o.Prefix, o.Id)
	})
	restrictEvents(set, &d.Svids)
	restrictEvents(set, &d.Refusals)
	return d, nil
}

func (s *Service) countHolders(set scope.Set, req *adminv1.CountHoldersRequest,
	next func(*adminv1.CountHoldersRequest) (*holders, error)) (*holders, error) {
	resp, err := next(req)
	if err != nil {
		return nil, err
	}
	for i, id := range req.Entries {
		if !s.seesEntryWithID(set, id) {
			resp.Workloads[i] = 0
		}
	}
	return resp, nil
}

// explainEntries answers alike for a workload that is outside and for one that does not exist.
func explainEntries(set scope.Set, req *adminv1.ExplainEntriesRequest,
	next func(*adminv1.ExplainEntriesRequest) (*nearest, error)) (*nearest, error) {
	const usual, most = 3, 20
	limit := int(cmp.Or(req.Limit, usual))
	req.Limit = max(req.Limit, most)
	resp, err := next(req)
	if errors.Is(err, identity.ErrNotFound) {
		resp = &nearest{}
	} else if err != nil {
		return nil, err
	}
	only(&resp.Workloads, func(w *adminv1.ExplainEntriesResponse_Workload) bool {
		only(&w.Nearest, func(c *adminv1.ExplainEntriesResponse_Candidate) bool { return seesEntry(set, c.Entry) })
		w.Nearest = w.Nearest[:min(len(w.Nearest), limit)]
		return hasWorkload(set, w.Selectors)
	})
	if len(resp.Workloads) == 0 {
		return nil, outside(set, "that workload is unknown, or")
	}
	return resp, nil
}

// limitExamined names only the checks that ran. Package checks has limited the findings already.
func (s *Service) limitExamined(_ scope.Set, resp *adminv1.ExamineResponse) error {
	only(&resp.Examined, s.cfg.Checks().RunsForScopes)
	return nil
}
