package directory

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file finds the imports that do not work. Proxies say how their calls end, each member remembers what its own
// agents pass on, and mesh status and check ask all members. Nothing here decides access.

const (
	// callMemory is how long a call counts. An import that nobody has called for so long is idle, and not failing.
	callMemory = 15 * time.Minute
	// failingAfter is how long no call must have worked before a failure counts. It exceeds the time for which a proxy
	// and its agent together may leave out the repetitions of an outcome.
	failingAfter = 30 * time.Second
	statesTime   = 3 * time.Second // after which a member counts as silent
	// maxRefusedPorts keeps a scan of ports from crowding out those that an import has.
	maxRefusedPorts = 32
)

// callLog holds the last calls to each port of an import.
type callLog struct {
	mu    sync.Mutex // taken after the view's
	ports map[uint16]*lastCalls
}

type lastCalls struct {
	to             *meshv1.Destination // they say nothing about another answer
	worked, failed time.Time           // by the process's own clock
	outcome        imports.Outcome     // of the failure
}

// NoteCall implements lookup.CallNoter.
func (v *view) NoteCall(key mesh.Key, outcome uint32) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	s, port, o := v.clusterIPs[key.Dialled.Addr()], key.Dialled.Port(), imports.Outcome(outcome)
	if s == nil || s.imports == nil || o != imports.Worked && o.Fault() == nil {
		return
	}
	to, kind := v.dialledService(s, key.Dialled), meshv1.Destination_KIND_MESH
	if o == imports.NoSuchPort {
		kind = meshv1.Destination_KIND_REFUSED
	}
	if to.GetKind() != kind {
		return
	}
	s.calls.mu.Lock()
	defer s.calls.mu.Unlock()
	if s.calls.ports == nil {
		s.calls.ports = map[uint16]*lastCalls{}
	}
	last := s.calls.ports[port]
	if last == nil && o == imports.NoSuchPort && len(s.calls.ports) >= maxRefusedPorts {
		return
	}
	if last == nil || !proto.Equal(last.to, to) {
		last = &lastCalls{to: to}
		s.calls.ports[port] = last
	}
	if o == imports.Worked {
		last.worked = time.Now()
		// Otherwise they would count again when this port's answer changes.
		maps.DeleteFunc(s.calls.ports, func(_ uint16, c *lastCalls) bool { return c.outcome == imports.NoSuchPort })
	} else {
		last.failed, last.outcome = time.Now(), o
	}
}

// recentCalls forgets the calls that count no more. It needs the read lock.
func (v *view) recentCalls(s *service) (out []*memberv1.ImportState_Calls) {
	age := func(t time.Time) *durationpb.Duration {
		if t.IsZero() || time.Since(t) > callMemory {
			return nil
		}
		return durationpb.New(time.Since(t))
	}
	s.calls.mu.Lock()
	defer s.calls.mu.Unlock()
	for port, last := range s.calls.ports {
		c := &memberv1.ImportState_Calls{
			Port: uint32(port), Worked: age(last.worked), Failed: age(last.failed), Outcome: uint32(last.outcome),
		}
		current := v.dialledService(s, netip.AddrPortFrom(netip.Addr{}, port)) // the same for each address of an import
		if (c.Worked == nil && c.Failed == nil) || !proto.Equal(last.to, current) {
			delete(s.calls.ports, port)
		} else if len(out) < maxExceptions {
			out = append(out, c)
		}
	}
	return out
}

func (v *view) importStates() (out []*memberv1.ImportState) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	for s := range v.imports {
		state := &memberv1.ImportState{
			Cluster: v.cluster, Namespace: s.Namespace, Name: s.Name, Calls: v.recentCalls(s),
		}
		if fault := v.importFault(s); fault != nil {
			state.Cause, state.Cure, state.Unwatched = fault.Cause, fault.Cure, v.unwatchedSource(s)
		}
		if state.Cause != "" || len(state.Calls) > 0 {
			out = append(out, state)
		}
	}
	return out
}

// unwatchedSource returns the cluster of this trust domain whose exports an import cannot follow, or nothing.
func (v *view) unwatchedSource(s *service) string {
	if !s.byName() {
		return ""
	}
	from := s.imports.from
	known, own := v.sources[from], from.Partner == "" || from.Partner == v.cfg.TrustDomain.Name()
	if own && !known.invalid && (known.fault != nil || known.stale) {
		return from.Cluster
	}
	return ""
}

// ImportStates describes the imports of the clusters that this member watches.
func (s *Service) ImportStates(_ *memberv1.ImportStatesRequest,
	stream grpc.ServerStreamingServer[memberv1.ImportState]) error {
	s.mu.Lock()
	views := slices.Collect(maps.Values(s.views))
	s.mu.Unlock()
	for _, l := range views {
		for _, state := range l.importStates() {
			if err := stream.Send(state); err != nil {
				return err
			}
		}
	}
	return nil
}

// importName names an import among all kube clusters.
type importName struct {
	cluster string
	mesh.Service
}

