package member

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/server/calls/peers"
)

const (
	// leaderContactWindow is how long after the last contact with a leader this member's list of members counts as
	// current.
	leaderContactWindow = 30 * time.Second
	peerKeysInterval    = 2 * time.Second
)

// peerKeys holds the lasting keys that peers reported for members that joined while this one was away. They count until
// this member reaches a leader, whose log has them.
type peerKeys struct {
	mu   sync.Mutex
	keys map[string][][]byte // by name
}

func (p *peerKeys) add(reported map[string][]byte) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for name, key := range reported {
		if len(key) == 0 || slices.ContainsFunc(p.keys[name], func(k []byte) bool { return bytes.Equal(k, key) }) ||
			len(p.keys) > 100 || len(p.keys[name]) > 10 {
			continue
		}
		if p.keys == nil {
			p.keys = map[string][][]byte{}
		}
		p.keys[name] = append(p.keys[name], key)
	}
}

func (p *peerKeys) get(name string) [][]byte {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.keys[name])
}

func (p *peerKeys) clear() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.keys = nil
}

// hasLeaderContact reports whether a leader was heard a moment ago.
func (m *member) hasLeaderContact() bool {
	s := m.serving.Load() // m.node is set before serving
	return s != nil && m.node.Staleness() < leaderContactWindow
}

// memberKeys returns a member's lasting key on record and, while there is no contact with a leader, those that peers
// reported.
func (m *member) memberKeys(name string) (keys [][]byte, strict bool) {
	for _, x := range m.store.Members() {
		if x.ID == name && len(x.Key) > 0 {
			keys = append(keys, x.Key)
		}
	}
	if m.hasLeaderContact() {
		return keys, true
	}
	return append(keys, m.peerKeys.get(name)...), false
}

// learnPeerKeys asks known members for the keys of unknown ones while there is no contact with a leader, because the
// leader may be an unknown one. This trusts the peer no further than before: it is a member and could pretend to lead.
func (m *member) learnPeerKeys(ctx context.Context) {
	for retry.Sleep(ctx, peerKeysInterval) {
		if m.hasLeaderContact() {
			m.peerKeys.clear()
			continue
		}
		all, err := m.node.Health(ctx)
		if err != nil {
			continue // it is asked again
		}
		for _, h := range all {
			if info, err := peers.ParseMemberInfo(h.Info); err == nil && h.Reachable && h.ID != m.c.Name {
				m.peerKeys.add(info.Keys)
			}
		}
	}
}
