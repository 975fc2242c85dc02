package effects

import (
	"slices"

	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/change/aggregate"
)

func (p *plan) banAgent(a *identity.Agent) {
	p.loseAgent(a, true)
	var others []string
	for _, o := range p.index.AgentsOfMachine(a) {
		_, shutOut := p.cfg.State.BannedWith(o)
		admittedSince := a.Banned && o.Kind == node.KindJoin && o.Revision > a.Revision
		if o.Banned || shutOut || admittedSince {
			continue
		}
		others = append(others, o.ID)
		if a.KubeNode != "" && o.KubeCluster == a.KubeCluster && o.KubeNode == a.KubeNode {
			p.lose("agent %s would be shut out too: it is on the same node", o.ID)
		} else {
			p.lose("agent %s would be shut out too: its certificate has the same common name %q", o.ID, a.CommonName())
		}
	}
	p.warnOf(LocksOut, warning.BanSpreads,
		"the ban also covers these agents, which have the same node or certificate name: %s", others)
}

func (p *plan) evictAgent(a *identity.Agent) {
	switch {
	case a.Banned:
		p.gain("agent %s and the other agents that its ban covered may attest again, unless another agent of the "+
			"machine is banned too", a.ID)
		p.warn(Widens, warning.BanLifted, "this lifts the ban of agent %s and of its machine", a.ID)
	case node.KeepsKey(a.Kind):
		p.loseAgent(a, true)
		p.warn(LocksOut, warning.CannotRejoin,
			"the agent joined with a token, so it cannot attest again by itself. To let it back in, %s",
			authn.NewTokenAdvice(a))
		if n := p.index.EntriesNamingAgent(a.ID); n > 0 {
			p.warn(LocksOut, warning.CannotRejoin, "%s this agent by its ID, but a new token gives the agent a "+
				"different ID. To list the affected entries after the eviction, run: `countersign check`",
				prose.Count(n, "entry selects", "entries select"))
		}
	case a.Provider != "":
		p.loseAgent(a, false)
		p.gain("the next process that presents this instance's token becomes its agent, with any key")
	default:
		p.loseAgent(a, false)
	}
}

// loseAgent describes the workloads that an agent stops serving. lasting says that it cannot return by itself.
func (p *plan) loseAgent(a *identity.Agent, lasting bool) {
	needsAgent := func(e *identity.Entry) bool { return valueOf(e.Selectors, "agent:id") == a.ID }
	own := p.view.AdminEntries(p.caller)
	if lasting && len(own) > 0 && !slices.ContainsFunc(own, func(e *identity.Entry) bool { return !needsAgent(e) }) {
		p.warn(LocksOut, warning.OwnRoleLost, "you get your own SVID from this agent, so you lose your role")
	}
	if !p.detailed {
		return
	}
	if n := p.index.EntriesNamingAgent(a.ID); n > 0 && lasting {
		p.lose("%s this agent by its ID, and will no longer match any workload",
			prose.Count(n, "entry selects", "entries select"))
	}
	if a.KubeNode != "" {
		p.lose("the agent serves node %s of Kubernetes cluster %s", a.KubeNode, a.KubeCluster)
	}
	if !p.dryRun {
		p.lose("the agent's workloads get no new SVIDs until it is admitted again")
		return
	}
	if c := p.count(aggregate.Query{Agent: a.ID}); len(c.ConnectedTo) > 0 {
		p.lose("the agent is connected to %s and serves %s, which will get no new SVIDs until it is admitted again",
			Some(c.ConnectedTo), prose.Count(c.Served, "workload", "workloads"))
	} else if len(c.Silent) > 0 {
		p.lose("the agent may be connected to %s, and its workloads get no new SVIDs until it is admitted again",
			Some(c.Silent))
	} else {
		p.lose("the agent is not connected, and its workloads get no new SVIDs until it is admitted again")
	}
}
