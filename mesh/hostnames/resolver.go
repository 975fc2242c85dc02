package hostnames

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh"
)

const (
	// recentFor is how long an address counts after DNS last gave it. Programs keep addresses beyond their TTL.
	recentFor = 5 * time.Minute
	// refreshAfter is the age of an answer at which a connection starts the next lookup. Nothing else starts one.
	refreshAfter = 5 * time.Second
	// lookupTimeout lets the system's resolver get past one name server that does not answer.
	lookupTimeout = 10 * time.Second
	// tries is how often FindAgain asks, because the replicas of a cluster's DNS server have separate caches.
	tries = 3

	lookupInterval   = 100 * time.Millisecond // between two lookups of one name
	lookupsPerSecond = 50                     // in each cache
	maxNames         = 256                    // in each cache
	maxAddresses     = 64                     // of one name
)

var (
	errNotListed = errors.New("the pod does not list this host name")
	errTooMany   = errors.New("too many host names are waiting for a DNS lookup")
	errNoAnswer  = errors.New("DNS has not answered with an address")
)

// Lookup is net.Resolver.LookupNetIP.
type Lookup func(ctx context.Context, network, host string) ([]netip.Addr, error)

// Resolver remembers the recent addresses of a pod's listed names. It never looks up any other name. It is safe for
// concurrent use.
type Resolver struct {
	life   context.Context
	listed []mesh.OutsideHost
	lookup Lookup

	mu       sync.Mutex
	answered retry.Broadcast
	// A program can invent any number of names under a wildcard. They must not displace or delay the exact ones.
	exact, wildcard cache
}

type cache struct {
	entries map[string]*entry
	limiter *rate.Limiter
}

// entry is what is known of one name. Each of its times is the start of a lookup.
type entry struct {
	scheduled time.Time // of the newest lookup; it may be in the future
	finished  time.Time // of the newest one that has ended
	err       error     // of that lookup
	current   []netip.Addr
	seen      map[netip.Addr]time.Time
}

// NewResolver starts nothing. Its lookups end with life. A nil lookup is the system's resolver.
func NewResolver(life context.Context, listed []mesh.OutsideHost, lookup Lookup) *Resolver {
	if lookup == nil {
		lookup = net.DefaultResolver.LookupNetIP
	}
	newCache := func() cache { return cache{map[string]*entry{}, rate.NewLimiter(lookupsPerSecond, maxNames)} }
	return &Resolver{life: life, listed: listed, lookup: lookup, exact: newCache(), wildcard: newCache()}
}

// ListsPort reports whether the pod lists any name for the port.
func (r *Resolver) ListsPort(port uint16) bool {
	return slices.ContainsFunc(r.listed, func(h mesh.OutsideHost) bool { return h.Port == port })
}

// Lists takes a name that mesh.ParseHostName has returned.
func (r *Resolver) Lists(name string, port uint16) bool {
	return slices.ContainsFunc(r.listed, func(h mesh.OutsideHost) bool { return h.Matches(name, port) })
}

// Find returns an exact name that is listed for the port and has had the address recently, or "". It waits for DNS only
// if it knows no such name and its answers are a few seconds old.
func (r *Resolver) Find(ctx context.Context, to netip.AddrPort) string {
	name, _ := r.find(ctx, to, time.Now().Add(-refreshAfter)) // FindAgain reports the error
	return name
}

// FindAgain is Find for a call that would otherwise be denied. It gives up only after lookups that began after the
// program's own, and then returns the error of one that has failed, if any.
func (r *Resolver) FindAgain(ctx context.Context, to netip.AddrPort) (name string, err error) {
	for range tries {
		name, err = r.find(ctx, to, time.Now())
		if name != "" || ctx.Err() != nil {
			break
		}
	}
	return name, err
}

func (r *Resolver) find(ctx context.Context, to netip.AddrPort, since time.Time) (string, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	var names []string
	for _, h := range r.listed {
		if h.Port != to.Port() || h.IsWildcard() {
			continue
		}
		if r.exact.entries[h.Name].had(to.Addr()) {
			r.refresh(&r.exact, h.Name, time.Now().Add(-refreshAfter))
			return h.Name, nil
		}
		names = append(names, h.Name)
	}
	var entries []*entry
	for _, name := range names {
		entries = append(entries, r.refresh(&r.exact, name, since))
	}
	for {
		var failure error
		waiting := false
		for i, e := range entries {
			if e.had(to.Addr()) {
				return names[i], nil
			}
			waiting = waiting || !e.finished.After(since)
			failure = cmp.Or(failure, e.err)
		}
		if !waiting {
			return "", failure
		}
		if !r.await(ctx) {
			return "", errNoAnswer
		}
	}
}