// importHealth merges what the members know of one import.
type importHealth struct {
	fault     *imports.Fault
	faultFrom string // the member
	unwatched string // see unwatchedSource
	calls     map[uint32]*memberv1.ImportState_Calls
}

func (h *importHealth) add(member string, state *memberv1.ImportState) {
	if state.Cause != "" && (h.fault == nil || member < h.faultFrom) {
		h.fault, h.faultFrom = &imports.Fault{Cause: state.Cause, Cure: state.Cure}, member
		h.unwatched = state.Unwatched
	}
	for _, c := range state.Calls {
		sum := cmp.Or(h.calls[c.Port], c)
		if h.calls[c.Port] = sum; younger(c.Worked, sum.Worked) {
			sum.Worked = c.Worked
		}
		if younger(c.Failed, sum.Failed) {
			sum.Failed, sum.Outcome = c.Failed, c.Outcome
		}
	}
}

// younger compares two ages, of which nil is never.
func younger(a, b *durationpb.Duration) bool {
	return a != nil && (b == nil || a.AsDuration() < b.AsDuration())
}

// verdict returns nil for an import that works or is idle.
func (h *importHealth) verdict() *imports.Fault {
	var anyWorked *durationpb.Duration
	for _, c := range h.calls {
		if younger(c.Worked, anyWorked) {
			anyWorked = c.Worked
		}
	}
	verdict := h.fault
	for _, port := range slices.Sorted(maps.Keys(h.calls)) {
		c := h.calls[port]
		worked, failed, outcome := c.Worked, c.Failed.AsDuration(), imports.Outcome(c.Outcome)
		if outcome == imports.NoSuchPort {
			if verdict != nil {
				continue // any other fault says more
			}
			worked = anyWorked // the cure may be to dial another port
		}
		fault := outcome.Fault()
		if c.Failed == nil || fault == nil || worked != nil && worked.AsDuration()-failed <= failingAfter {
			continue
		}
		fault = imports.Faultf(fault.Cure, "all recent calls to port %d have failed, the last %v ago: %s",
			port, failed.Round(time.Second), fault.Cause)
		switch {
		case outcome == imports.NoSuchPort:
			verdict = fault
		case h.fault != nil: // alone, "it follows no changes" would sound as if the import still worked
			return imports.Faultf(h.fault.Cure, "%v. Also, %s", fault, h.fault.Cause)
		default:
			return fault
		}
	}
	return verdict
}

// importHealths asks all members. Its callers report the silent ones for other reasons.
func (s *Service) importHealths(ctx context.Context) map[importName]*importHealth {
	all := map[importName]*importHealth{}
	take := func(member string, state *memberv1.ImportState) {
		name := importName{state.Cluster, mesh.Service{Name: state.Name, Namespace: state.Namespace}}
		if all[name] == nil {
			all[name] = &importHealth{calls: map[uint32]*memberv1.ImportState_Calls{}}
		}
		all[name].add(member, state)
	}
	peers.Question[memberv1.ImportStatesRequest, memberv1.ImportState]{
		Method: memberv1.Imports_ImportStates_FullMethodName, Handler: s.ImportStates, Limit: statesTime,
	}.AskAll(ctx, s.cfg.Self, s.cfg.Members, &memberv1.ImportStatesRequest{}, take)
	return all
}

func (s *Service) brokenImports(ctx context.Context) map[importName]*imports.Fault {
	return brokenAmong(s.importHealths(ctx))
}

func brokenAmong(all map[importName]*importHealth) map[importName]*imports.Fault {
	broken := map[importName]*imports.Fault{}
	for name, health := range all {
		if fault := health.verdict(); fault != nil {
			broken[name] = fault
		}
	}
	return broken
}

func (s *Service) examineImports(ctx context.Context, x *checks.Report) {
	watchable := func(k identity.KubeCluster) bool { return k.Kubeconfig != "" }
	if !slices.ContainsFunc(s.cfg.State.KubeClusters(), watchable) {
		return
	}
	all := s.importHealths(ctx)
	broken := brokenAmong(all)
	for _, name := range slices.SortedFunc(maps.Keys(broken), func(a, b importName) int {
		return cmp.Or(strings.Compare(a.cluster, b.cluster), strings.Compare(a.String(), b.String()))
	}) {
		var link finding.Cause
		if h := all[name]; h.unwatched != "" && broken[name] == h.fault { // failed calls are a problem of their own
			link = finding.EffectOf(place.KubeCluster(h.unwatched).String())
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.KubeCluster(name.cluster).Part(fmt.Sprintf("import %s in", name.Service)),
			Problem:  broken[name].Cause,
			Remedy:   broken[name].Cure,
			Cause:    link,
		})
	}
}

// markImports gives the broken imports of a namespace their faults.
func markImports(ns *adminv1.MeshNamespace, broken func() map[importName]*imports.Fault) {
	for _, s := range ns.Services {
		if s.ImportedFrom == "" {
			continue
		}
		if fault := broken()[importName{ns.Cluster, mesh.Service{Name: s.Name, Namespace: ns.Name}}]; fault != nil {
			s.Fault = fault.Error()
		}
	}
}
