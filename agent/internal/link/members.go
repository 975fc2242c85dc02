package link

import (
	"crypto/tls"
	"net"
	"slices"

	"google.golang.org/grpc"

	"countersign.io/countersign/internal/network/failover"
)

// Members returns the members that the cluster has named, or nil. The caller must not modify the result.
func (l *Link) Members() []string {
	if m := l.members.Load(); m != nil {
		return *m
	}
	return nil
}

// SetMembers replaces the list of members, and reports whether it changed. It omits invalid addresses.
func (l *Link) SetMembers(addrs []string) bool {
	var good []string
	for _, addr := range addrs {
		if _, _, err := net.SplitHostPort(addr); err != nil || len(good) == maxMembers || slices.Contains(good, addr) {
			l.cfg.Log.Warn("ignoring a member's address that is malformed, repeated or over the limit", "address", addr)
			continue
		}
		good = append(good, addr)
	}
	if old := l.members.Load(); len(good) == 0 || old != nil && slices.Equal(*old, good) {
		return false
	}
	l.members.Store(&good)
	return true
}

// SetSeeds sets the addresses of a join token, which are tried after the configured ones.
func (l *Link) SetSeeds(addrs []string) { l.seeds.Store(&addrs) }

// Demote notes that a member failed, so that the others come first for a while.
func (l *Link) Demote(addr string) { l.order.Demote(addr) }

// Addresses lists the members in the order to try them: first those that the cluster named, then the configured ones.
// Each group is shuffled to spread the agents. Members that failed recently come last, in the order of their failures.
func (l *Link) Addresses() []string {
	var seeds []string
	if s := l.seeds.Load(); s != nil {
		seeds = *s
	}

	var first, fallback []string
	if boot := l.boot.Load(); boot != nil {
		fallback = boot.fallback
		if slices.Contains(slices.Concat(l.Members(), l.cfg.Servers, seeds), boot.last) {
			first = []string{boot.last}
		}
	}
	return l.order.Of(first, l.Members(), l.cfg.Servers, seeds, fallback)
}

type bootOrder struct {
	last     string
	fallback []string
}

// SetBootOrder changes Addresses until the first session. The address that worked last comes first, if it is one that
// the link would try anyway, and the fallback comes last. Later choices are random again, which spreads the agents.
func (l *Link) SetBootOrder(last string, fallback []string) {
	l.boot.Store(&bootOrder{last: last, fallback: fallback[:min(len(fallback), maxMembers)]})
}

// WithoutSession returns the members for a single call by a process that keeps no session.
func (l *Link) WithoutSession(tlsConfig *tls.Config) failover.Members {
	return failover.Members{
		Addresses: l.Addresses(), Dialer: &l.dialer, TLS: tlsConfig, Timeout: AttemptTimeout,
		Options: []grpc.DialOption{grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxResponse))},
	}
}
