package gateway

import (
	"context"
	"hash/maphash"
	"net"
	"net/netip"
	"slices"
	"time"

	"countersign.io/countersign/identity"
)

const (
	maxWaiting = 1024
	// provenAfter is longer than a proxy keeps a client that has proven no name.
	provenAfter = 20 * time.Second

	// Addresses share lookupShares allowances for names that turn out not to be exported.
	lookupShares = 64
	lookupBurst  = 32
	lookupEvery  = 500 * time.Millisecond
	maxExported  = 4096
)

// crowd holds connections by their origin, the oldest first.
type crowd struct {
	byOrigin map[netip.Addr][]*conn
	count    int
}

func (cr *crowd) add(c *conn) {
	if cr.byOrigin == nil {
		cr.byOrigin = map[netip.Addr][]*conn{}
	}
	cr.byOrigin[c.origin] = append(cr.byOrigin[c.origin], c)
	cr.count++
}

func (cr *crowd) remove(c *conn) (found bool) {
	list := cr.byOrigin[c.origin]
	i := slices.Index(list, c)
	if i < 0 {
		return false
	}
	cr.count--
	if cr.byOrigin[c.origin] = slices.Delete(list, i, i+1); len(list) == 1 {
		delete(cr.byOrigin, c.origin)
	}
	return true
}

// largest returns the connections of the origin that has the most, and among equals the oldest.
func (cr *crowd) largest() (most []*conn) {
	for _, list := range cr.byOrigin {
		if len(list) > len(most) || len(list) == len(most) && list[0].arrived.Before(most[0].arrived) {
			most = list
		}
	}
	return most
}

// arrive enters a new client. If too many wait, it displaces the oldest of the address with the most. To refuse the new
// one instead would let a stranger lock everybody out with idle sockets.
func (g *Gateway) arrive(life context.Context, client *net.TCPConn) *conn {
	c := &conn{g: g, client: client, origin: identity.OriginOf(client.RemoteAddr()), arrived: time.Now()}
	c.ctx, c.end = context.WithCancel(life)
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.waiting.add(c); g.waiting.count > g.maxWaiting {
		g.displace(g.waiting.largest()[0])
	}
	return c
}

// admit gives a client one of MaxConnections. If none is free, it takes the newest of an address that has more young
// connections. It never takes one that the destination has kept for provenAfter.
func (g *Gateway) admit(c *conn) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.stats.Open >= int64(g.cfg.MaxConnections) && c.ctx.Err() == nil {
		most := g.young.largest()
		if len(most) <= len(g.young.byOrigin[c.origin])+1 {
			return false
		}
		g.displace(most[len(most)-1])
	}
	if c.ctx.Err() != nil {
		return false
	}
	g.waiting.remove(c)
	g.young.add(c)
	g.stats.Open++
	c.admitted = true
	return true
}

// displace needs g.mu.
func (g *Gateway) displace(c *conn) {
	if c.ctx.Err() == nil {
		g.stats.Limited++
	}
	g.remove(c)
}

// remove ends a connection and frees its room. It needs g.mu, and can be called again.
func (g *Gateway) remove(c *conn) {
	c.end()
	if !c.admitted {
		g.waiting.remove(c)
		return
	}
	g.young.remove(c)
	g.stats.Open--
	c.admitted = false
}

// lookups bounds the questions that strangers can make the directory answer. A name that was exported at its last use,
// or that is being asked about, is free. So guessing locks nobody out of an export that is in use.
type lookups struct {
	seed     maphash.Seed
	paidTill [lookupShares]time.Time
	asking   map[string]int
	exported map[string]bool
}

// begin reports whether the origin may ask about the name. If so, the caller must call end with the result.
func (l *lookups) begin(origin netip.Addr, name string, now time.Time) (end func(exported bool), ok bool) {
	paid := &l.paidTill[maphash.Comparable(l.seed, origin)%lookupShares]
	var price time.Duration
	if !l.exported[name] && l.asking[name] == 0 {
		if price = lookupEvery; paid.Before(now) {
			*paid = now
		} else if paid.Sub(now) >= lookupBurst*lookupEvery {
			return nil, false
		}
	}
	*paid = paid.Add(price)
	l.asking[name]++
	return func(exported bool) {
		if l.asking[name]--; l.asking[name] == 0 {
			delete(l.asking, name)
		}
		if !exported {
			delete(l.exported, name)
			return
		}
		*paid = paid.Add(-price)
		if len(l.exported) >= maxExported {
			clear(l.exported)
		}
		l.exported[name] = true
	}, true
}
