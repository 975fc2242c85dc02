package search

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/internal/text/prose"
)

// The records say what would be given. This file asks the services that decide whether it is.

// withheld says why an entry does not give an ID now, or returns nil. Without an entry, it says why nothing does.
func (s *Service) withheld(e *identity.Entry, text string) error {
	id, err := spiffeid.FromString(text)
	if err != nil {
		return err
	}
	return s.cfg.Issuer.Withheld(e, id)
}

// machineRefused says why members serve no machine that the selectors allow, or returns nil. That takes a banned node,
// or the refusal of every agent that fits.
func (s *Service) machineRefused(sel []identity.Selector) error {
	if err := s.nodeRefused(origin.Value(sel, "k8s:cluster"), origin.Value(sel, "k8s:node-name")); err != nil {
		return err
	}
	if id := origin.Value(sel, "agent:id"); id != "" {
		if a, ok := s.cfg.State.Agent(id); ok {
			return s.agentRefused(a)
		}
		return nil
	}
	wanted := slices.DeleteFunc(slices.Clone(sel), func(x identity.Selector) bool {
		return !strings.HasPrefix(string(x), "agent:")
	})
	if len(wanted) == 0 {
		return nil
	}
	var refusal error
	for a := range s.cfg.State.AllAgents() {
		if slices.ContainsFunc(wanted, func(x identity.Selector) bool { return !slices.Contains(a.Selectors, x) }) {
			continue
		}
		err := s.agentRefused(a)
		if err == nil {
			return nil
		}
		refusal = cmp.Or(refusal, err)
	}
	return refusal
}

func (s *Service) agentRefused(a *identity.Agent) error {
	if a.Banned { // the real refusal speaks to the agent
		return fmt.Errorf("agent %s is banned", cmp.Or(a.Name, a.ID))
	}
	if err := s.cfg.Credentials.CheckAgent(a); err != nil {
		return err
	}
	return s.withheld(nil, a.ID)
}

// nodeRefused says why the pods of a node get nothing, or returns nil. Without a cluster, the node may be in any.
func (s *Service) nodeRefused(cluster, node string) (refusal error) {
	if node == "" {
		return nil
	}
	if cluster != "" {
		return s.cfg.Credentials.CheckPodsOfNode(cluster, node)
	}
	for _, k := range s.cfg.State.KubeClusters() {
		refusal = s.cfg.Credentials.CheckPodsOfNode(k.Name, node)
		if refusal == nil {
			break
		}
	}
	return refusal
}

// servedPods leaves out the pods of banned nodes, and says so.
func (s *Service) servedPods(d *description, all []*pod) []*pod {
	served := slices.DeleteFunc(slices.Clone(all), func(p *pod) bool { return s.nodeRefused(p.Cluster, p.Node) != nil })
	if n := len(all) - len(served); n > 0 {
		d.Gaps = append(d.Gaps, fmt.Sprintf("not listing %s on banned nodes, which cannot get this identity",
			prose.Count(n, "pod", "pods")))
	}
	return served
}

// decideSource marks a source that does not give the ID now. e is nil if it has no entry.
func (s *Service) decideSource(x *source, e *identity.Entry, id string) {
	err := s.withheld(e, id)
	if err == nil && e != nil {
		err = s.machineRefused(e.Selectors)
	}
	if err != nil && !x.Withheld {
		x.Withheld, x.Why = true, x.Why+", but this is currently blocked: "+err.Error()
	}
}

// decideSecrets finds the allowances that have no effect for the ID.
func (s *Service) decideSecrets(ctx context.Context, d *description) error {
	for _, p := range d.SecretPolicies {
		if p.Deny {
			continue
		}
		for _, can := range p.Can {
			res, err := s.cfg.CheckSecret(ctx,
				&adminv1.CheckSecretAccessRequest{Ids: []string{d.Id}, Name: p.Prefix, Capability: can})
			if err != nil {
				return err
			}
			if !res.Allowed {
				d.Overruled = append(d.Overruled, &adminv1.DescribeIdentityResponse_Overruled{
					Prefix: p.Prefix, Id: p.Id, Capability: can, Why: res.Reason,
				})
			}
		}
	}
	return nil
}
