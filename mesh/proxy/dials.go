package proxy

import (
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"
)

const (
	maxAddresses       = 8 // that one connection tries
	maxFailedAddresses = 256
	addressPause       = 30 * time.Second
)

// dials counts the outbound connections that wait for an answer, a dial or a handshake.
type dials struct {
	mu    sync.Mutex
	count int
	to    map[netip.AddrPort]*dialsTo
}

type dialsTo struct {
	count int
	slots chan struct{} // see maxDials
}

// join reports whether there is room for one more: limit in all, and a quarter of it for one address. Call leave in
// either case.
func (d *dials) join(to netip.AddrPort, limit int) (slots chan struct{}, ok bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.to == nil {
		d.to = map[netip.AddrPort]*dialsTo{}
	}
	one := d.to[to]
	if one == nil {
		one = &dialsTo{slots: make(chan struct{}, maxDials)}
		d.to[to] = one
	}
	d.count++
	one.count++
	return one.slots, d.count <= limit && one.count <= max(limit/4, 1)
}

func (d *dials) leave(to netip.AddrPort) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.count--
	if d.to[to].count--; d.to[to].count == 0 {
		delete(d.to, to)
	}
}

// balancer spreads connections over equivalent addresses: gateways, pods, or the instances behind a route. It remembers
// which have failed lately, so that a dead one does not cost every other connection a timeout.
type balancer struct {
	mu     sync.Mutex
	failed map[string]time.Time
}

// order returns the addresses to try: group by group and each in random order, but those that failed lately last.
//
// After its pause, an address comes first for only one connection, until that has succeeded. A machine that is still
// dead would otherwise hold up its share of all connections for as long as the first of them waits.
func (b *balancer) order(groups ...[]string) []string {
	var good, bad []string
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, group := range groups {
		for _, i := range rand.Perm(len(group)) {
			if time.Since(b.failed[group[i]]) < addressPause {
				bad = append(bad, group[i])
			} else {
				good = append(good, group[i])
			}
		}
	}
	if len(good) > 0 && !b.failed[good[0]].IsZero() {
		b.failed[good[0]] = time.Now()
	}
	return slices.Concat(good, bad)[:min(len(good)+len(bad), maxAddresses)]
}

func (b *balancer) note(target string, worked bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if worked {
		delete(b.failed, target)
		return
	}
	if b.failed == nil || len(b.failed) >= maxFailedAddresses {
		b.failed = map[string]time.Time{}
	}
	b.failed[target] = time.Now()
}
