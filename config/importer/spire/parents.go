package spire

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/config/spireparent"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/times"
)

// SPIRE gives an entry to the agents that its parent ID stands for: the agent with that ID, the agents that match a
// node alias with that ID, and the agents that are given any other entry with that ID. We have no parents, so each
// group of those agents becomes selectors in a copy of the entry.

// scope is one group of agents.
type scope struct {
	selectors     []identity.Selector
	cluster, node string    // of agents in Kubernetes, whose selectors differ between pods and processes
	given         bool      // by --parent
	until         time.Time // the earliest expiry among the ancestors, or zero
}

// reach is all that a parent ID stands for.
type reach struct {
	scopes []scope
	lacks  string // why some agents are missing from the scopes, or ""
	remedy string // an alternative to --parent, which ends in "or ", or ""
}

// maxScopes limits the copies of one entry.
const maxScopes = 256

type parents struct {
	given    map[identity.Pattern][]scope
	byID     map[spiffeid.ID][]*entry
	resolved map[spiffeid.ID]reach
	// accounts has the value of agent_ns or agent_sa in the aliases of each cluster, or "*" if they differ.
	accounts      map[[2]string]string
	ignoreAccount bool
}

// isAlias reports whether the entry names agents and no workload. spire-server token generate makes the second form.
func (e *entry) isAlias() bool {
	return e.Parent.Path() == "/spire/server" ||
		len(e.Selectors) == 1 && e.Selectors[0] == selector{"spiffe_id", e.Parent.String()}
}

// isAgent reports whether the ID is that of one agent. SPIRE lets no entry have such an ID.
func isAgent(id spiffeid.ID) bool { return strings.HasPrefix(id.Path(), "/spire/agent/") }

func (e *entry) kubeCluster() string {
	for _, s := range e.Selectors {
		if name, value := kubeField(s); name == "cluster" {
			return value
		}
	}
	return ""
}

// newParents takes the entries that are in force.
func newParents(entries []*entry, o Options) (*parents, error) {
	p := &parents{
		given: map[identity.Pattern][]scope{}, byID: map[spiffeid.ID][]*entry{}, resolved: map[spiffeid.ID]reach{},
		accounts: map[[2]string]string{}, ignoreAccount: o.IgnoreAgentAccount,
	}
	for _, flag := range o.Parents {
		given, err := spireparent.Parse(flag)
		if err != nil {
			return nil, importer.Invalid("--parent %.200q: %s", redact(flag), importer.Reason(err))
		}
		p.given[given.IDs] = append(p.given[given.IDs],
			scope{selectors: given.Selectors, cluster: given.Cluster, node: given.Node, given: true})
	}
	for _, e := range entries {
		p.byID[e.SPIFFEID.ID] = append(p.byID[e.SPIFFEID.ID], e)
		cluster := e.kubeCluster()
		for _, s := range e.Selectors {
			if name, value := kubeField(s); name == "agent_ns" || name == "agent_sa" {
				key := [2]string{cluster, name}
				if before, ok := p.accounts[key]; ok && before != value {
					value = "*"
				}
				p.accounts[key] = value
			}
		}
	}
	return p, nil
}

// mapped returns what the most specific --parent says about an ID.
func (p *parents) mapped(parent spiffeid.ID) []scope {
	entries := p.byID[parent]
	if len(entries) == 0 && !isAgent(parent) {
		// SPIRE gives the entries below this ID to nobody, so a wildcard must not bring them back.
		return p.given[identity.Pattern(parent.String())]
	}
	for _, pattern := range slices.Backward(identity.PatternsOf(parent.String())) {
		if scopes := slices.Clone(p.given[pattern]); scopes != nil {
			until := lastExpiry(entries)
			for i := range scopes {
				scopes[i].until = until
			}
			return scopes
		}
	}
	return nil
}

// lastExpiry returns when all of the entries have ended, or the zero time.
func lastExpiry(entries []*entry) (last time.Time) {
	for _, e := range entries {
		if e.ExpiresAt == 0 {
			return time.Time{}
		}
		if e.expiry().After(last) {
			last = e.expiry()
		}
	}
	return last
}

// of returns the agents that a workload's entry is for.
func (p *parents) of(e *entry) reach {
	// A pod runs on one node, so its UID says as much as the ID of that node's agent.
	if m := kubeAgent.FindStringSubmatch(e.Parent.Path()); m != nil && kubeClusterName.MatchString(m[1]) &&
		e.selects("k8s:pod-uid:") && p.mapped(e.Parent.ID) == nil {
		return reach{scopes: []scope{{cluster: m[1]}}}
	}
	return p.resolve(e.Parent.ID)
}

func (e *entry) selects(prefix string) bool {
	return slices.ContainsFunc(e.Selectors, func(s selector) bool { return strings.HasPrefix(s.String(), prefix) })
}

