package vaultapi

import (
	"context"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/origins"
)

const (
	// Logins, and SVIDs that this member has not verified yet, per second and address (one /64 for IPv6).
	strangerRate, strangerBurst = 20, 100
	// Requests per second of one identity. Each may cost an audit record.
	callerRate, callerBurst = 1000, 2000
	// Tokens per second. Each uses one of the 2^32 nonces that a data key is good for.
	tokenRate, tokenBurst = 100, 2000
	// maxVerifications is how many SVIDs are verified at once, so that strangers leave processors for issuing.
	maxVerifications = 2
	verificationWait = 2 * time.Second
	// maxRemembered bounds each table of this package.
	maxRemembered = 16 << 10
)

var errRate = fmt.Errorf("%w: too many requests", identity.ErrExhausted)

type limits struct {
	strangers    buckets[netip.Addr]
	origins      *origins.Policy
	callers      buckets[string]
	tokens       *rate.Limiter
	logged       *rate.Limiter
	loginsLogged *rate.Limiter // apart from logged, so that rejected logins do not hide our own faults
	slots        chan struct{}
}

func newLimits(policy *origins.Policy) *limits {
	return &limits{
		strangers: buckets[netip.Addr]{rate: strangerRate, burst: strangerBurst, factor: policy.Factor},
		origins:   policy,
		callers:   buckets[string]{rate: callerRate, burst: callerBurst},
		tokens:    rate.NewLimiter(tokenRate, tokenBurst), logged: rate.NewLimiter(1, 10),
		slots: make(chan struct{}, maxVerifications), loginsLogged: rate.NewLimiter(1, 10),
	}
}

func (l *limits) countStranger(client netip.AddrPort, now time.Time) error {
	origin := identity.Origin(client.Addr())
	err := l.strangers.take(origin, now)
	if err != nil {
		l.origins.Reached(origins.Calls, origin)
	}
	return err
}

func (l *limits) waitForSlot(ctx context.Context) (release func(), err error) {
	ctx, cancel := context.WithTimeout(ctx, verificationWait)
	defer cancel()
	select {
	case l.slots <- struct{}{}:
		return func() { <-l.slots }, nil
	case <-ctx.Done():
		return nil, errRate
	}
}

// buckets limits the rate of each key.
type buckets[K comparable] struct {
	rate   rate.Limit
	burst  int
	factor func(K) int // multiplies both for a key; nil: 1

	mu sync.Mutex
	of map[K]*rate.Limiter
}

func (b *buckets[K]) take(key K, now time.Time) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	l := b.of[key]
	if l == nil {
		// Whoever can fill the table has so many keys that a limit for each does not hold them back.
		if b.of == nil || len(b.of) >= maxRemembered {
			b.of = map[K]*rate.Limiter{}
		}
		n := 1
		if b.factor != nil {
			n = b.factor(key)
		}
		l = rate.NewLimiter(b.rate*rate.Limit(n), b.burst*n)
		b.of[key] = l
	}
	if !l.AllowN(now, 1) {
		return errRate
	}
	return nil
}
