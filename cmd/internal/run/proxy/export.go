package proxy

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/mesh/proxy/feed"
)

// This file is for commands that configure another proxy.

// Address is a TCP address, or the path of a Unix socket.
type Address struct {
	Host string // empty: all of this machine's
	Port uint16
	Path string
}

// Route is a checked --inbound or --outbound.
type Route struct {
	Flag           string // as typed, for messages
	Outbound       bool
	Listen, Target Address
	Options        proxy.Inbound  // of an inbound route
	ID             spiffeid.ID    // of an outbound route's target
	Protocol       proxy.Protocol // of an outbound route
	ServerName     string         // of an outbound route with the option mesh
	Mode           uint32         // of a Unix socket
}

// ParseRoutes reads c.Inbound and c.Outbound, in that order. The error wraps identity.ErrInvalid.
func ParseRoutes(ctx context.Context, c *Config) (out []Route, _ error) {
	routes, err := c.completeRoutes(ctx)
	if err != nil {
		return nil, fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	for _, r := range routes {
		out = append(out, Route{
			Flag: r.flag, Outbound: r.outbound, Options: r.in, ID: r.id, Protocol: r.protocol, Mode: uint32(r.mode),
			Listen: Address{r.listen.host, r.listen.port, r.listen.path},
			Target: Address{Host: r.target.host, Port: r.target.port}, ServerName: r.serverName,
		})
	}
	return out, nil
}

// Rules is what the agent has said about one identity.
type Rules struct {
	To         spiffeid.ID
	Set        *intention.Set // nil: withdrawn
	ValidUntil time.Time
	Revoked    int // authorities
}

// FollowRules calls changed with each set of rules of the identity until ctx ends, as a proxy would get them. A zero id
// means the first that the agent names. The calls are not concurrent.
func FollowRules(ctx context.Context, endpoint func() (string, error), id spiffeid.ID, log *slog.Logger,
	changed func(Rules)) error {
	c, err := feed.New(endpoint, id, &follower{changed: changed}, true, log)
	if err != nil {
		return err
	}
	defer c.Conn.Close()
	c.IgnoresRevocations = true // exported rules cannot express them
	var streams sync.WaitGroup
	streams.Go(func() { c.WatchIdentity(ctx) })
	c.WatchRules(ctx)
	streams.Wait()
	return nil
}

// follower ignores the identity, because the agent withdraws the rules with it.
type follower struct {
	changed func(Rules)
	revoked int
}

func (f *follower) SetIdentity(*x509svid.SVID, *x509bundle.Set) {}

func (f *follower) SetRevocations(*revocation.Set) {}

func (f *follower) SetRevoked(keyIDs []string) { f.revoked = len(keyIDs) }

func (f *follower) SetRules(to spiffeid.ID, set *intention.Set, validUntil time.Time) {
	f.changed(Rules{to, set, validUntil, f.revoked})
}
