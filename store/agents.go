package store

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

type kubeNode struct{ cluster, name string }

// ban is the latest ban of a node or name.
type ban struct {
	agent    string // ID
	revision uint64
}

// kindJoinedAgent is the Kind of an agent that joined by a token.
const kindJoinedAgent = "join_token"

// agentBatch bounds the agents of one command.
const agentBatch = 500

func (v *view) putAgent(a *identity.Agent) {
	v.indexMachines(v.agents[a.ID], a)
	v.agents[a.ID] = a
	if !a.Banned {
		return
	}
	b, node, name := ban{a.ID, a.Revision}, kubeNode{a.KubeCluster, a.KubeNode}, a.CommonName()
	if node.name != "" {
		v.bannedNodes[node] = struct{}{}
	}
	if node.name != "" && a.BannedMachine && v.nodeBans[node].revision <= b.revision {
		v.nodeBans[node] = b
	}
	if name != "" && a.BannedMachine && v.nameBans[name].revision <= b.revision {
		v.nameBans[name] = b
	}
}

func (v *view) removeAgent(id string) {
	old := v.agents[id]
	v.indexMachines(old, nil)
	delete(v.agents, id)
	if old == nil || !old.Banned {
		return
	}
	clear(v.bannedNodes)
	clear(v.nodeBans)
	clear(v.nameBans)
	for _, a := range v.agents {
		v.putAgent(a)
	}
}

// Agent returns the record of the agent with the SPIFFE ID, banned or not.
func (s *Store) Agent(id string) (*identity.Agent, bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	a, ok := s.view.agents[id]
	return a, ok
}

// NodeBanned reports whether an agent that speaks for the Kubernetes node is banned.
func (s *Store) NodeBanned(cluster, node string) bool {
	s.mu.RLock()
	defer s.mu.RUnlock()
	_, ok := s.view.bannedNodes[kubeNode{cluster, node}]
	return ok
}

// BannedWith returns the ID of a banned agent whose ban covers a: one of the same Kubernetes node or certificate name,
// whichever attested first. An agent that joined by token after the ban is exempt. A ban from before level 3 covers no
// other agent on record.
func (s *Store) BannedWith(a *identity.Agent) (id string, ok bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if b, ok := s.view.nodeBans[kubeNode{a.KubeCluster, a.KubeNode}]; ok &&
		(a.Kind != kindJoinedAgent || a.Revision < b.revision) {
		return b.agent, true
	}
	b, ok := s.view.nameBans[a.CommonName()]
	return b.agent, ok
}

// AgentCount is how many agents are on record.
func (s *Store) AgentCount() int {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return len(s.view.agents)
}

// Agents pages through the agents, including banned ones, as Entries does.
func (s *Store) Agents(after string, limit int) (page []*identity.Agent, next string) {
	keys, next := s.keys(kindAgent, after, limit)
	s.mu.RLock()
	defer s.mu.RUnlock()
	for _, k := range keys {
		if a := s.view.agents[k]; a != nil {
			page = append(page, a)
		}
	}
	return page, next
}

func (w *Writer) checkAgent(a *identity.Agent) error {
	id, err := spiffeid.FromString(a.ID)
	if err != nil || id.TrustDomain() != w.store.td || identity.RoleOf(id) != identity.RoleAgent {
		return fmt.Errorf("%w: agent ID %q must be in trust domain %q, with a path that starts with /%s/agent/",
			identity.ErrInvalid, a.ID, w.store.td.Name(), identity.ReservedPath)
	}
	if a.Kind == "" {
		return fmt.Errorf("%w: agent %s has no kind", identity.ErrInvalid, a.ID)
	}
	if len(a.Key) == 0 && a.Provider == "" {
		return nil
	}
	_, err = identity.ParseLastingKey(a.Key)
	return err
}

