package directory

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/intstr"

	"countersign.io/countersign/api"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
)

const (
	// maxAnswerPart bounds the rules of an answer, and each annotation of an import, in bytes.
	maxAnswerPart = 64 << 10
	// maxIDBytes bounds the IDs of a Service. Only pods that each have their own ID get near it.
	maxIDBytes = 256 << 10
	// maxListed bounds the Services of an address, and the addresses of a headless export.
	maxListed = 64
)

// answer returns nil if the answer is unknown. It needs the read lock, as does the rest of this file.
func (v *view) answer(key mesh.Key) *meshv1.Answer {
	a := &meshv1.Answer{Key: key.String(), Stale: v.stale()}
	var to *meshv1.Destination
	switch {
	case key.Dialled.IsValid():
		to = v.dialled(key.Dialled)
		a.Stale = a.Stale || v.owner(key.Dialled.Addr()) == nil && v.importIsStale(v.clusterIPs[key.Dialled.Addr()])
	case key.Export != "":
		name, port, _ := mesh.ParseGatewayName(key.Export)
		to = v.exported(name, port)
	case key.Source.IsValid():
		from := &meshv1.Source{}
		if p := v.owner(key.Source); p != nil {
			from.Name, from.Mesh = p.namespace+"/"+p.workload, p.proxy != nil || p.gateway
			from.Ids = p.ids
		}
		a.About = &meshv1.Answer_Source{Source: from}
	default:
		if ns := v.namespaces[key.Namespace]; ns != nil && ns.known {
			about := &meshv1.Namespace{Strict: ns.strict(), PermissiveEgress: mesh.IsPermissiveEgress(ns.egress)}
			for prefix := range v.ranges {
				about.Ranges = append(about.Ranges, prefix.String())
			}
			slices.Sort(about.Ranges)
			a.About = &meshv1.Answer_Namespace{Namespace: about}
		}
	}
	if to != nil {
		a.About = &meshv1.Answer_Destination{Destination: to}
	}
	if a.About == nil {
		return nil
	}
	return a
}

func refused(name, format string, args ...any) *meshv1.Destination {
	return &meshv1.Destination{Kind: meshv1.Destination_KIND_REFUSED, Name: name, Reason: fmt.Sprintf(format, args...)}
}

const giveID = "Create an entry that matches, or give the Kubernetes cluster a default ID"

func (v *view) dialled(to netip.AddrPort) *meshv1.Destination {
	if p := v.owner(to.Addr()); p != nil {
		return v.dialledPod(p, to)
	}
	if s := v.clusterIPs[to.Addr()]; s != nil {
		return v.dialledService(s, to)
	}
	// Anyone can list this address in a slice, so it belongs to no Service.
	return &meshv1.Destination{
		Kind: meshv1.Destination_KIND_OUTSIDE, EndpointOf: append(v.endpointOf(to), v.headlessOnHost(to)...),
		External: v.nodeAddrs[to.Addr()] == 0,
	}
}

func (v *view) dialledPod(p *pod, to netip.AddrPort) *meshv1.Destination {
	name := p.namespace + "/" + p.workload
	switch {
	case !p.captures(to.Port()):
		return &meshv1.Destination{
			Kind: meshv1.Destination_KIND_OUTSIDE, Name: name, Services: v.withRules(v.servicesOf(p, to.Addr())),
			EndpointOf: v.endpointOf(to),
		}
	case !p.decided:
		return nil
	case len(p.ids) == 0:
		return refused(name, "pod %s/%s has a proxy but no identity. %s", p.namespace, p.name, giveID)
	}
	return &meshv1.Destination{Kind: meshv1.Destination_KIND_MESH, Name: name, Ids: p.ids}
}

// servicesOf leaves out the Services of other namespaces. A rule for one of them would otherwise open any pod that its
// owner lists.
func (v *view) servicesOf(p *pod, addr netip.Addr) (names []mesh.Service) {
	for _, s := range p.selectedBy {
		names = append(names, s.Service)
	}
	for _, name := range v.listedIn[addr] {
		if name.Namespace == p.namespace && v.service(name) != nil {
			names = append(names, name)
		}
	}
	slices.SortFunc(names, func(a, b mesh.Service) int { return strings.Compare(a.Name, b.Name) })
	return slices.Compact(names)
}

