// Package origins adapts the per-address limits of a member's ports to addresses that many clients share, and reports
// when an address reaches a limit.
package origins

import (
	"log/slog"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
)

// sharedFactor multiplies the limits of a shared address. It may then use all of a port's 1024 connections for
// unauthenticated clients, but only a third of their calls.
const sharedFactor = 16

// Limit is a kind of per-address limit.
type Limit int

// The kinds of limits.
const (
	Connections Limit = iota
	Calls
)

// String returns the name used in logs and metrics.
func (l Limit) String() string { return [...]string{"connections", "calls"}[l] }

// Policy is safe for concurrent use. A nil Policy knows no shared addresses and reports nothing.
type Policy struct {
	shared   []netip.Prefix
	log      *slog.Logger
	warnings *rate.Limiter
	reached  [Calls + 1]atomic.Uint64
}

// New returns a policy with the address ranges of load balancers and NAT gateways.
func New(shared []netip.Prefix, log *slog.Logger) *Policy {
	return &Policy{shared: shared, log: log, warnings: rate.NewLimiter(rate.Every(time.Minute), 1)}
}

// Factor returns the number by which an origin's limits are multiplied. An origin is an IPv4 address or stands for an
// IPv6 /64; see identity.Origin.
func (p *Policy) Factor(origin netip.Addr) int {
	if p != nil && slices.ContainsFunc(p.shared, netip.PrefixFrom(origin, min(origin.BitLen(), 64)).Overlaps) {
		return sharedFactor
	}
	return 1
}

// Reached counts a connection or call that was dropped at an origin's limit. It warns at most once a minute.
func (p *Policy) Reached(limit Limit, origin netip.Addr) {
	if p == nil {
		return
	}
	total := p.reached[limit].Add(1)
	if !p.warnings.Allow() {
		return
	}
	advice := "if the address is a load balancer or a NAT gateway, add it to shared_addresses"
	if p.Factor(origin) > 1 {
		advice = "the address is already in shared_addresses. If this persists, find the client behind it that " +
			"causes the load"
	}
	p.log.Warn("one address has reached its limit for unauthenticated clients",
		"address", origin, "limit", limit.String(), "total", total, "do", advice)
}

// Count returns how often Reached was called for the limit.
func (p *Policy) Count(limit Limit) uint64 { return p.reached[limit].Load() }
