package authn

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	attestor "countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/origin"
	"countersign.io/countersign/internal/text/shellword"
)

// node keeps a banned machine from staying an admin until its SVID expires, and so from lifting its own ban.
func (q *inquiry) node() error {
	switch {
	case q.p.isAgent() || q.door == Agent:
		return q.ownRecord()
	case len(q.p.Selectors) > 0:
		return q.nodeOfEvidence()
	}
	if tag, ok := q.p.Origin.Node(); ok && len(q.cfg.State.Tagged(origin.EndedNodes, tag)) > 0 {
		return finalError(q.lacks("its node is banned, or was banned after the SVID was issued"))
	}
	tag, ok := q.p.Origin.Agent()
	if !ok {
		return nil
	}
	var refusal error
	for _, id := range q.cfg.State.Tagged(origin.Agents, tag) {
		a, ok := q.cfg.State.Agent(id)
		if !ok || !q.p.Origin.IsAgent(a) {
			continue
		}
		if q.CheckAgent(a) == nil {
			return nil
		}
		refusal = finalError(q.lacks("its agent is banned, or must attest again"))
	}
	if refusal == nil && !q.p.AgentForgotten {
		return q.lacks("its agent was evicted, or was banned after the SVID was issued")
	}
	return refusal
}

func (q *inquiry) nodeOfEvidence() error {
	if id := origin.Value(q.p.Selectors, "agent:id"); id != "" {
		a, ok := q.cfg.State.Agent(id)
		if !q.p.AgentForgotten && (!ok || q.outlived(a.Generation)) {
			return GoneError(&identity.Agent{ID: id})
		}
		if !ok {
			return nil
		}
		return q.CheckAgent(a)
	}
	return q.CheckPodsOfNode(origin.Value(q.p.Selectors, "k8s:cluster"), origin.Value(q.p.Selectors, "k8s:node-name"))
}

// CheckPodsOfNode refuses the pods of a banned node. The node's owner has its pods' tokens and its kubelet's
// credentials, and must not use them without the agent.
func (c *Checker) CheckPodsOfNode(cluster, name string) error {
	if c.cfg.State.NodeBanned(cluster, name) {
		return fmt.Errorf(
			"%w: the agent on node %q of Kubernetes cluster %q is banned. The ban also covers the node's pods that "+
				"connect without an agent",
			identity.RefusedBanned, name, cluster)
	}
	return nil
}

// ownRecord judges an agent's own SVID.
func (q *inquiry) ownRecord() error {
	id := q.p.ID.String()
	a, ok := q.cfg.State.Agent(id)
	if !ok {
		return &missing{as: identity.RefusedAgentGone, why: goneAdvice(id)}
	}
	if err := q.CheckAgent(a); err != nil {
		return err
	}
	if q.Agent = a; !attestor.Reattestable(a.Kind) { // its name never comes back
		return nil
	}
	earlier := func() *missing {
		return &missing{
			as: identity.ErrUnauthenticated, why: "this SVID was issued before agent " + id + " was evicted. The " +
				"agent must attest again",
		}
	}
	if a.Generation != 0 || q.p.Origin.HasDigests() {
		if !q.p.Origin.Has(origin.AgentDigest(a)) {
			return earlier()
		}
		return nil
	}
	// A time in the future comes from a wrong clock.
	if begun := q.recordedSince(a); q.p.Issued.Add(identity.Backdate).Before(begun) && !begun.After(q.now) {
		return finalError(earlier())
	}
	return nil
}

// AgentDigests returns those that an agent's own SVID must be issued with.
func AgentDigests(a *identity.Agent) []byte {
	if a.Generation == 0 || !attestor.Reattestable(a.Kind) {
		return nil
	}
	return origin.Join(origin.AgentDigest(a))
}

// recordedSince returns since when an agent of generation zero has been on record without a break.
func (c *Checker) recordedSince(a *identity.Agent) time.Time {
	if !a.FirstAt.IsZero() {
		return a.FirstAt.Truncate(time.Second)
	}
	return a.AttestedAt.Truncate(time.Second)
}

// CheckAgent refuses a recorded agent that is banned, shares a machine with a banned agent, has a service account that
// its kube cluster no longer allows, or rests on an identity provider that has changed.
func (c *Checker) CheckAgent(a *identity.Agent) error {
	if a.Banned {
		return GoneError(a)
	}
	if other, ok := c.cfg.State.BannedWith(a); ok {
		return BannedWithError(a, other)
	}
	if a.Provider != "" {
		if p, ok := c.cfg.Providers.Provider(a.Provider); !ok || !p.Agents || p.Since != a.ProviderSince {
			return fmt.Errorf("%w: agent %s must attest again, because its identity provider %s was deleted or changed",
				identity.ErrDenied, a.ID, a.Provider)
		}
	}
	return c.accountAllowed(a)
}

