package server

import (
	"net"

	"countersign.io/countersign/api"
	"countersign.io/countersign/server/rpc"
)

// The parts of package rpc that the owner of a Server needs.
type (
	Listener     = rpc.Listener
	ListenConfig = rpc.ListenConfig
	Limits       = rpc.Limits
)

// The gRPC metadata that clients use; see package rpc.
const (
	MetadataStale = rpc.MetadataStale
	RequestIDKey  = api.RequestIDKey
)

// NewListener makes the TLS port for Config; see rpc.NewListener.
func NewListener(cfg ListenConfig) (*Listener, error) { return rpc.NewListener(cfg) }

// ListenAdmin opens the socket for Config.Admin; see rpc.ListenAdmin.
func ListenAdmin(path string) (net.Listener, error) { return rpc.ListenAdmin(path) }