// Addresses returns where a connection to a listed name may go. The address that the program dialled comes first if
// the name has had it recently. Otherwise the program may know of a change, so Addresses waits for a new lookup.
func (r *Resolver) Addresses(ctx context.Context, name string, dialled netip.AddrPort) ([]netip.Addr, error) {
	if !r.Lists(name, dialled.Port()) {
		return nil, errNotListed
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	c, since := &r.wildcard, time.Now()
	if slices.Contains(r.listed, mesh.OutsideHost{Name: name, Port: dialled.Port()}) {
		c = &r.exact
	}
	if c.entries[name].had(dialled.Addr()) {
		since = since.Add(-refreshAfter)
	}
	e := r.refresh(c, name, since)
	for !e.had(dialled.Addr()) && !e.finished.After(since) {
		if !r.await(ctx) {
			break
		}
	}
	var out []netip.Addr
	for _, a := range append([]netip.Addr{dialled.Addr()}, e.current...) {
		if e.had(a) && !slices.Contains(out, a) {
			out = append(out, a)
		}
	}
	if len(out) == 0 {
		return nil, cmp.Or(e.err, errNoAnswer)
	}
	return out, nil
}

// await releases mu until any lookup has ended. It returns false if ctx ends first.
func (r *Resolver) await(ctx context.Context) bool {
	answered := r.answered.Changed()
	r.mu.Unlock()
	defer r.mu.Lock()
	select {
	case <-answered:
		return true
	case <-ctx.Done():
		return false
	}
}

// refresh schedules a lookup unless one starts after since. The limits delay a lookup instead of dropping it, so that
// a flood of denied calls cannot hide a change of address. It needs mu.
func (r *Resolver) refresh(c *cache, name string, since time.Time) *entry {
	e, now := c.entries[name], time.Now()
	if e == nil {
		if !c.makeRoom() {
			return &entry{finished: now.Add(lookupInterval), err: errTooMany}
		}
		e = &entry{seen: map[netip.Addr]time.Time{}}
		c.entries[name] = e
	}
	if e.scheduled.After(since) {
		return e
	}
	// The nanosecond puts the start after since, even if the clock has not moved.
	start := now.Add(max(time.Nanosecond, c.limiter.Reserve().Delay(), e.scheduled.Add(lookupInterval).Sub(now)))
	e.scheduled = start
	time.AfterFunc(start.Sub(now), func() { r.resolve(e, name, start) })
	return e
}

// makeRoom evicts the name with the oldest lookup from a full cache. It fails if that lookup has not even begun, which
// bounds the lookups that wait for the rate limit.
func (c *cache) makeRoom() bool {
	if len(c.entries) < maxNames {
		return true
	}
	oldest := slices.MinFunc(slices.Collect(maps.Keys(c.entries)), func(a, b string) int {
		return c.entries[a].scheduled.Compare(c.entries[b].scheduled)
	})
	if c.entries[oldest].scheduled.After(time.Now()) {
		return false
	}
	delete(c.entries, oldest)
	return true
}

func (r *Resolver) resolve(e *entry, name string, start time.Time) {
	ctx, cancel := context.WithTimeout(r.life, lookupTimeout)
	defer cancel()
	// Without the final dot, the pod's search domains would come first. Whoever can create a namespace "com" could
	// then answer for example.com.
	addrs, err := r.lookup(ctx, "ip", name+".")
	r.mu.Lock()
	defer r.mu.Unlock()
	if start.After(e.finished) {
		e.store(start, addrs, err)
		r.answered.Notify()
	}
}

// store keeps the last answer if DNS has failed, but not if DNS says that the name is gone.
func (e *entry) store(start time.Time, addrs []netip.Addr, err error) {
	e.finished, e.err = start, err
	dns, _ := errors.AsType[*net.DNSError](err)
	gone := dns != nil && dns.IsNotFound
	if err != nil && !gone {
		return
	}
	e.current = nil
	for _, a := range addrs[:min(len(addrs), maxAddresses)] {
		a = a.Unmap().WithZone("")
		e.current, e.seen[a] = append(e.current, a), start
	}
	newestFirst := slices.SortedFunc(maps.Keys(e.seen), func(a, b netip.Addr) int {
		return e.seen[b].Compare(e.seen[a])
	})
	for _, a := range newestFirst[min(len(newestFirst), maxAddresses):] {
		delete(e.seen, a)
	}
}

// had reports whether the name has had the address recently. e may be nil.
func (e *entry) had(a netip.Addr) bool { return e != nil && time.Since(e.seen[a]) < recentFor }
