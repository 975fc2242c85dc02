// Package simulated lets the simulation (integration/simulation) give a member another network and clock. The machine
// travels in a context, so that package member exports nothing for it. No program of ours sets one.
package simulated

import (
	"context"
	"net"
	"time"

	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/server/authority"
	"countersign.io/countersign/server/secrets/databases"
)

// Machine is what a member uses in place of the operating system's. All fields but Upstream are required.
type Machine struct {
	Listen      func(network, address string) (net.Listener, error)
	ListenAdmin func(path string) (net.Listener, error)
	Dial        func(ctx context.Context, network, address string) (net.Conn, error)
	Now         func() time.Time
	Uptime      func() time.Duration
	// OpenDatabase stands in for the drivers, which need a real server.
	OpenDatabase func(ctx context.Context, t dblogin.Target, password string) (databases.Session, error)
	// Upstream stands in for the configured upstream CA, which would wait for the operating system.
	Upstream authority.Upstream
	// Level is the highest level that the member admits to knowing.
	Level uint32
	// SnapshotAfter is the number of entries after which Raft takes a snapshot, and how many it keeps then.
	SnapshotAfter uint64
}

type key struct{}

// On returns a context in which member.Run uses the machine.
func On(ctx context.Context, m *Machine) context.Context { return context.WithValue(ctx, key{}, m) }

// MachineOf returns the context's machine, or nil.
func MachineOf(ctx context.Context) *Machine {
	m, _ := ctx.Value(key{}).(*Machine)
	return m
}
