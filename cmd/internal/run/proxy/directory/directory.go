// Package directory is a proxy's or gateway's client of the mesh's directory. It caches the answers in the form that a
// connection needs.
package directory

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/capability"
	"countersign.io/countersign/api/errcode"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/lookup"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/mesh/proxy/feed"
)

// endpointWait is how long a connection that would otherwise be refused waits to learn that it leads to a Service.
const endpointWait = 2 * time.Second

// answer is what the directory said, in the form that each connection needs. Whatever it lacks fails closed.
type answer struct {
	to     *proxy.Destination // never nil
	from   *meshv1.Source
	paused bool // of an export
}

// Client implements proxy.Directory.
type Client struct {
	// Outside and OutsideHosts are the pod's annotations. Set them before the first question.
	Outside      []mesh.Outside
	OutsideHosts []mesh.OutsideHost

	restricted atomic.Bool // see mesh.NamespaceMode
	cache      *lookup.Cache[*answer]
	ranges     atomic.Pointer[ranges] // nil until the namespace's answer has come
	beyond     *proxy.Destination     // of all addresses beyond the ranges
}

// New takes the source of the trust domain, which is known before the first answer comes.
func New(trustDomain func() spiffeid.TrustDomain) *Client {
	convert := func(a *meshv1.Answer) *answer {
		return &answer{
			to: destinationOf(trustDomain(), a.GetDestination()), from: a.GetSource(),
			paused: a.GetDestination().GetPaused(),
		}
	}
	return &Client{
		cache: lookup.NewCache(lookup.MaxPodKeys, convert), beyond: &proxy.Destination{Kind: proxy.KindOutside},
	}
}

func destinationOf(td spiffeid.TrustDomain, w *meshv1.Destination) *proxy.Destination {
	d := &proxy.Destination{IDs: w.GetIds(), Name: w.GetName(), Via: w.GetVia(), ServerName: w.GetServerName()}
	switch w.GetKind() {
	case meshv1.Destination_KIND_OUTSIDE:
		d.Kind, d.External = proxy.KindOutside, w.GetExternal()
	case meshv1.Destination_KIND_MESH:
		d.Kind = proxy.KindMesh
	case meshv1.Destination_KIND_MIXED:
		d.Kind = proxy.KindMixed
	case meshv1.Destination_KIND_REFUSED:
		d.Reason = w.GetReason()
	default:
		d.Reason = fmt.Sprintf("service discovery returned a destination of unknown kind %d. Upgrade the proxy",
			w.GetKind())
	}
	read := func(s *meshv1.OutsideService) (outside proxy.OutsideService) {
		if name, err := mesh.ParseService(s.GetName()); err == nil {
			outside = proxy.OutsideService{Service: name, Rules: outsideRules(td, s)}
		}
		return outside
	}
	for _, s := range w.GetServices() {
		d.Services = append(d.Services, read(s))
	}
	for _, s := range w.GetEndpointOf() {
		if d.EndpointOf == nil {
			d.EndpointOf = map[uint16][]proxy.OutsideService{}
		}
		port := uint16(s.GetPort())
		d.EndpointOf[port] = append(d.EndpointOf[port], read(s))
	}
	return d
}

// outsideRules returns nil unless it can read all rules, because the missing one may be a deny.
func outsideRules(td spiffeid.TrustDomain, s *meshv1.OutsideService) *intention.Set {
	if s.GetTooManyRules() {
		return nil
	}
	var rules []*identity.Intention
	for _, w := range s.GetRules() {
		r, err := api.ReadRule(td, w)
		if err != nil {
			return nil
		}
		rules = append(rules, r)
	}
	return intention.NewSet(rules)
}

// ranges are sorted and do not overlap. Without any, every address can be the cluster's.
type ranges []netip.Prefix

func parseRanges(texts []string) (r ranges) {
	for _, text := range texts {
		p, err := netip.ParsePrefix(text)
		if err != nil || p.Addr().Is4In6() {
			return nil
		}
		r = append(r, p.Masked())
	}
	slices.SortFunc(r, func(a, b netip.Prefix) int { return cmp.Or(a.Addr().Compare(b.Addr()), a.Bits()-b.Bits()) })
	outer := r[:0]
	for _, p := range r {
		if len(outer) == 0 || !outer[len(outer)-1].Overlaps(p) {
			outer = append(outer, p)
		}
	}
	return outer
}

