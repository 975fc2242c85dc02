package effects

import (
	"slices"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/featurelevel"
	"countersign.io/countersign/internal/warning"
	"countersign.io/countersign/server/access"
	"countersign.io/countersign/server/internal/gather"
)

func (p *plan) banAgent(a *identity.Agent) {
	p.loseAgent(a, true)
	if p.cfg.State.Level() < featurelevel.LastingKeys { // below that level, a ban covers only this agent
		return
	}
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
		"the ban also shuts out the agents with the same node or certificate name: %s", others)
}

func (p *plan) evictAgent(a *identity.Agent) {
	switch {
	case a.Banned:
		p.gain("agent %s may attest again, and so may whoever was shut out with it, "+
			"unless another agent of the machine is banned too", a.ID)
		p.warn(Widens, warning.BanLifted, "it ends the ban of agent %s and of its machine", a.ID)
	case node.KeepsKey(a.Kind):
		p.loseAgent(a, true)
		p.warn(LocksOut, warning.CannotRejoin,
			"the agent joined by a token, so it cannot attest again by itself: to let it back in, %s",
			access.NewTokenAdvice(a))
		if n := p.index.EntriesNamingAgent(a.ID); n > 0 {
			p.warn(LocksOut, warning.CannotRejoin, "%d entries select this agent by its ID, and a new token gives it "+
				"another ID: countersign check lists them after the eviction", n)
		}
	case a.Provider != "":
		p.loseAgent(a, false)
		p.gain("the next process that shows this instance's token becomes its agent, whatever its key")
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
		p.lose("%d entries select it by its ID, and match nobody without it", n)
	}
	if a.KubeNode != "" {
		p.lose("it speaks for node %s of kube cluster %s", a.KubeNode, a.KubeCluster)
	}
	if !p.dryRun {
		p.lose("its workloads get no new SVIDs meanwhile")
		return
	}
	if c := p.count(gather.Query{Agent: a.ID}); len(c.ConnectedTo) > 0 {
		p.lose("it is connected to %s and serves %d workloads, which get no new SVIDs meanwhile",
			Some(c.ConnectedTo), c.Served)
	} else if len(c.Silent) > 0 {
		p.lose("it may be connected to %s, and its workloads get no new SVIDs meanwhile", Some(c.Silent))
	} else {
		p.lose("it is not connected, and its workloads get no new SVIDs meanwhile")
	}
}
