package raft

import (
	"cmp"
	"slices"
	"sync"
)

// The limits of the address book: addresses per member, and members.
const (
	maxCandidates = 8
	maxBook       = 64
)

// peerAddress is a member's last known address.
type peerAddress struct {
	ID      string `json:"id"`
	Address string `json:"address"`
}

// addressBook holds the candidate addresses of each member. They are only hints: Config.Dial authenticates the member,
// so a wrong address costs one failed attempt before the next is tried. Updates therefore need no order, and a false
// report cannot hide a member.
type addressBook struct {
	self string

	mu      sync.Mutex
	entries map[string][]string // by member, never empty, in the order in which they are tried
	changed bool                // since it was last saved
}

func newAddressBook(self string) *addressBook {
	return &addressBook{self: self, entries: map[string][]string{}}
}

// lookup returns the address to try for a member that the configuration has at fallback.
func (b *addressBook) lookup(id, fallback string) string {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.addLocked(id, fallback)
	if known := b.entries[id]; len(known) > 0 {
		return known[0]
	}
	return fallback
}

// addHint records an address that a peer or the configuration reports for a member.
func (b *addressBook) addHint(id, address string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.addLocked(id, address)
}

func (b *addressBook) addLocked(id, address string) {
	known := b.entries[id]
	if id == b.self || !validAddress(id, address) || slices.Contains(known, address) ||
		len(known) == 0 && len(b.entries) >= maxBook {
		return
	}
	if len(known) == maxCandidates {
		known = known[:maxCandidates-1] // keep the first, where the member was last reached
	}
	b.entries[id] = append(known, address)
	b.changed = true
}

// found prefers an address at which the member was reached, or which it reported itself.
func (b *addressBook) found(id, address string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.addLocked(id, address)
	known := b.entries[id]
	if i := slices.Index(known, address); i > 0 {
		copy(known[1:], known[:i])
		known[0] = address
		b.changed = true
	}
}

// failed notes that a member could not be reached at the address: next time another is tried.
func (b *addressBook) failed(id, address string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if known := b.entries[id]; len(known) > 1 && known[0] == address {
		copy(known, known[1:])
		known[len(known)-1] = address
	}
}

// first returns each member's preferred address, sorted by ID.
func (b *addressBook) first() []peerAddress {
	b.mu.Lock()
	defer b.mu.Unlock()
	out := make([]peerAddress, 0, len(b.entries))
	for id, known := range b.entries {
		out = append(out, peerAddress{id, known[0]})
	}
	slices.SortFunc(out, func(x, y peerAddress) int { return cmp.Compare(x.ID, y.ID) })
	return out
}

// retain forgets all members but the named ones.
func (b *addressBook) retain(ids map[string]bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for id := range b.entries {
		if !ids[id] {
			delete(b.entries, id)
			b.changed = true
		}
	}
}

// validAddress reports whether AddMember and the address book accept the ID and the address.
func validAddress(id, address string) bool {
	if id == "" || address == "" || len(id)+len(address) > 1024 {
		return false
	}
	for _, s := range []string{id, address} {
		for i := range len(s) {
			if s[i] < ' ' || s[i] == 0x7f {
				return false
			}
		}
	}
	return true
}