// CheckProvided refuses the selectors of a provider's workload if the registration that proved them has ended, or if
// the agent of their cloud instance is banned. That includes providers which admit no agents, because an instance can
// get a token for any audience. p is the present registration, or nil.
func CheckProvided(td spiffeid.TrustDomain, p *identity.Provider, since uint64, sel []identity.Selector,
	agent func(id string) (*identity.Agent, bool)) error {
	if p == nil || p.Since != since {
		return fmt.Errorf("%w: the workload's attestation is no longer valid, because its identity provider was "+
			"deleted or reconfigured (issuer, audience or conditions)", identity.ErrDenied)
	}
	if id, ok := attestor.InstanceAgent(td, p.Preset, sel); ok {
		if a, ok := agent(id.String()); ok && a.Banned {
			return fmt.Errorf("%w: agent %s is banned. The ban also covers the instance's workloads that connect "+
				"without an agent",
				identity.RefusedBanned, id)
		}
	}
	return nil
}

// accountAllowed refuses an agent whose service account was removed from its kube cluster's list after attestation. The
// operator who removes it should not have to find and evict each agent.
func (c *Checker) accountAllowed(a *identity.Agent) error {
	if a.KubeAccount == "" {
		return nil
	}
	if k, ok := c.cfg.State.KubeCluster(a.KubeCluster); ok && slices.Contains(k.AgentAccounts, a.KubeAccount) {
		return nil
	}
	return fmt.Errorf("%w: agent %s was attested as service account %s, which may no longer run agents in Kubernetes "+
		"cluster %q. To allow the account, repeat \"countersign kube add NAME\" with --replace --agent-account %s",
		identity.ErrDenied, a.ID, a.KubeAccount, a.KubeCluster, a.KubeAccount)
}

// NewTokenAdvice tells an operator how to admit an agent that the cluster does not know.
func NewTokenAdvice(a *identity.Agent) string {
	command := "countersign token create --agent"
	if a != nil && a.KubeNode != "" {
		command += " --kube-node " + shellword.Quote(a.KubeCluster+"/"+a.KubeNode)
	}
	if a != nil && a.Name != "" {
		command += " --name " + shellword.Quote(a.Name)
	}
	if a != nil {
		for _, s := range a.Selectors {
			if s.Name() == identity.SelectorAgentLabel {
				command += " --label " + strings.Replace(s.Value(), ":", "=", 1)
			}
		}
	}
	return "write a new join token to the agent's join_token_file. It needs the machine's name and labels. To " +
		"create the token, run: `" + command + "`"
}

// GoneError tells a banned or evicted agent why it is refused, and its operator what to do. An evicted agent needs only
// its ID set.
func GoneError(a *identity.Agent) error {
	if a.Banned && (attestor.IsCloud(a.Kind) || a.Kind == attestor.KindTPM) {
		return fmt.Errorf("%w: agent %s is banned. If you trust its machine again, lift the ban by deleting the "+
			"agent's record: `countersign agent evict --banned %s`", identity.RefusedBanned, a.ID, a.ID)
	}
	if a.Banned {
		return fmt.Errorf("%w: agent %s is banned. If you trust its node again, %s",
			identity.RefusedBanned, a.ID, NewTokenAdvice(a))
	}
	return fmt.Errorf("%w: %s", identity.RefusedAgentGone, goneAdvice(a.ID))
}

func goneAdvice(agent string) string {
	by := ""
	if id, err := spiffeid.FromString(agent); err == nil && attestor.KeepsKey(attestor.KindOf(id)) {
		by = ". Because it joined with a token, " + NewTokenAdvice(nil)
	}
	return "agent " + agent + " is no longer registered, because it was evicted or was offline for too long. It must " +
		"attest again" + by
}

// BannedWithError tells an agent that another agent's ban covers it.
func BannedWithError(a *identity.Agent, other string) error {
	if a.KubeNode != "" {
		return fmt.Errorf("%w: agent %s on node %q of Kubernetes cluster %q is banned, and the ban covers every "+
			"agent on that node. If you trust the node again, %s",
			identity.RefusedBanned, other, a.KubeNode, a.KubeCluster, NewTokenAdvice(a))
	}
	return fmt.Errorf("%w: this agent is blocked, because agent %s is banned and has the same common name %q. If you "+
		"trust this machine, give it a certificate with a different name, or %s",
		identity.RefusedBanned, other, a.CommonName(), NewTokenAdvice(a))
}