func (r ranges) cover(a netip.Addr) bool {
	a = a.Unmap().WithZone("")
	i, found := slices.BinarySearchFunc(r, a, func(p netip.Prefix, a netip.Addr) int { return p.Addr().Compare(a) })
	return len(r) == 0 || found || i > 0 && r[i-1].Contains(a)
}

// IsBeyond reports whether the address lies beyond the ranges of the cluster's pods and Services.
func (d *Client) IsBeyond(a netip.Addr) bool {
	r := d.ranges.Load()
	return r != nil && !r.cover(a)
}

// needsAnswer reports whether the pod may reach an address beyond the ranges only as the endpoint of a Service, or by
// a host name. No other connection to such an address depends on the directory.
//
// A name must not open a node, and the ranges do not cover nodes. A pod whose egress is not restricted asks for
// that reason too, so that its records say what the restriction would do.
func (d *Client) needsAnswer(to netip.AddrPort) bool {
	const dnsPort = 53
	return (d.restricted.Load() || d.listsHost(to.Port())) && to.Port() != dnsPort &&
		!slices.ContainsFunc(d.Outside, func(o mesh.Outside) bool { return o.Matches(to, nil) })
}

func (d *Client) listsHost(port uint16) bool {
	return slices.ContainsFunc(d.OutsideHosts, func(h mesh.OutsideHost) bool { return h.Port == port })
}

// endpoint returns the answer about an address beyond the ranges. Without one, it belongs to no Service, and no name
// opens it.
func (d *Client) endpoint(ctx context.Context, to netip.AddrPort) *proxy.Destination {
	ctx, cancel := context.WithTimeout(ctx, endpointWait)
	defer cancel()
	if problem, _ := d.cache.Problem(); problem != "" {
		cancel() // only a cached answer can come
	}
	if a, err := d.cache.Get(ctx, mesh.Key{Dialled: to}, nil); err == nil {
		return a.to
	}
	return d.beyond
}

func (d *Client) Dialled(ctx context.Context, to netip.AddrPort,
	after *proxy.Destination) (*proxy.Destination, error) {
	if d.IsBeyond(to.Addr()) && after == nil && d.needsAnswer(to) {
		// Hosts often have new addresses, so a strict pod waits. Its calls then outlast the agent's restart.
		if !d.restricted.Load() || !d.listsHost(to.Port()) {
			return d.endpoint(ctx, to), nil
		}
	} else if d.IsBeyond(to.Addr()) && after != d.beyond {
		return d.beyond, nil
	}
	a, err := d.cache.Get(ctx, mesh.Key{Dialled: to}, func(a *answer) bool { return a.to != after })
	if err != nil {
		return nil, err
	}
	return a.to, nil
}

func (d *Client) Source(ctx context.Context, from netip.Addr) (name string, inMesh bool, err error) {
	if d.IsBeyond(from) {
		return "", false, nil
	}
	a, err := d.cache.Get(ctx, mesh.Key{Source: from}, nil)
	if err != nil {
		return "", false, err
	}
	return a.from.GetName(), a.from.GetMesh(), nil
}

// AwaitSource returns the name of the pod that has an address, once there is one, or "" when ctx ends.
func (d *Client) AwaitSource(ctx context.Context, from netip.Addr) string {
	if d.IsBeyond(from) {
		return ""
	}
	a, err := d.cache.Get(ctx, mesh.Key{Source: from}, func(a *answer) bool { return a.from.GetName() != "" })
	if err != nil {
		return ""
	}
	return a.from.GetName()
}

// SourceIDs implements proxy.SourceIdentifier.
func (d *Client) SourceIDs(from netip.Addr) []string {
	if a := d.cache.Answer(mesh.Key{Source: from}); a != nil {
		return a.GetSource().GetIds()
	}
	return nil
}

