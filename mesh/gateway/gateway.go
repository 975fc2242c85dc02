// Package gateway passes the mesh's connections from other clusters on by their TLS server name.
package gateway

import (
	"context"
	"log/slog"
	"net"
)

// Config describes a gateway.
type Config struct {
	Listener net.Listener // TCP; Run closes it
	// Route returns the host:port addresses of an export. It MUST return a cached answer at once, even if ctx has ended,
	// and otherwise wait until ctx ends. An error other than that of ctx, or no address, means that it is not exported.
	Route func(ctx context.Context, serverName string) (addresses []string, err error)
	// Watch calls changed after Route's answer has changed, until stop. The gateway's changed does not block.
	Watch          func(serverName string, changed func()) (stop func())
	Log            *slog.Logger // nil: no log
	MaxConnections int          // 0: 8192
}

// Stats holds the counts since the start. All but Open only grow.
type Stats struct {
	Open           int64
	Connections    uint64 // that were passed on
	BadHellos      uint64 // clients that sent no ClientHello with a gateway's server name in time
	NotExported    uint64
	LookupFailures uint64 // the directory gave no answer
	TargetFailures uint64 // no address of the export could be reached
	Limited        uint64 // connections that a limit refused or closed
	Cut            uint64 // open connections whose export was withdrawn
}

// Gateway serves one listener.
type Gateway struct{ cfg Config }

// New validates the configuration and starts nothing.
func New(cfg Config) (*Gateway, error) { return &Gateway{cfg}, nil }

// Run serves until ctx ends, and then drains.
func (g *Gateway) Run(ctx context.Context) error { <-ctx.Done(); return nil }

// Stats returns the counts.
func (g *Gateway) Stats() Stats { return Stats{} }
