package proxy

import (
	"cmp"
	"context"
	"net"
	"net/netip"
	"sync"
	"time"

	"countersign.io/countersign/identity"
)

// The kubelet publishes a pod's address only after its containers have started, so a short Job makes its calls before
// the directory can name it. The counts of such a caller therefore wait for the name. Its connections do not wait, and
// the late name decides nothing.
const (
	nameWait = 15 * time.Second
	// Beyond these limits, a caller is counted by its address at once.
	maxUnnamed      = 128 // addresses
	maxUnnamedFlows = 16  // of one address
)

// unnamed holds the counts that wait for their caller's name.
type unnamed struct {
	waiting sync.WaitGroup

	mu     sync.Mutex
	counts map[netip.Addr]map[identity.Flow]*heldCount
	closed bool
}

type heldCount struct {
	client net.Addr  // the first one
	at     time.Time // of the first one
	n      uint64
}

// holdForName reports whether it has taken over the counting of an inbound plaintext flow.
func (p *Proxy) holdForName(f identity.Flow, client net.Addr) bool {
	u, addr := &p.unnamed, addrPort(client).Addr()
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.closed {
		return false
	}
	flows := u.counts[addr]
	if flows == nil {
		if len(u.counts) >= maxUnnamed {
			return false
		}
		if u.counts == nil {
			u.counts = map[netip.Addr]map[identity.Flow]*heldCount{}
		}
		flows = map[identity.Flow]*heldCount{}
		u.counts[addr] = flows
		u.waiting.Go(func() { p.countWhenNamed(addr) })
	}
	if flows[f] == nil {
		if len(flows) >= maxUnnamedFlows {
			return false
		}
		flows[f] = &heldCount{client: client, at: p.cfg.Now()}
	}
	flows[f].n++
	return true
}

func (p *Proxy) countWhenNamed(addr netip.Addr) {
	ctx, cancel := context.WithTimeout(p.life, nameWait)
	defer cancel()
	name := p.cfg.Mesh.Directory.AwaitSource(ctx, addr)
	p.unnamed.mu.Lock()
	flows := p.unnamed.counts[addr]
	delete(p.unnamed.counts, addr)
	p.unnamed.mu.Unlock()
	for f, held := range flows {
		f = p.traffic.withPeer(f, cmp.Or(name, addr.String()), name != "")
		p.traffic.addMany(f, held.client, held.at, held.n)
	}
}

// close returns when nothing is held any more. The proxy's life must have ended.
func (u *unnamed) close() {
	u.mu.Lock()
	u.closed = true
	u.mu.Unlock()
	u.waiting.Wait()
}
