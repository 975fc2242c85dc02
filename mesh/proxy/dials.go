package proxy

import (
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"
)

const (
	maxGateways       = 8 // that one connection tries
	maxFailedGateways = 256
	gatewayPause      = 30 * time.Second
)

// dials counts the captured connections that wait for an answer, a dial or a handshake.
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

// gateways remembers which have failed lately, so that a dead one does not cost every other connection a timeout.
type gateways struct {
	mu     sync.Mutex
	failed map[string]time.Time
}

// order returns the gateways to try: in random order, but those that failed lately last.
func (g *gateways) order(via []string) []string {
	var good, bad []string
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, i := range rand.Perm(len(via)) {
		if time.Since(g.failed[via[i]]) < gatewayPause {
			bad = append(bad, via[i])
		} else {
			good = append(good, via[i])
		}
	}
	return slices.Concat(good, bad)[:min(len(via), maxGateways)]
}

func (g *gateways) note(target string, worked bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if worked {
		delete(g.failed, target)
		return
	}
	if g.failed == nil || len(g.failed) >= maxFailedGateways {
		g.failed = map[string]time.Time{}
	}
	g.failed[target] = time.Now()
}
