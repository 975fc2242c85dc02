package raft

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"sync"
	"time"

	hraft "github.com/hashicorp/raft"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/raft/disk"
)

// runDiscovery exchanges addresses with the other members and finds out whether this one was removed, until the node
// closes. It is idle while there is a leader, whose status requests carry the addresses. Without a leader it asks every
// member.
func (n *Node) runDiscovery() {
	path := n.addressesPath()
	defer n.saveAddresses(path)
	tick := time.NewTicker(n.cfg.HeartbeatTimeout)
	defer tick.Stop()
	for {
		if n.needsDiscovery() {
			n.discoverPeers()
		}
		n.saveAddresses(path)
		n.peers.expire(time.Now())
		select {
		case <-n.ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// needsDiscovery reports whether this member has no contact with a leader, or is configured at another address.
func (n *Node) needsDiscovery() bool {
	if n.raft.State() == hraft.Leader || n.removal.happened() {
		return false
	}
	if n.contact() > n.leeway.current() {
		return true
	}
	return slices.ContainsFunc(n.Members(), func(m Member) bool {
		return m.ID == n.cfg.ID && m.Address != n.cfg.Address
	})
}

// discoverPeers exchanges statuses with all other members and with the addresses in Config.Peers.
func (n *Node) discoverPeers() {
	ctx, cancel := context.WithTimeout(n.ctx, min(n.cfg.RPCTimeout, healthWait))
	defer cancel()
	members := n.Members()
	if len(members) == 0 {
		return // not added yet: the leader will connect
	}
	var wg sync.WaitGroup
	for _, m := range members {
		if m.ID != n.cfg.ID {
			wg.Go(func() { n.askStatus(ctx, m) }) // askStatus records the answer
		}
	}
	for _, address := range n.cfg.Peers {
		if address != n.cfg.Address {
			wg.Go(func() { n.askHint(ctx, address) })
		}
	}
	wg.Wait()
}

// askHint exchanges statuses with the member that answers at an address.
func (n *Node) askHint(ctx context.Context, address string) {
	own, err := n.statusRequest(nil)
	if err != nil {
		return
	}
	l, err := n.connect(ctx, peerAddress{"", address})
	if err != nil {
		return // it may be down; the next round tries again
	}
	defer l.retire()
	a, err := l.ask(ctx, request{kindStatus, own})
	if err != nil {
		return
	}
	st, err := parseStatus(a.result)
	if err != nil {
		n.log.Warn("ignoring an invalid status response; check which process listens at this member address",
			"address", address, "error", err)
		return
	}
	if peer := n.peer(l.conn); peer == st.ID {
		n.learnAddresses(peer, st)
		n.checkRemoval(peer, st)
		n.duplicates.answered(st)
	}
}

// saveAddresses writes down where the members are, if that has changed.
func (n *Node) saveAddresses(path string) {
	ids := map[string]bool{}
	for _, m := range n.Members() {
		ids[m.ID] = true
	}
	if len(ids) > 0 {
		n.addresses.retain(ids)
	}
	if err := n.addresses.save(path); err != nil {
		n.log.Warn("cannot save the members' addresses; they will be learned again after a restart", "error", err)
	}
}

func (n *Node) addressesPath() string { return filepath.Join(n.cfg.Dir, "peers.json") }

// loadAddresses takes the addresses of the last run, before raft starts.
func (n *Node) loadAddresses() {
	if err := n.addresses.load(n.addressesPath()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		n.log.Warn("cannot read the members' saved addresses; they will be learned again",
			"error", err)
	}
}

// maxBookFile exceeds the size of a full address book.
const maxBookFile = maxBook * maxCandidates * 8 << 10

const bookVersion = 1

// bookFile is the book on disk: JSON without white space, with a checksum of entries as they stand there.
type bookFile struct {
	Version int             `json:"version"`
	Sum     uint32          `json:"crc32c"`
	Entries json.RawMessage `json:"entries"`
}

// bookEntry is one member in it, with the address to be tried first in front.
type bookEntry struct {
	ID        string   `json:"id"`
	Addresses []string `json:"addresses"`
}

func marshalBook(entries []bookEntry) ([]byte, error) {
	raw, err := json.Marshal(entries)
	if err != nil {
		return nil, fmt.Errorf("encoding the members' addresses: %w", err)
	}
	b, err := json.Marshal(bookFile{bookVersion, disk.Checksum(raw), raw})
	if err != nil {
		return nil, fmt.Errorf("encoding the members' addresses: %w", err)
	}
	return b, nil
}

// parseBook decodes an address book. The encoding is canonical, so any deviation is damage.
func parseBook(b []byte) ([]bookEntry, error) {
	var f bookFile
	if err := json.Unmarshal(b, &f); err != nil {
		return nil, fmt.Errorf("%w: %w", err, disk.ErrCorrupt)
	}
	if disk.Checksum(f.Entries) != f.Sum {
		return nil, fmt.Errorf("the checksum does not match: %w", disk.ErrCorrupt)
	}
	if f.Version != bookVersion {
		return nil, fmt.Errorf("the file of member addresses has format version %d, but this release reads version %d",
			f.Version, bookVersion)
	}
	var entries []bookEntry
	if err := json.Unmarshal(f.Entries, &entries); err != nil {
		return nil, fmt.Errorf("%w: %w", err, disk.ErrCorrupt)
	}
	if again, err := marshalBook(entries); err != nil || !bytes.Equal(again, b) {
		return nil, fmt.Errorf("the file of member addresses was modified after it was written: %w", disk.ErrCorrupt)
	}
	for _, e := range entries {
		for _, a := range e.Addresses {
			if !validAddress(e.ID, a) {
				return nil, fmt.Errorf("invalid member name %.64q or address %.64q: %w", e.ID, a, disk.ErrCorrupt)
			}
		}
	}
	return entries, nil
}

// load takes the addresses of the last run as hints, in their order.
func (b *addressBook) load(path string) error {
	data, err := durable.ReadPrivateFile(path, maxBookFile)
	if err != nil {
		return err
	}
	entries, err := parseBook(data)
	if err != nil {
		return fmt.Errorf("reading %s: %w", path, err)
	}
	for _, e := range entries {
		for _, a := range e.Addresses {
			b.addHint(e.ID, a)
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.changed = false
	return nil
}

// save writes the book if it has changed.
func (b *addressBook) save(path string) error {
	b.mu.Lock()
	changed := b.changed
	b.changed = false
	entries := make([]bookEntry, 0, len(b.entries))
	for id, known := range b.entries {
		entries = append(entries, bookEntry{id, slices.Clone(known)})
	}
	b.mu.Unlock()
	if !changed {
		return nil
	}
	slices.SortFunc(entries, func(x, y bookEntry) int { return cmp.Compare(x.ID, y.ID) })
	data, err := marshalBook(entries)
	if err == nil {
		err = durable.WriteFile(path, data, 0o600)
	}
	if err != nil {
		b.mu.Lock()
		b.changed = true // to be tried again
		b.mu.Unlock()
	}
	return err
}