func (d *Client) Watch(to netip.AddrPort, changed func()) (stop func()) {
	if d.IsBeyond(to.Addr()) && !d.needsAnswer(to) {
		return func() {}
	}
	return d.cache.Watch(mesh.Key{Dialled: to}, changed)
}

// NoteCall tells the members how a call to an import has ended.
func (d *Client) NoteCall(to netip.AddrPort, outcome imports.Outcome) {
	d.cache.NoteCall(mesh.Key{Dialled: to}, uint32(outcome))
}

// Export returns the destination of an exported Service, by its TLS server name, and whether the export is paused.
func (d *Client) Export(ctx context.Context, name string) (to *proxy.Destination, paused bool, err error) {
	a, err := d.cache.Get(ctx, mesh.Key{Export: name}, nil)
	if err != nil {
		return nil, false, err
	}
	return a.to, a.paused, nil
}

// WatchExport keeps the answer about an export current, and calls changed at each change.
func (d *Client) WatchExport(name string, changed func()) (stop func()) {
	return d.cache.Watch(mesh.Key{Export: name}, changed)
}

// KnowsExport reports whether there is an answer about an export, even a refusal.
func (d *Client) KnowsExport(name string) bool { return d.cache.Answer(mesh.Key{Export: name}) != nil }

// FollowNamespace takes the ranges, and passes the mode to setMode, at every change until ctx ends.
//
// It waits for the cache's notification and not in Get, because Get gives up while a join has lapsed. If this loop ever
// ended early, the proxy would go on accepting plaintext after its namespace has become strict.
func (d *Client) FollowNamespace(ctx context.Context, namespace string, setMode func(mesh.NamespaceMode)) {
	key, changed := mesh.Key{Namespace: namespace}, retry.NewSignal()
	defer d.cache.Watch(key, changed.Notify)()
	var last *mesh.NamespaceMode
	for {
		if a := d.cache.Answer(key); a != nil {
			ns := a.GetNamespace()
			d.ranges.Store(new(parseRanges(ns.GetRanges())))
			mode := modeOf(ns)
			d.restricted.Store(mode.Restricted())
			if last == nil || *last != mode {
				setMode(mode)
			}
			last = &mode
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return
		}
	}
}

// modeOf fails closed for whatever the answer lacks.
func modeOf(ns *meshv1.Namespace) mesh.NamespaceMode {
	return mesh.NamespaceMode{Strict: ns == nil || ns.GetStrict(), PermissiveEgress: ns.GetPermissiveEgress()}
}

// JoinLapsed reports whether the members have lost their access to this joined Kubernetes cluster.
func (d *Client) JoinLapsed() bool {
	_, problem := d.cache.Cause()
	return errors.Is(problem, errcode.ErrJoinLapsed)
}

// Notes says why a ready proxy or gateway may refuse connections. The reason may hold names, so only the log has it.
func (d *Client) Notes() []string {
	if problem, _ := d.cache.Problem(); problem != "" {
		return []string{"the mesh's service discovery is unavailable, so only cached addresses work. The log has the " +
			"cause"}
	}
	return nil
}

// Run keeps the cache current until ctx ends. Each stream waits until mayAsk holds.
func (d *Client) Run(ctx context.Context, c *feed.Client, log *slog.Logger, mayAsk func(*feed.State) bool) {
	var logging sync.WaitGroup
	defer logging.Wait()
	logging.Go(func() { d.cache.LogProblems(ctx, log) })
	c.KeepOpen(ctx, func(ctx context.Context) error {
		if !c.Await(ctx, mayAsk) {
			return ctx.Err()
		}
		return d.cache.Follow(capability.OfMeshProxy(ctx), meshv1.NewDirectoryClient(c.Conn))
	}, d.noteAgentAway)
}

func (d *Client) noteAgentAway(code codes.Code, detail string) {
	switch {
	case code == codes.Unimplemented:
		d.cache.SetProblem("the agent's version does not support the mesh. Upgrade the agent")
	case d.JoinLapsed(): // calls must not wait for the agent's return, which would bring no answers
		d.cache.SetCause(fmt.Errorf("%w, and the agent does not answer either: %s", errcode.ErrJoinLapsed, detail))
	default:
		d.cache.SetProblem("the agent does not answer: " + detail)
	}
}
