package proxy

import (
	"net/netip"
	"slices"
	"sync"

	"countersign.io/countersign/identity"
)

// pending holds the inbound connections that have not proven a name. When it is full, a new one displaces the oldest of
// the address with the most. To refuse the new one instead would let a stranger lock everybody out with idle sockets.
type pending struct {
	mu       sync.Mutex
	byOrigin map[netip.Addr][]stranger // the oldest first
	count    int
	arrivals uint64
}

type stranger struct {
	socket  *socket
	arrival uint64
}

// add returns how many there are now.
func (p *pending) add(s *socket) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.byOrigin == nil {
		p.byOrigin = map[netip.Addr][]stranger{}
	}
	origin := identity.OriginOf(s.RemoteAddr())
	p.arrivals++
	p.count++
	p.byOrigin[origin] = append(p.byOrigin[origin], stranger{s, p.arrivals})
	return p.count
}

// remove returns false if the socket was evicted.
func (p *pending) remove(s *socket) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.removeLocked(s)
}

func (p *pending) removeLocked(s *socket) bool {
	origin := identity.OriginOf(s.RemoteAddr())
	list := p.byOrigin[origin]
	i := slices.IndexFunc(list, func(o stranger) bool { return o.socket == s })
	if i < 0 {
		return false
	}
	p.count--
	if p.byOrigin[origin] = slices.Delete(list, i, i+1); len(list) == 1 {
		delete(p.byOrigin, origin)
	}
	return true
}

// evict resets one connection, and returns false if there is none.
func (p *pending) evict() bool {
	p.mu.Lock()
	var victim stranger
	most := 0
	for _, list := range p.byOrigin {
		if len(list) > most || len(list) == most && list[0].arrival < victim.arrival {
			victim, most = list[0], len(list)
		}
	}
	found := most > 0 && p.removeLocked(victim.socket)
	p.mu.Unlock()
	if found {
		victim.socket.reset()
	}
	return found
}