// endpointOf returns the ports of Services whose cluster IP leads to an address. The oldest Services come first, so
// that a stranger cannot crowd them out.
func (v *view) endpointOf(to netip.AddrPort) []*meshv1.OutsideService {
	var services []*service
	for _, name := range v.listedIn[to.Addr()] {
		if s := v.service(name); s != nil && len(s.addrs) > 0 && s.imports == nil {
			services = append(services, s)
		}
	}
	slices.SortFunc(services, func(a, b *service) int {
		return cmp.Or(cmp.Compare(a.created, b.created), strings.Compare(a.String(), b.String()))
	})
	var names []mesh.Service
	var ports []uint16
	for _, s := range slices.Compact(services) {
		for _, port := range s.ports {
			leads := func(in *slice) bool { return portNamed(in.ports, port.name) == to.Port() && in.lists(to.Addr()) }
			if len(names) < maxListed && slices.ContainsFunc(v.namespaces[s.Namespace].slicesOf[s.Name], leads) {
				names, ports = append(names, s.Service), append(ports, port.number)
			}
		}
	}
	out := v.withRules(names)
	for i := range out {
		out[i].Port = uint32(ports[i])
	}
	return out
}

// headlessOnHost returns the headless Services that select a hostNetwork pod with this address and target port.
//
// It leaves out allows with a wildcard. Their authors could rely on them not to open the ports of a node this way.
func (v *view) headlessOnHost(to netip.AddrPort) []*meshv1.OutsideService {
	var names []mesh.Service
	for _, name := range v.listedIn[to.Addr()] {
		if s := v.service(name); s != nil && len(s.addrs) == 0 && s.imports == nil && s.selectsOnHost(to) {
			names = append(names, name)
		}
	}
	slices.SortFunc(names, func(a, b mesh.Service) int { return strings.Compare(a.String(), b.String()) })
	names = slices.Compact(names)
	out := v.withRulesThat(names, func(r *identity.Intention, id string) bool {
		return r.Action != identity.Allow || string(r.To) == id
	})
	for _, s := range out {
		s.Port = uint32(to.Port())
	}
	return out
}

// selectsOnHost goes by the Service and its pods alone, so that a slice's author can add no address and no port.
func (s *service) selectsOnHost(to netip.AddrPort) bool {
	for p := range s.selected {
		isTarget := func(port servicePort) bool { return port.targetIn(p) == to.Port() }
		if slices.Contains(p.hostAddrs, to.Addr()) && slices.ContainsFunc(s.ports, isTarget) {
			return true
		}
	}
	return false
}

func (v *view) withRules(names []mesh.Service) []*meshv1.OutsideService {
	return v.withRulesThat(names, func(r *identity.Intention, _ string) bool { return mesh.CountsOutside(r) })
}

// withRulesThat gives each Service those of its ID's rules that count.
func (v *view) withRulesThat(names []mesh.Service,
	counts func(r *identity.Intention, id string) bool) (out []*meshv1.OutsideService) {
	room := maxAnswerPart
	for i, name := range names {
		s := &meshv1.OutsideService{Name: name.String()}
		if out = append(out, s); i == maxListed {
			s.TooManyRules = true // a rule for one of the rest may deny
			break
		}
		id := name.OutsideID(v.cfg.TrustDomain)
		rules, _ := v.cfg.State.IntentionSet(id)
		for _, r := range rules {
			if !counts(r, id) {
				continue
			}
			wire := api.IntentionToWire(r)
			wire.Note, wire.ManagedBy = "", "" // operators do not write these for workloads
			if room -= proto.Size(wire); room < 0 {
				s.Rules, s.TooManyRules = nil, true
				break
			}
			s.Rules = append(s.Rules, wire)
		}
	}
	return out
}

// backend is something that a Service may send a connection to.
type backend struct {
	pod   *pod           // nil: an address outside the cluster, or unsure
	to    netip.AddrPort // without an address if only the selector names the pod
	ready bool
	// idle: the Service sends it no connections now, by the slice or, for a pod that the selector names, by its status.
	idle bool
	// unsure: the slice says that it is a pod, and the watch of pods is ahead or behind. It must not count as plain.
	unsure bool
}

func (b backend) captured() bool { return b.pod != nil && b.pod.captures(b.to.Port()) }

// backends returns the endpoints of a Service's port, ready or not, and the pods that are about to become endpoints.
func (v *view) backends(s *service, port servicePort) (out []backend) {
	for _, slice := range v.namespaces[s.Namespace].slicesOf[s.Name] {
		if target := portNamed(slice.ports, port.name); target != 0 {
			for _, e := range slice.endpoints {
				b := backend{to: netip.AddrPortFrom(e.addr, target), ready: e.ready, idle: !e.serving}
				b.pod, b.unsure = v.podAt(s, e)
				out = append(out, b)
			}
		}
	}
	for p := range s.selected {
		if target := port.targetIn(p); target != 0 {
			out = append(out, backend{pod: p, to: netip.AddrPortFrom(netip.Addr{}, target), idle: p.unready})
		}
	}
	return out
}

