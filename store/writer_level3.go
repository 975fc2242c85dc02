package store

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

// The writes in this file need level 3, and return ErrPrecondition below it.

func (w *Writer) do3(ctx context.Context, typ string, now time.Time, data any) error {
	if err := w.needLevel(level3, typ); err != nil {
		return err
	}
	return w.do(ctx, typ, now, data)
}

// AdmitMember registers a newly admitted member with its lasting key, replacing any member of that name.
func (w *Writer) AdmitMember(ctx context.Context, m identity.Member) error {
	if err := w.checkMember(&m); err != nil {
		return err
	}
	return w.do3(ctx, admitMember, time.Time{}, m)
}

// PutAgentKey records an agent's lasting key. It returns ErrNotFound, ErrExists if the agent has another key, or
// ErrDenied if it is banned.
func (w *Writer) PutAgentKey(ctx context.Context, agent string, key []byte) error {
	if _, err := identity.ParseLastingKey(key); err != nil {
		return err
	}
	return w.do3(ctx, putAgentKey, time.Time{}, putAgentKeyData{Agent: agent, Key: key})
}

// ReplaceKubeCluster is PutKubeCluster for a registration with new signing keys. The same command evicts the agents
// that the old keys attested.
func (w *Writer) ReplaceKubeCluster(ctx context.Context, k identity.KubeCluster) (identity.KubeCluster, error) {
	if err := identity.CheckKubeCluster(w.store.td, &k); err != nil {
		return identity.KubeCluster{}, err
	}
	if err := w.needLevel(level3, "a kube cluster with other keys"); err != nil {
		return identity.KubeCluster{}, err
	}
	return propose[identity.KubeCluster](ctx, w, putKubeCluster, time.Time{},
		putKubeClusterData{KubeCluster: k, Replace: true, EvictAgents: true})
}

// EndBan evicts an agent even if it is banned. The agent, and those that its ban covered, may attest again.
func (w *Writer) EndBan(ctx context.Context, id string) error {
	return w.do3(ctx, evictAgent, time.Time{}, evictAgentData{Key: id, Banned: true})
}

// agentBatch bounds the agents of one command.
const agentBatch = 500

// SeeAgents records that the agents are connected at now. Call it periodically even without agents: a gap of a week
// counts as the cluster's downtime, during which no agent counts as absent.
func (w *Writer) SeeAgents(ctx context.Context, now time.Time, ids []string) error {
	for first := true; first || len(ids) > 0; first = false {
		n := min(len(ids), agentBatch)
		if err := w.do3(ctx, seeAgents, now, seeAgentsData{ids[:n]}); err != nil {
			return err
		}
		ids = ids[n:]
	}
	return nil
}

// ForgetAgents removes the agents that were not seen since before, and returns their number. It keeps tombstones of
// banned agents. It proposes nothing if no agent is absent.
func (w *Writer) ForgetAgents(ctx context.Context, now, before time.Time) (int, error) {
	total := 0
	for batch := range slices.Chunk(w.store.Absent(before), agentBatch) {
		if err := w.needLevel(level3, forgetAgents); err != nil {
			return total, err
		}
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

// RaiseSequence raises the bundle's sequence to the given value, if it is lower.
func (w *Writer) RaiseSequence(ctx context.Context, to uint64) error {
	return w.do3(ctx, raiseSequence, time.Time{}, raiseSequenceData{to})
}

// MoveAuthorityKey changes the URI of an authority's key. The caller must have checked that it names the same key. It
// returns ErrNotFound, or ErrPrecondition if ifRevision is out of date or the key is not external.
func (w *Writer) MoveAuthorityKey(ctx context.Context, kind identity.AuthorityKind, id, uri string,
	ifRevision uint64) error {
	if uri == "" || len(uri) > maxURIBytes {
		return fmt.Errorf("%w: a key's URI of %d bytes: want 1 to %d", identity.ErrInvalid, len(uri), maxURIBytes)
	}
	return w.do3(ctx, moveAuthorityKey, time.Time{},
		moveAuthorityKeyData{Kind: kind, ID: id, KeyURI: uri, IfRevision: ifRevision})
}
