package rpc

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/time/rate"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/network/origins"
)

// Limits bound the load that strangers, a compromised agent or an admin can cause. Zero values mean the defaults.
type Limits struct {
	// GuestRate and GuestBurst are the calls per second of one address (one /64 for IPv6); 0: 20 and 100.
	GuestRate  float64
	GuestBurst int
	// Origins raises the per-address limits of shared addresses, and is told when one is reached. It may be nil.
	Origins *origins.Policy
	// TotalRate and TotalBurst are those of all addresses together; 0: 1000 and 2000.
	TotalRate  float64
	TotalBurst int
	// AgentRate and AgentBurst are the SVIDs per second of one agent, each of which costs an audit record; 0: 4000 and
	// 20,000, more than any node needs.
	AgentRate  float64
	AgentBurst int
	// AdminRate and AdminBurst are the calls per second of one remote admin; 0: 1000 and 1000, a third of what
	// members can write.
	AdminRate  float64
	AdminBurst int
}

// trackedAddresses is how many addresses have their own limiter. The total limit stops an attacker who has more.
const trackedAddresses = 16384

// trackedAgents is how many agents have their own limiter. The least recently used one is dropped first.
const trackedAgents = 16384

// trackedAdmins is how many admins have a limiter of their own.
const trackedAdmins = 1024

type limits struct {
	cfg    Limits
	total  *rate.Limiter
	byAddr *lru.Cache[netip.Addr, *rate.Limiter]

	byAgent *lru.Cache[string, *rate.Limiter]
	byAdmin *lru.Cache[string, *rate.Limiter] // by SPIFFE ID
}

func newLimits(cfg Limits) (*limits, error) {
	if cfg.GuestRate < 0 || cfg.GuestBurst < 0 || cfg.TotalRate < 0 || cfg.TotalBurst < 0 ||
		cfg.AgentRate < 0 || cfg.AgentBurst < 0 || cfg.AdminRate < 0 || cfg.AdminBurst < 0 {
		return nil, fmt.Errorf("%w: rate limits must not be negative", identity.ErrInvalid)
	}
	cfg.GuestRate = cmp.Or(cfg.GuestRate, 20)
	cfg.GuestBurst = cmp.Or(cfg.GuestBurst, 100)
	cfg.TotalRate = cmp.Or(cfg.TotalRate, 1000)
	cfg.TotalBurst = cmp.Or(cfg.TotalBurst, 2000)
	cfg.AgentRate = cmp.Or(cfg.AgentRate, 4000)
	cfg.AgentBurst = cmp.Or(cfg.AgentBurst, 20000)
	cfg.AdminRate = cmp.Or(cfg.AdminRate, 1000)
	cfg.AdminBurst = cmp.Or(cfg.AdminBurst, 1000)
	byAddr, err := lru.New[netip.Addr, *rate.Limiter](trackedAddresses)
	if err != nil {
		return nil, err
	}
	byAgent, err := lru.New[string, *rate.Limiter](trackedAgents)
	if err != nil {
		return nil, err
	}
	byAdmin, err := lru.New[string, *rate.Limiter](trackedAdmins)
	if err != nil {
		return nil, err
	}
	total := rate.NewLimiter(rate.Limit(cfg.TotalRate), cfg.TotalBurst)
	return &limits{cfg: cfg, total: total, byAddr: byAddr, byAgent: byAgent, byAdmin: byAdmin}, nil
}

// longestTurn is how long a remote admin's call may be delayed. A controller that creates thousands of entries is
// slowed down instead of refused.
const longestTurn = 5 * time.Second

// admin counts a remote admin's call and waits for its turn. A caller without a role counts as a stranger, by address.
func (l *limits) admin(ctx context.Context, who Caller, hasRole bool) error {
	if !hasRole {
		return l.allow(who.Addr)
	}
	id := who.ID.String()
	return takeTurn(ctx, limiterOf(l.byAdmin, id, l.cfg.AdminRate, l.cfg.AdminBurst), 1, id)
}

// PaceSecrets counts n against an agent's limit for secrets and waits for its turn. The limit is as high as that for
// SVIDs and apart from it, so that a rush at a secret delays no renewal. Guests are counted per call instead.
func (s *Server) PaceSecrets(ctx context.Context, who Call, n int) error {
	l := s.limits
	if who.Agent == nil {
		return nil
	}
	own := limiterOf(l.byAgent, who.Agent.ID+" secrets", l.cfg.AgentRate, l.cfg.AgentBurst)
	return takeTurn(ctx, own, min(n, l.cfg.AgentBurst), who.Agent.ID)
}

func takeTurn(ctx context.Context, own *rate.Limiter, n int, id string) error {
	turn := own.ReserveN(time.Now(), n)
	wait := turn.Delay()
	if wait > longestTurn {
		turn.Cancel()
		return fmt.Errorf("%w: too many calls from %s (the limit is %v per second)",
			identity.RefusedRate, id, float64(own.Limit())/float64(n))
	}
	if wait <= 0 {
		return nil
	}
	select {
	case <-time.After(wait):
		return nil
	case <-ctx.Done():
		turn.Cancel()
		return ctx.Err()
	}
}

// CountSVIDs counts n SVIDs against an agent's limit. Guests are counted per call instead.
func (s *Server) CountSVIDs(who Call, n int) error {
	l := s.limits
	if who.Agent == nil || n <= 0 {
		return nil
	}
	own := limiterOf(l.byAgent, who.Agent.ID, l.cfg.AgentRate, l.cfg.AgentBurst)
	if !own.AllowN(time.Now(), n) {
		return fmt.Errorf("%w: agent %s requested too many SVIDs (the limit is %v per second, with a burst of %d). "+
			"Try again",
			identity.RefusedRate, who.Agent.ID, l.cfg.AgentRate, l.cfg.AgentBurst)
	}
	return nil
}

// allow counts a stranger's call. All addresses of an IPv6 network share one limit.
func (l *limits) allow(caller netip.Addr) error {
	addr := identity.Origin(caller)
	factor := l.cfg.Origins.Factor(addr)
	own := limiterOf(l.byAddr, addr, l.cfg.GuestRate*float64(factor), l.cfg.GuestBurst*factor)
	// The address's limit comes first, so that its excess calls do not use up the total.
	if !own.Allow() {
		l.cfg.Origins.Reached(origins.Calls, addr)
		return fmt.Errorf("%w: too many calls without an agent's certificate from %s (the limit is %v per second)",
			identity.RefusedRate, addr, float64(own.Limit()))
	}
	if !l.total.Allow() {
		return fmt.Errorf("%w: this member is receiving too many calls without an agent's certificate. Try again, or "+
			"use another member",
			identity.ErrUnavailable)
	}
	return nil
}

// limiterOf returns the limiter of a key, and creates it on first use.
func limiterOf[K comparable](all *lru.Cache[K, *rate.Limiter], key K, perSecond float64, burst int) *rate.Limiter {
	if own, ok := all.Get(key); ok {
		return own
	}
	own := rate.NewLimiter(rate.Limit(perSecond), burst)
	if prev, ok, _ := all.PeekOrAdd(key, own); ok {
		return prev
	}
	return own
}
