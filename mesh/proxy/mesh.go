package proxy

import (
	"context"
	"net"
	"net/netip"
	"time"

	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/hostnames"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/mesh/intention"
)

// Mesh describes the listeners to which a pod's connections are redirected. docs/dev/MESH.md has their behaviour.
type Mesh struct {
	Pod               *mesh.Pod
	Inbound, Outbound []net.Listener
	Directory         Directory
	// StartGrace is how long after the start of Run connections wait for the proxy to become ready. A restarted proxy
	// gets them at once, and would refuse them for want of its mode, its SVID or its rules.
	StartGrace time.Duration
	// Original returns the address that a connection's client dialled. Nil: SO_ORIGINAL_DST.
	Original func(net.Conn) (netip.AddrPort, error)
	// DialProgram connects to the program so that it sees the caller's address. Nil: it sees the pod's own.
	DialProgram func(ctx context.Context, caller netip.Addr, program netip.AddrPort) (net.Conn, error)

	// Tests replace DNS and the network outside the cluster. Nil: the system's.
	lookup hostnames.Lookup
	dial   func(ctx context.Context, target string) (net.Conn, error)
}

// Directory says what an address stands for. Its methods MUST be safe for concurrent use.
type Directory interface {
	// Dialled MUST return a cached answer at once, even if ctx has ended. Otherwise it waits until ctx ends. If after
	// is not nil, it waits for an answer that is not that pointer.
	Dialled(ctx context.Context, to netip.AddrPort, after *Destination) (*Destination, error)
	// Source returns the name of the pod that has an address, or "", and whether it has a proxy. It waits as Dialled.
	Source(ctx context.Context, from netip.Addr) (name string, inMesh bool, err error)
	// Watch calls changed after the answer about to has changed, until stop. The proxy's changed does not block.
	Watch(to netip.AddrPort, changed func()) (stop func())
	// SourceIDs returns the IDs of the pod's proxy from the answer that Source has just used. It MUST NOT wait.
	SourceIDs(from netip.Addr) []string
	// AwaitSource returns the name of the pod that has an address, once there is one. It MUST return "" when ctx ends.
	AwaitSource(ctx context.Context, from netip.Addr) string
	// IsBeyond reports whether the address lies beyond the cluster's ranges. Unless egress is restricted, Dialled MUST
	// answer about such an address even if its context has ended.
	IsBeyond(netip.Addr) bool
	// JoinLapsed reports whether the answers are outdated, because the members cannot access the Kubernetes API.
	JoinLapsed() bool
	// NoteCall reports how a call to an import has ended. It MUST NOT block.
	NoteCall(to netip.AddrPort, outcome imports.Outcome)
}

// Kind says how a destination is reached.
type Kind uint8

// The kinds.
const (
	KindRefused Kind = iota // not at all
	KindOutside             // in plain
	KindMesh                // by mutual TLS
	KindMixed               // in plain if that is allowed, else by mutual TLS
)

// Destination is the directory's answer about an address. It is immutable.
type Destination struct {
	Kind         Kind
	IDs          []string // the handshake must show one of them
	Name, Reason string   // Reason explains KindRefused
	Via          []string // gateways, or without a ServerName pods, to dial instead of the address
	ServerName   string   // empty: mesh.ServerName
	Services     []OutsideService
	// EndpointOf has, by their own port, the Services whose cluster IP leads to the address. The program may have
	// dialled one of those, because some network plugins choose the endpoint inside connect.
	EndpointOf map[uint16][]OutsideService
	// External means that no known pod, Service or node has the address. A host name opens no other address.
	External bool
}

// OutsideService is a Service that a plain destination belongs to.
type OutsideService struct {
	Service mesh.Service
	Rules   *intention.Set // nil: too many or unreadable, so strict pods refuse
}

// SetMode sets both labels of the pod's namespace in one step, so that a namespace that gets both at once loses no
// connection to the outside. Until the first call the proxy is strict and not ready. When SetMode returns, the
// plaintext connections that the mode forbids are closed.
func (p *Proxy) SetMode(m mesh.NamespaceMode) {
	p.change(func(s *state) {
		s.hasMode, s.permissive, s.permissiveEgress = true, !m.Strict, m.Strict && m.PermissiveEgress
	})
}
