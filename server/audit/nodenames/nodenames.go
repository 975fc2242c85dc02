// Package nodenames lets readers of the audit log use the names of nodes and people. Most records have only their
// IDs, and an agent's may be random.
package nodenames

import (
	"cmp"
	"context"
	"iter"
	"maps"
	"path"
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn/scope"
)

// State is the part of the replicated state that this package uses.
type State interface {
	Agent(id string) (*identity.Agent, bool)
	AllAgents() iter.Seq[*identity.Agent]
}

// Index serves one query. It is not safe for concurrent use.
type Index struct {
	state  State
	nameOf func(*identity.Agent) string
	byName map[string][]string // agents' IDs; nil until it is needed

	scopes  scope.Set
	limited bool
}

// New returns an index of all agents.
func New(state State) *Index { return &Index{state: state, nameOf: nodeName} }

// ForCaller returns an index whose In names only the agents that the caller may list.
func ForCaller(ctx context.Context, state State) *Index {
	x := New(state)
	x.scopes, x.limited = scope.From(ctx)
	return x
}

// Listed returns the name that "agent list" shows and that commands accept, or "".
func Listed(a *identity.Agent) string {
	return identity.AgentName(a.Name, a.KubeNode, a.CommonName())
}

// Details returns an agent's name for an audit record about that agent. Once the agent's record is deleted, nothing
// else ties the name to the ID.
func Details(a *identity.Agent) audit.Details {
	if Listed(a) == "" {
		return nil
	}
	return audit.Details{{Key: "agent_name", Value: Listed(a)}}
}

func nodeName(a *identity.Agent) string { return cmp.Or(a.KubeNode, a.Name, a.CommonName()) }

// Aliases returns how records spell a name: as the IDs of the agents on that node, or as the part of a person's ID that
// an address becomes.
func (x *Index) Aliases(name string) []string {
	all := slices.Clone(x.agents(name))
	if strings.Contains(name, "@") {
		// The ID ends in the name and a hash.
		if id, err := identity.PersonID(spiffeid.RequireTrustDomainFromString("x"), "x", name, ""); err == nil {
			all = append(all, path.Base(path.Dir(id.Path())))
		}
	}
	return all
}

// agents returns the IDs of the agents whose node has the name.
func (x *Index) agents(name string) []string {
	if name == "" || strings.HasPrefix(name, "spiffe://") {
		return nil
	}
	if x.byName == nil {
		x.byName = map[string][]string{}
		for a := range x.state.AllAgents() {
			x.byName[x.nameOf(a)] = append(x.byName[x.nameOf(a)], a.ID)
			if listed := Listed(a); listed != x.nameOf(a) { // a token has named both the agent and its Kubernetes node
				x.byName[listed] = append(x.byName[listed], a.ID)
			}
		}
	}
	return x.byName[name]
}

// In returns the names of the agents whose IDs occur in the texts, by ID. A name may be the agent's own word, so one
// that another agent has too is left out, unless the certificates of both have it, as after a renewal.
func (x *Index) In(texts ...string) (names map[string]string) {
	for _, text := range texts {
		for field := range strings.SplitSeq(text, `"`) {
			if !strings.HasPrefix(field, "spiffe://") || names[field] != "" {
				continue
			}
			a, ok := x.state.Agent(field)
			if !ok || x.nameOf(a) == "" || (x.limited && !x.scopes.HasAgent(a.Selectors)) {
				continue
			}
			if !x.sharesName(a) {
				if names == nil {
					names = map[string]string{}
				}
				names[a.ID] = x.nameOf(a)
			}
		}
	}
	return names
}

// sharesName reports whether an agent of another machine has the name of a.
func (x *Index) sharesName(a *identity.Agent) bool {
	return slices.ContainsFunc(x.agents(x.nameOf(a)), func(id string) bool {
		other, ok := x.state.Agent(id)
		renewed := ok && a.CommonName() != "" && other.CommonName() == a.CommonName()
		return id != a.ID && !renewed
	})
}

// Among returns an index of these agents only. It has the names that "agent list" shows and that commands accept.
func Among(agents []identity.Agent) *Index {
	byID := agentMap{}
	for i := range agents {
		byID[agents[i].ID] = &agents[i]
	}
	return &Index{state: byID, nameOf: Listed}
}

// Name returns the name that In gives an agent, or "".
func (x *Index) Name(id string) string { return x.In(id)[id] }

type agentMap map[string]*identity.Agent

func (m agentMap) Agent(id string) (*identity.Agent, bool) { return m[id], m[id] != nil }

func (m agentMap) AllAgents() iter.Seq[*identity.Agent] { return maps.Values(m) }