// targetIn returns the pod's port that the Service's port leads to, or 0.
func (s servicePort) targetIn(p *pod) uint16 {
	if s.target.Type == intstr.String {
		return portNamed(p.ports, s.target.StrVal)
	}
	return cmp.Or(uint16(s.target.IntVal), s.number)
}

// podAt finds an endpoint's pod by its address. The slice's reference never adds an ID to an answer. If it
// names another pod, the slice may be outdated and the address may now be a stranger's.
func (v *view) podAt(s *service, e endpoint) (p *pod, unsure bool) {
	p = v.owner(e.addr)
	if e.pod.Name == "" {
		return p, false
	}
	if e.pod.Namespace == "" {
		e.pod.Namespace = s.Namespace
	}
	if p != nil && e.pod == (types.NamespacedName{Namespace: p.namespace, Name: p.name}) {
		return p, false
	}
	if named := v.namespaces[s.Namespace].pods[e.pod.Name]; named != nil && named.hostNetwork &&
		e.pod.Namespace == s.Namespace {
		return named, false
	}
	return nil, true
}

// tally sums up backends.
type tally struct {
	captured, plain, undecided, unsure int
	plainServing                       int // those of plain that may get connections
	capturedServing                    int // and those of captured
	plainReady, capturedReady          int // see backend.isReady
	ids                                []string
}

func tallyOf(backends []backend) (t tally) {
	ids := map[string]struct{}{}
	for _, b := range backends {
		switch {
		case b.unsure:
			t.unsure++
		case !b.captured():
			if t.plain++; !b.idle {
				t.plainServing++
			}
			if b.isReady() {
				t.plainReady++
			}
		default:
			if t.captured++; !b.pod.decided {
				t.undecided++
			}
			if !b.idle {
				t.capturedServing++
			}
			if b.isReady() {
				t.capturedReady++
			}
			for _, id := range b.pod.ids {
				ids[id] = struct{}{}
			}
		}
	}
	t.ids = slices.Sorted(maps.Keys(ids))
	return t
}

// needsPlaintext reports whether a connection to the Service may reach a backend without a proxy now. One that gets no
// connections counts only if there are no others.
func (t tally) needsPlaintext() bool { return t.plainServing > 0 || t.plain > 0 && t.captured == 0 }

func (s *service) port(number uint16) (servicePort, bool) {
	i := slices.IndexFunc(s.ports, func(p servicePort) bool { return p.number == number })
	if i < 0 {
		return servicePort{}, false
	}
	return s.ports[i], true
}

func (v *view) dialledService(s *service, dialled netip.AddrPort) *meshv1.Destination {
	name, number := s.String(), dialled.Port()
	port, ok := s.port(number)
	switch {
	case s.imports != nil && s.fault != "":
		return refused(name, "the import %s is invalid: %s", name, s.fault)
	case s.byName():
		return v.dialledImport(s, number)
	case !ok:
		return refused(name, "Service %s has no TCP port %d", name, number)
	case s.imports != nil:
		return &meshv1.Destination{
			Kind: meshv1.Destination_KIND_MESH, Name: name, Ids: s.imports.ids, Via: s.imports.gateways,
			ServerName: s.imports.remote.GatewayName(number),
		}
	}
	backends := v.backends(s, port)
	t := tallyOf(backends)
	var via []string
	if t.plainServing > 0 && !s.pinsCallers {
		via = proxiesBehind(dialled.Addr(), backends)
	}

	// Plaintext passes a permissive proxy without its rules, so it takes a backend that needs it now. If one becomes
	// ready before the caller's proxy hears of it, the handshake fails, and it tries again with the newer answer.
	// A strict proxy refuses plaintext, so there it also takes that no proxy gets the Service's connections.
	strict := v.namespaces[s.Namespace].strict()
	if !t.needsPlaintext() || (t.reachesProxy() && strict) {
		to := t.mutual(name, number)
		if to.GetKind() != meshv1.Destination_KIND_MESH {
			return to
		}
		to.Via = via
		if !strict || t.plain > 0 {
			// Callers may let their plaintext connections from the rollout finish, unless one of these rules denies.
			// In a strict namespace, only a pod without a proxy can be at their other end.
			to.Services = v.withRules([]mesh.Service{s.Service})
		}
		return to
	}
	to := &meshv1.Destination{
		Kind: meshv1.Destination_KIND_OUTSIDE, Name: name, Services: v.withRules([]mesh.Service{s.Service}),
	}
	if t.captured > 0 {
		to.Kind, to.Ids, to.Via = meshv1.Destination_KIND_MIXED, t.mutual(name, number).GetIds(), via
	}
	return to
}

