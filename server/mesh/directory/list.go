package directory

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
	"countersign.io/countersign/server/checks"
)

const (
	// listWait is how long ListMesh waits for the first lists of all clusters.
	listWait = 10 * time.Second
	// maxRows bounds the workloads and the Services of a namespace, and maxCell each of their lists.
	maxRows, maxCell = 5000, 32
	// maxExceptions lets a workload's exceptions be listed in full, up to what an annotation can hold.
	maxExceptions = 256
	// maxNamed is how many pods without a proxy are named for each reason.
	maxNamed = 3
	// startTime is how long a new pod's proxy may take to become ready before it is reported.
	startTime = time.Minute
)

// ListMesh sends the namespaces of the mesh. A gap comes with each namespace that it concerns, or else alone.
func (s *Service) ListMesh(req *adminv1.ListMeshRequest,
	stream grpc.ServerStreamingServer[adminv1.ListMeshResponse]) error {
	clusters := []string{req.GetCluster()}
	if req.GetCluster() == "" {
		clusters = nil
		for _, k := range s.cfg.State.KubeClusters() {
			if k.Kubeconfig != "" || k.Name == s.cfg.MeshCluster {
				clusters = append(clusters, k.Name)
			}
		}
	}
	if len(clusters) == 0 {
		return stream.Send(&adminv1.ListMeshResponse{Gaps: []string{
			"no Kubernetes cluster is registered with a kubeconfig, which the mesh needs. Register one with " +
				"\"countersign kube add NAME --kubeconfig\"",
		}})
	}
	var views []*view
	for _, name := range clusters { // so that they all load at once
		l, release, err := s.use(name)
		if err != nil {
			return err
		}
		defer release()
		views = append(views, l.view)
	}
	var outdated map[string]enforcements
	if req.GetOutdated() {
		var gaps []string
		// These gaps come alone, because they have no bearing on strict mode.
		if outdated, gaps = s.askEnforcements(stream.Context()); len(gaps) > 0 {
			if err := stream.Send(&adminv1.ListMeshResponse{Gaps: gaps}); err != nil {
				return err
			}
		}
	}
	ctx, cancel := context.WithTimeout(stream.Context(), listWait)
	defer cancel()
	broken := sync.OnceValue(func() map[importName]*imports.Fault { return s.brokenImports(stream.Context()) })
	for _, v := range views {
		complete, gaps := v.await(ctx)
		var names []string
		if complete {
			names = v.meshNamespaces(req.GetNamespace(), req.GetInclude()...)
			if len(names) == 0 && req.GetNamespace() != "" {
				gaps = append(gaps,
					fmt.Sprintf("Kubernetes cluster %q has no namespace %.70q", v.cluster, req.GetNamespace()))
			}
		}
		if len(gaps) > 0 && len(names) == 0 {
			if err := stream.Send(&adminv1.ListMeshResponse{Gaps: gaps}); err != nil {
				return err
			}
		}
		var callbacks []kube.Callback
		if req.GetCallbacks() && len(names) > 0 {
			var err error
			if callbacks, err = s.cfg.Kube.Callbacks(ctx, v.cluster, v.kubeconfig); err != nil {
				gaps = append(gaps, "cannot determine which Services the API server calls: "+checks.Reason(err))
			}
		}
		for _, name := range names {
			resp := v.describe(name)
			resp.Namespace.Callbacks = v.describeCallbacks(name, callbacks)
			resp.Gaps = append(resp.Gaps, gaps...)
			v.markOutdated(resp.Namespace, outdated[v.cluster])
			markImports(resp.Namespace, broken)
			if err := stream.Send(resp); err != nil {
				return err
			}
		}
	}
	return nil
}

// await waits until the view is complete, has a fault, or ctx ends.
func (v *view) await(ctx context.Context) (complete bool, gaps []string) {
	for {
		progress := v.progress.Changed()
		complete, faults := v.state()
		effect := "is missing"
		if complete {
			effect = "may be out of date"
		}
		for _, fault := range faults {
			gaps = append(gaps, fmt.Sprintf("Kubernetes cluster %q %s: %s", v.cluster, effect, checks.Reason(fault)))
		}
		if complete || len(faults) > 0 {
			return complete, gaps
		}
		select {
		case <-progress:
		case <-ctx.Done():
			return false, []string{fmt.Sprintf("the pods and Services of Kubernetes cluster %q are still being "+
				"loaded. Try again", v.cluster)}
		}
	}
}