// PutAgent records an attested agent, new or again. It returns ErrDenied if the agent is banned, and ErrExists for a
// cloud instance that is on record with another key. The record's Banned is ignored.
func (w *Writer) PutAgent(ctx context.Context, a identity.Agent) (identity.Agent, error) {
	if err := w.checkAgent(&a); err != nil {
		return identity.Agent{}, err
	}
	return propose[identity.Agent](ctx, w, putAgent, time.Time{}, a)
}

// BanAgent bans an agent, or returns ErrNotFound. It is idempotent.
func (w *Writer) BanAgent(ctx context.Context, id string) error {
	return w.do(ctx, banAgent, time.Time{}, keyData{id})
}

// EvictAgent removes an agent, which must then attest again. It returns ErrNotFound, or ErrPrecondition for a banned
// agent.
func (w *Writer) EvictAgent(ctx context.Context, id string) error {
	return w.do(ctx, evictAgent, time.Time{}, evictAgentData{Key: id})
}

// AdmitAgent spends the join token with that SHA-256 and records the agent in one command, so a refused agent wastes no
// token. It returns the errors of UseJoinToken and PutAgent, and ErrDenied if the token is for another node.
func (w *Writer) AdmitAgent(ctx context.Context, now time.Time, hash []byte, a identity.Agent) (identity.Agent, error) {
	if err := w.checkAgent(&a); err != nil {
		return identity.Agent{}, err
	}
	return propose[identity.Agent](ctx, w, admitAgent, now, admitAgentData{Hash: hash, Agent: a})
}

// PutAgentKey records an agent's lasting key. It returns ErrNotFound, ErrExists if the agent has another key, or
// ErrDenied if it is banned.
func (w *Writer) PutAgentKey(ctx context.Context, agent string, key []byte) error {
	if _, err := identity.ParseLastingKey(key); err != nil {
		return err
	}
	return w.do(ctx, putAgentKey, time.Time{}, putAgentKeyData{Agent: agent, Key: key})
}

// EndBan evicts an agent even if it is banned. The agent, and those that its ban covered, may attest again.
func (w *Writer) EndBan(ctx context.Context, id string) error {
	return w.do(ctx, evictAgent, time.Time{}, evictAgentData{Key: id, Banned: true})
}

// SeeAgents records that the agents are connected at now. Call it periodically even without agents: a gap of a week
// counts as the cluster's downtime, during which no agent counts as absent.
func (w *Writer) SeeAgents(ctx context.Context, now time.Time, ids []string) error {
	for first := true; first || len(ids) > 0; first = false {
		n := min(len(ids), agentBatch)
		if err := w.do(ctx, seeAgents, now, seeAgentsData{ids[:n]}); err != nil {
			return err
		}
		ids = ids[n:]
	}
	return nil
}

// ForgetAgents removes the agents that were not seen since before, and returns their number. It keeps tombstones of
// banned agents. It proposes nothing if no agent is absent.
func (w *Writer) ForgetAgents(ctx context.Context, now, before time.Time) (int, error) {
	return w.ForgetListed(ctx, now, before, w.store.Absent(before))
}

// ForgetListed is ForgetAgents for the agents with these IDs. It keeps those that attested or were seen since before.
func (w *Writer) ForgetListed(ctx context.Context, now, before time.Time, ids []string) (int, error) {
	total := 0
	for batch := range slices.Chunk(ids, agentBatch) {
		res, err := propose[forgetAgentsResult](ctx, w, forgetAgents, now,
			forgetAgentsData{Agents: batch, Before: before.UTC()})
		if err != nil {
			return total, err
		}
		total += res.Forgotten
	}
	return total, nil
}

// Absent returns the agents whose records ForgetAgents would change.
func (s *Store) Absent(before time.Time) []string {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if s.view.agentsFrom.IsZero() { // no leader has tracked connections yet
		return nil
	}
	var out []string
	for id, r := range s.view.agents {
		if !isTombstone(r) && lastSeen(r, s.view.agentsFrom).Before(before) {
			out = append(out, id)
		}
	}
	slices.Sort(out)
	return out
}
