// Package sdk secures a Go program with its SPIFFE identity, without a proxy. It runs on Linux.
//
// [Connect] gets the identity from any SPIFFE agent, and keeps it fresh. [Workload.Serve] and [Workload.GRPCOptions]
// add mutual TLS to a server and apply Countersign's intentions to each connection and request, with the code of
// Countersign's proxy. [Workload.Middleware] does so for a program that places the middleware itself. [PeerID] tells a
// handler who is calling. [Workload.ClientTLS] is for clients, and [Workload.AdminConn] for a program that
// administers the cluster.
//
// Nothing here accepts everybody. An agent of another make has no intentions, so there the program must say whom it
// accepts: see [Config].
//
// The exported API is stable: later releases only add to it.
package sdk

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"slices"
	"sync"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/mesh/proxy/feed"
)

// Config is the argument of [Connect]. Its zero value suits a server at a Countersign agent.
type Config struct {
	// Socket is the agent's address, such as unix:///run/countersign/agent.sock. Empty: $SPIFFE_ENDPOINT_SOCKET.
	Socket string
	// ID chooses among the identities of the process. Empty: the first. A Workload never changes its ID.
	ID string
	// AcceptWithoutIntentions lists the callers to accept at an agent that has no intentions: SPIFFE IDs, or patterns
	// such as spiffe://example.org/ns/shop/*. It counts only if the agent tells Connect that it has no such service,
	// and only until an agent sends intentions. It never stands in for an agent that is away or slow.
	AcceptWithoutIntentions []string
	// ClientOnly says that the program needs no intentions. Serve and GRPCOptions then refuse every caller.
	ClientOnly bool
	// Log gets denials, at a limited rate, and trouble with the agent. Nil: [slog.Default].
	Log *slog.Logger
}

// Workload is the identity of this process, with what it trusts and accepts. It is safe for concurrent use.
//
// While the agent is away, the last SVID and intentions count until they end. After that, everything is refused.
type Workload struct {
	proxy  *proxy.Proxy
	admins *adminConns
	stop   func()
}

// Connect waits until the agent has given the process its identity and its intentions, or until ctx ends. The Workload
// outlives ctx, and the caller must close it.
func Connect(ctx context.Context, c Config) (*Workload, error) {
	id, err := c.check()
	if err != nil {
		return nil, fmt.Errorf("sdk: %w", err)
	}
	p, err := proxy.New(proxy.Config{Log: c.Log})
	if err != nil {
		return nil, fmt.Errorf("sdk: %w", err)
	}
	p.AwaitRevoked()
	admins := &adminConns{log: c.Log}
	rules := &rules{Proxy: p, fromAgent: make(chan struct{}), onIdentity: admins.renew}
	log := slog.New(reworded{c.Log.Handler()})
	endpoint := func() (string, error) { return c.Socket, nil }
	agent, err := feed.New(endpoint, id, rules, !c.ClientOnly, log)
	if err != nil {
		p.Close()
		return nil, fmt.Errorf("sdk: creating the Workload API client: %w", err)
	}
	admins.agent = agent
	admins.life, admins.end = context.WithCancel(context.Background())
	w := &Workload{proxy: p, admins: admins, stop: start(agent, rules, log)}
	if err := rules.await(ctx, agent, &c); err != nil {
		w.Close()
		return nil, fmt.Errorf("sdk: agent at %s: %w", c.Socket, err)
	}
	return w, nil
}

// check also fills in the defaults.
func (c *Config) check() (id spiffeid.ID, err error) {
	c.Log = cmp.Or(c.Log, slog.Default())
	c.Socket = cmp.Or(c.Socket, os.Getenv("SPIFFE_ENDPOINT_SOCKET"))
	u, err := url.Parse(c.Socket)
	if err != nil || !(u.Scheme == "unix" && u.Host == "" && u.Path != "" || u.Scheme == "tcp" && u.Port() != "") {
		return id, fmt.Errorf("the agent's address %q is empty or invalid. Set SPIFFE_ENDPOINT_SOCKET or "+
			"Config.Socket to unix:///PATH",
			c.Socket)
	}
	if c.ID != "" {
		if id, err = spiffeid.FromString(c.ID); err != nil {
			return id, fmt.Errorf("reading Config.ID: %w", err)
		}
	}
	if c.ClientOnly && len(c.AcceptWithoutIntentions) > 0 {
		return id, errors.New("Config.ClientOnly is set, so the program accepts no connections. Remove " +
			"AcceptWithoutIntentions")
	}
	for _, from := range c.AcceptWithoutIntentions { // at every agent, so that a mistake shows early
		if _, err := identity.ParsePattern(from); err != nil {
			return id, fmt.Errorf("reading Config.AcceptWithoutIntentions: %w", err)
		}
	}
	return id, nil
}

// start runs the goroutines of a Workload. The streams keep the process known to the agent, so they end after the last
// report.
func start(agent *feed.Client, r *rules, log *slog.Logger) (stop func()) {
	reporting, endReports := context.WithCancel(context.Background())
	watching, endWatches := context.WithCancel(context.Background())
	var all sync.WaitGroup
	all.Go(r.RunEmbedded)
	all.Go(func() { agent.WatchIdentity(watching) })
	all.Go(func() { agent.WatchRules(watching) })
	all.Go(func() { feed.WatchPeers(watching, meshv1.NewMeshClient(agent.Conn), r, log) })
	all.Go(func() {
		defer endWatches()
		select {
		case <-r.fromAgent:
			feed.NewReporter(meshv1.NewMeshClient(agent.Conn), r, log).Run(reporting)
		case <-reporting.Done():
		}
	})
	return sync.OnceFunc(func() {
		r.Close()
		endReports()
		all.Wait()
		r.SetIdentity(nil, nil)
		agent.Conn.Close()
	})
}

// Close resets the connections of Serve and GRPCOptions, closes those of AdminConn, reports the last decisions, and
// gives up the identity. Shut the servers down first.
func (w *Workload) Close() error {
	w.admins.close()
	w.stop()
	return nil
}

// ClientTLS returns the configuration of a client that talks only to a server with one of these SPIFFE IDs. It follows
// renewals and rotations. The server is checked at each handshake, and not again while the connection is open.
func (w *Workload) ClientTLS(serverIDs ...string) *tls.Config {
	return w.proxy.ClientTLS(slices.Clone(serverIDs))
}

// ServerTLS returns the configuration of a server for any protocol, which accepts only clients with one of these SPIFFE
// IDs. It follows renewals and rotations. It does not apply intentions, because a TLS configuration sees no requests
// and cannot end a connection: use [Workload.Serve] or [Workload.GRPCOptions] for that.
func (w *Workload) ServerTLS(clientIDs ...string) *tls.Config {
	clientIDs = slices.Clone(clientIDs)
	outer := w.proxy.ServerTLS(func(id spiffeid.ID) error {
		if !slices.Contains(clientIDs, id.String()) {
			return fmt.Errorf("the client presented the SPIFFE ID %s, expected one of %q", id, clientIDs)
		}
		return nil
	})
	current := outer.GetConfigForClient
	outer.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		c, err := current(hello)
		if err == nil {
			c.NextProtos = outer.NextProtos
		}
		return c, err
	}
	return outer
}

type peerKey struct{}

// PeerID returns the caller's SPIFFE ID from the context of an HTTP request or a gRPC call. It returns "" unless that
// came through [Workload.Serve], the guard of [Workload.Middleware], or [Workload.GRPCOptions].
func PeerID(ctx context.Context) string {
	id, _ := ctx.Value(peerKey{}).(string)
	return id
}