func (v *view) meshNamespaces(only string, include ...string) (names []string) {
	include = slices.Sorted(slices.Values(include))
	v.mu.RLock()
	defer v.mu.RUnlock()
	for name, ns := range v.namespaces {
		_, included := slices.BinarySearch(include, name)
		if included || name == only || (only == "" && ns.inMesh()) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

func (ns *namespace) inMesh() bool {
	for _, p := range ns.pods {
		if p.proxy != nil {
			return true
		}
	}
	for _, s := range ns.services {
		if s.imports != nil || s.exports != "" || s.fault != "" && s.Name != imports.GatewayService {
			return true
		}
	}
	return ns.label != ""
}

func (v *view) describe(name string) *adminv1.ListMeshResponse {
	exempt := slices.Contains(v.exemptNamespaces(), name)
	v.mu.RLock()
	defer v.mu.RUnlock()
	ns := cmp.Or(v.namespaces[name], &namespace{})
	out := &adminv1.MeshNamespace{
		Cluster: v.cluster, Name: name, Label: ns.label, Exempt: exempt,
		Egress: &adminv1.MeshEgress{Label: ns.egress}, JobsSince: api.TimeToWire(v.jobsSince(ns)),
	}
	byWorkload := map[string][]*pod{}
	for _, p := range ns.pods {
		byWorkload[p.workload] = append(byWorkload[p.workload], p)
	}
	for _, workload := range firstOf(slices.Collect(maps.Keys(byWorkload)), maxRows) {
		out.Workloads = append(out.Workloads, v.describeWorkload(ns, byWorkload[workload]))
	}
	out.Finished = v.describeFinished(ns, byWorkload)
	for _, service := range firstOf(slices.Collect(maps.Keys(ns.services)), maxRows) {
		if s := v.describeService(ns, ns.services[service]); s != nil {
			out.Services = append(out.Services, s)
		}
	}
	resp := &adminv1.ListMeshResponse{Namespace: out}
	if max(len(byWorkload), len(ns.services)) > maxRows {
		resp.Gaps = append(resp.Gaps,
			fmt.Sprintf("only the first %d workloads and Services of namespace %s are listed", maxRows, name))
	}
	return resp
}

// firstOf sorts the list and returns its first n distinct items.
func firstOf[T cmp.Ordered](list []T, n int) []T {
	slices.Sort(list)
	list = slices.Compact(list)
	return list[:min(len(list), n)]
}

func (v *view) describeWorkload(ns *namespace, pods []*pod) *adminv1.MeshWorkload {
	w := &adminv1.MeshWorkload{Name: pods[0].workload, Pods: uint32(len(pods)), Ineffective: map[string]string{}}
	unmeshed, unready, otherMesh := map[string][]string{}, map[string][]string{}, map[string][]string{}
	exempt := slices.Contains(v.exemptNamespaces(), pods[0].namespace)
	meshed, permissive := 0, map[uint16]int{}
	for _, p := range pods {
		w.Ports = firstOf(append(w.Ports, p.servedPorts()...), maxExceptions)
		if p.otherMesh != "" && (p.proxy != nil || !p.optedOut) {
			otherMesh[p.otherMesh] = append(otherMesh[p.otherMesh], p.name)
		}
		if p.proxy == nil {
			why := p.whyUnmeshed(ns.label)
			if exempt {
				why = "the pods of this namespace get no proxy, because the mesh itself depends on them"
			} else if ns.label != "" && !p.hostNetwork && !p.windows && !p.optedOut {
				w.Joining++
			}
			unmeshed[why] = append(unmeshed[why], p.name)
			ids, _, _ := v.expectedIDs(p)
			w.Ids = append(w.Ids, ids...)
			continue
		}
		w.Ids, meshed = append(w.Ids, p.ids...), meshed+1
		if why := p.whyUnready(v.cfg.Now()); why != "" {
			unready[why] = append(unready[why], p.name)
		}
		for _, port := range firstOf(slices.Clone(p.proxy.Permissive), maxExceptions) {
			permissive[port]++
		}
		for _, port := range p.proxy.SkipInbound {
			w.SkipInbound = append(w.SkipInbound, uint32(port))
		}
		for _, port := range p.proxy.SkipOutbound {
			w.SkipOutbound = append(w.SkipOutbound, uint32(port))
		}
		for _, h := range p.proxy.OutsideHosts {
			w.OutsideHosts = append(w.OutsideHosts, h.String())
		}
		for _, o := range p.proxy.Outside {
			text, _ := o.MarshalText() // it cannot fail
			w.Outside = append(w.Outside, string(text))
			in, s := v.namespaces[o.Service.Namespace], v.service(o.Service)
			why := o.Ineffective(in != nil && in.known, s != nil && s.alias)
			if why != "" && len(w.Ineffective) < maxExceptions {
				w.Ineffective[string(text)] = why
			}
		}
	}
	for port, count := range permissive {
		if count == meshed {
			w.Permissive = append(w.Permissive, uint32(port))
		}
	}
	slices.Sort(w.Permissive)
	w.Ids, w.Outside = firstOf(w.Ids, maxCell), firstOf(w.Outside, maxExceptions)
	w.OutsideHosts = firstOf(w.OutsideHosts, maxExceptions)
	w.SkipInbound, w.SkipOutbound = firstOf(w.SkipInbound, maxExceptions), firstOf(w.SkipOutbound, maxExceptions)
	w.Unmeshed, w.Unready, w.OtherMesh = byReason(unmeshed), byReason(unready), byReason(otherMesh)
	for _, u := range w.Unmeshed {
		u.OptedOut = u.Reason == optsOut
	}

	newest := slices.MaxFunc(pods, func(a, b *pod) int { return cmp.Compare(a.rolledOut, b.rolledOut) })
	w.Job, w.EgressDiffers = newest.job, egressDiffers(pods)
	w.RolledOutAt = api.TimeToWire(time.Unix(newest.rolledOut, 0))
	return w
}

func byReason(pods map[string][]string) (out []*adminv1.MeshWorkload_Unmeshed) {
	for _, why := range slices.Sorted(maps.Keys(pods)) {
		out = append(out, &adminv1.MeshWorkload_Unmeshed{
			Reason: why, Count: uint32(len(pods[why])), Pods: firstOf(pods[why], maxNamed),
		})
	}
	return out
}

// servedPorts returns the ports that the pod declares, and those that its Services lead to.
func (p *pod) servedPorts() (ports []uint32) {
	for _, port := range p.ports {
		ports = append(ports, uint32(port.number))
	}
	for _, s := range p.selectedBy {
		for _, port := range s.ports {
			if target := port.targetIn(p); target != 0 {
				ports = append(ports, uint32(target))
			}
		}
	}
	return ports
}

// whyUnready says why the pod's proxy refuses the mesh's connections, and what to do, or returns "".
func (p *pod) whyUnready(now time.Time) string {
	const log = "see the log of its container " + mesh.Container
	switch {
	case p.terminating:
	case p.decided && len(p.ids) == 0:
		return "no entry gives the pod an identity. " + giveID
	case p.proxyState == proxyFailing:
		return "the pod's proxy has lost its identity or its intentions. If the ServiceAccount was deleted or " +
			"recreated, replace the pod. Otherwise, " + log + ", and run \"countersign check\""
	case p.proxyState == proxyStarting && now.Sub(time.Unix(p.created, 0)) > startTime:
		return "the pod's proxy has not become ready. If the ServiceAccount was deleted or recreated, replace the " +
			"pod. Otherwise, " + log + " and the pod's events"
	}
	return ""
}

// describeCallbacks returns the ports of the namespace that strict mode would close to the API server.
func (v *view) describeCallbacks(namespace string, all []kube.Callback) (out []*adminv1.MeshCallback) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	for _, c := range all {
		s := v.service(mesh.Service{Name: c.Service, Namespace: c.Namespace})
		if c.Namespace != namespace || s == nil {
			continue
		}
		port, ok := s.port(c.Port)
		if !ok {
			continue // the call fails in any mode
		}
		backends := v.backends(s, port)
		if len(backends) == 0 {
			out = append(out, &adminv1.MeshCallback{Purpose: c.For, Service: s.Name})
		}
		closed := map[string]uint16{} // by workload
		for _, b := range backends {
			switch p := b.pod; {
			case p == nil, p.namespace != namespace, p.hostNetwork, p.windows, p.proxy == nil && p.optedOut:
			// A pod without a proxy gets one at its next start.
			case p.proxy == nil, b.captured() && !slices.Contains(p.proxy.Permissive, b.to.Port()):
				closed[p.workload] = b.to.Port()
			}
		}
		for _, name := range slices.Sorted(maps.Keys(closed)) {
			out = append(out,
				&adminv1.MeshCallback{Purpose: c.For, Service: s.Name, Workload: name, Port: uint32(closed[name])})
		}
	}
	return out[:min(len(out), maxRows)]
}

const optsOut = "the pod opts out with the annotation " + mesh.AnnotationInject + ". Remove the annotation to join " +
	"the mesh"

func (p *pod) whyUnmeshed(label string) string {
	const accept = ". To leave the pod unprotected, give it the annotation " + mesh.AnnotationInject + `: "false"`
	switch {
	case p.optedOut:
		return optsOut
	case p.hostNetwork:
		return "the pod uses the host's network (hostNetwork), which the mesh does not support" + accept
	case p.windows:
		return "the pod runs on Windows, and the proxy needs Linux" + accept
	case label == "":
		return "the namespace is not labelled. Add the label " + mesh.Label + "=" + mesh.Permissive + ", then " +
			"restart the pod"
	}
	return "the pod was created before its namespace was labelled or the webhook was installed. Restart the pod"
}

// describeService returns nil for a sound export, which shows as a mark on the Service that it names.
func (v *view) describeService(ns *namespace, s *service) *adminv1.MeshService {
	out := &adminv1.MeshService{Name: s.Name, Fault: s.fault}
	if s.exports != "" {
		if out.Fault = cmp.Or(s.fault, v.exportFault(ns, s)); out.Fault == "" {
			return nil
		}
		return out
	}
	if s.imports != nil && s.fault == "" {
		out.ImportedFrom = v.importedFrom(s)
	}
	pods := maps.Clone(s.selected)
	for _, slice := range ns.slicesOf[s.Name] {
		for _, e := range slice.endpoints {
			if p, _ := v.podAt(s, e); p != nil {
				pods[p] = struct{}{}
			}
		}
	}
	for p := range pods {
		if out.Pods++; p.proxy != nil {
			out.Meshed++
		}
		if p.namespace == s.Namespace {
			out.Workloads = append(out.Workloads, p.workload)
		}
	}
	out.Workloads = firstOf(out.Workloads, maxCell)
	for _, port := range s.ports {
		if v.isExported(s, port.number) {
			out.Exported = true
			out.Fault = cmp.Or(out.Fault, v.exported(s.Service, port.number).GetReason())
		}
	}
	return out
}

func (v *view) exportFault(ns *namespace, by *service) string {
	s := ns.services[by.exports]
	if p := ns.pods[by.exports]; s == nil && p != nil && p.stateful {
		return fmt.Sprintf("the export refers to %s, which is a pod. Delete the export, and export the Service of "+
			"the pod's StatefulSet",
			by.exports)
	}
	if s == nil || len(s.ports) == 0 {
		return fmt.Sprintf("the export refers to %s, but the namespace has no such Service with a TCP port", by.exports)
	}
	for _, number := range by.exportPorts {
		if _, ok := s.port(number); !ok {
			return fmt.Sprintf("the exported port %d is not a TCP port of Service %s", number, s)
		}
	}
	return ""
}