// resolve visits each ID once.
func (p *parents) resolve(parent spiffeid.ID) (r reach) {
	if r, ok := p.resolved[parent]; ok {
		return r
	}
	defer func() { p.resolved[parent] = r }()
	if r.scopes = p.mapped(parent); r.scopes != nil {
		return r
	}
	if selectors := agentSelectors(parent.Path()); selectors != nil {
		return reach{scopes: []scope{{selectors: selectors}}}
	}
	p.resolved[parent] = reach{lacks: "is its own ancestor"}
	seen := map[string]bool{}
	for _, e := range p.byID[parent] {
		var part reach
		switch {
		case e.fault != "":
			part.lacks = "is the ID of an entry that cannot be read"
		case e.Parent.Path() == "/spire/server":
			part = p.alias(e)
		case e.Parent.ID != parent:
			if part = p.resolve(e.Parent.ID); part.lacks != "" {
				part.lacks = "depends on " + redact(e.Parent.String()) + ", whose agents are not all known"
			}
		}
		if r.lacks == "" {
			r.lacks, r.remedy = part.lacks, part.remedy
		}
		for _, s := range part.scopes {
			s.until = times.EarlierNonZero(s.until, e.expiry())
			if key := fmt.Sprintf("%q %q %q %d", s.selectors, s.cluster, s.node, s.until.Unix()); !seen[key] {
				seen[key], r.scopes = true, append(r.scopes, s)
			}
		}
		if len(r.scopes) > maxScopes {
			return reach{lacks: fmt.Sprintf("expands to more than %d groups of agents", maxScopes)}
		}
	}
	switch {
	case len(r.scopes) > 0 || r.lacks != "":
	case isAgent(parent):
		r.lacks = "is a SPIRE agent whose ID does not identify the machine"
	default:
		r.lacks = "is not the ID of any usable entry in the file"
	}
	return r
}

// alias translates the selectors of a node alias.
func (p *parents) alias(e *entry) reach {
	if len(e.Selectors) == 1 && e.Selectors[0].Type == "spiffe_id" {
		agent, err := spiffeid.FromString(e.Selectors[0].Value)
		if err == nil && isAgent(agent) {
			if r := p.resolve(agent); r.lacks == "" {
				return r
			}
		}
	}
	s, account := scope{cluster: e.kubeCluster()}, ""
	for _, theirs := range e.Selectors {
		name, value := kubeField(theirs)
		ours, ofMachine := machineSelector(theirs)
		switch {
		case ofMachine:
			s.selectors = append(s.selectors, ours)
		case name != "" && !kubeClusterName.MatchString(s.cluster):
			return reach{lacks: "has a missing or invalid cluster name (expected lower-case letters, digits, hyphens " +
				"and dots)"}
		case name == "cluster" && value == s.cluster:
		case name == "agent_node_name" && value != "" && s.node == "":
			s.node = value
		case name != "agent_ns" && name != "agent_sa":
			return reach{lacks: fmt.Sprintf("has the selector %.200q, which Countersign does not support",
				redact(theirs.String()))}
		case p.accounts[[2]string{s.cluster, name}] == "*":
			return reach{lacks: "is one of several groups of agents in its cluster that differ by " + name}
		default:
			account = name
		}
	}
	if account != "" && !p.ignoreAccount {
		return reach{
			lacks:  "selects agents by " + account + ", which Countersign does not support",
			remedy: "give --ignore-agent-account if all of SPIRE's agents in that cluster match it, or ",
		}
	}
	return reach{scopes: []scope{s}}
}

// agentKind returns how the scope's agents attest, or "" if its selectors do not say.
func (s scope) agentKind() string {
	for _, selector := range s.selectors {
		if selector.Name() == "agent:kind" {
			return selector.Value()
		}
		for prefix, kind := range agentKinds {
			if strings.HasPrefix(string(selector), prefix) {
				return kind
			}
		}
	}
	if s.cluster != "" {
		return "kube"
	}
	return ""
}

// selectorsFor returns the selectors that restrict an entry for pods, or one for processes, to the scope.
func (s scope) selectorsFor(pods bool) []identity.Selector {
	out := slices.Clone(s.selectors)
	cluster, node := "k8s:cluster:", "k8s:node-name:"
	if !pods && s.cluster != "" {
		cluster, node = "agent:kube-cluster:", "agent:kube-node:"
		if s.agentKind() == "kube" { // a join token can name a cluster too
			out = append(out, "agent:kind:kube")
		}
	}
	if s.cluster != "" {
		out = append(out, identity.Selector(cluster+s.cluster))
	}
	if s.node != "" {
		out = append(out, identity.Selector(node+s.node))
	}
	return out
}