// mutual is the answer for a Service that must not be reached plainly.
func (t tally) mutual(name string, port uint16) *meshv1.Destination {
	size := 0
	for _, id := range t.ids {
		size += len(id)
	}
	switch {
	case t.captured == 0 && t.unsure > 0:
		return refused(name, "the addresses in the EndpointSlices of Service %s do not match the pods that they "+
			"refer to. If this persists, remove their targetRef", name)
	case t.captured == 0:
		return refused(name, "Service %s has no pods for port %d. Check its selector, its targetPort and its pods",
			name, port)
	case size == 0 && t.undecided > 0:
		return nil
	case size == 0:
		return refused(name, "the pods of Service %s have proxies but no identity. %s", name, giveID)
	case size > maxIDBytes:
		return refused(name, "the pods of Service %s have too many SPIFFE IDs (%d IDs, over the limit of %d bytes). "+
			"Give the pods one shared ID",
			name, len(t.ids), maxIDBytes)
	}
	return &meshv1.Destination{Kind: meshv1.Destination_KIND_MESH, Name: name, Ids: t.ids}
}

func (v *view) isExported(s *service, port uint16) bool {
	for by := range v.namespaces[s.Namespace].exports {
		if by.exports == s.Name && (len(by.exportPorts) == 0 || slices.Contains(by.exportPorts, port)) {
			return true
		}
	}
	return false
}

// exported tells a gateway where to send a stranger's bytes. Nothing but a proxy may receive them.
func (v *view) exported(service mesh.Service, number uint16) *meshv1.Destination {
	if p := v.singlePod(service); p != nil {
		if to, ok := v.exportedPod(p, number); ok {
			return to
		}
	}
	name, s := service.String(), v.service(service)
	if s == nil || !v.isExported(s, number) {
		return refused(name, "port %d of Service %s is not exported. Export it with \"countersign mesh export "+
			"SERVICE.NAMESPACE\"",
			number, name)
	}
	port, ok := s.port(number)
	if !ok {
		return refused(name, "Service %s has no TCP port %d", name, number)
	}
	backends := v.backends(s, port)
	var via []string
	var unsure, foreign bool
	for i := range backends {
		b := &backends[i]
		if b.captured() && b.pod.namespace != s.Namespace {
			foreign, b.pod = foreign || !b.idle, nil // like a pod without a proxy, it must get no connection
		}
		if b.ready && b.captured() {
			via = append(via, b.to.String())
		}
		// A backend is unsure after each pod's end. If it is not ready, the ready ones get the connections.
		unsure = unsure || b.unsure && b.ready
	}
	const notAll = "not every endpoint of Service %s is a pod with a proxy for port %d. For details, run: " +
		"`countersign mesh status`"
	t := tallyOf(backends)
	if foreign {
		return refused(name, "Service %s cannot be exported, because it has endpoints in another namespace", name)
	} else if t.needsPlaintext() {
		return refused(name, notAll, name, number)
	}
	to := t.mutual(name, number)
	if unsure || t.unsure > 0 && len(via) == 0 {
		return paused(refused(name, notAll, name, number))
	} else if to.GetKind() != meshv1.Destination_KIND_MESH {
		return paused(to)
	}
	// The cluster IP would lead to an idle backend as soon as that is ready, and before the gateway hears of it.
	if len(s.addrs) > 0 && t.plain == 0 {
		for _, a := range s.addrs {
			to.Via = append(to.Via, netip.AddrPortFrom(a, number).String())
		}
	} else {
		slices.Sort(via)
		via = slices.Compact(via)
		to.Via = via[:min(len(via), maxListed)]
	}
	if len(to.Via) == 0 {
		return paused(refused(name, "Service %s has no pod that is ready", name))
	}
	return to
}

// paused marks a refusal that a rollout can cause, and that says nothing against the open connections.
func paused(to *meshv1.Destination) *meshv1.Destination {
	if to != nil {
		to.Paused = true
	}
	return to
}
