package directory

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
)

// maxRanges bounds the ranges of a namespace's answer. Beyond it they become the whole address space.
const maxRanges = 1024

// view is what this member knows of one kube cluster. It is a kube.Mirror and a lookup.Source.
type view struct {
	cfg                 *Config
	cluster, kubeconfig string
	progress            retry.Broadcast // a list is complete, or a fault came or went
	due                 backlog
	inventory           inventoryCache
	catalogs            catalogs
	importsChanged      retry.Signal

	mu         sync.RWMutex
	listed     map[string]bool     // by resource
	faults     map[string]error    // by resource
	unready    bool                // the member may have missed changes of entries and rules
	agents     map[string][]string // their IDs by node; some may be off the record by now
	namespaces map[string]*namespace
	byUID      map[string]*pod
	claims     map[netip.Addr][]*pod
	clusterIPs map[netip.Addr]*service
	nodeAddrs  map[netip.Addr]int            // how often pods report each as their node's
	listedIn   map[netip.Addr][]mesh.Service // once for each endpoint with the address
	ranges     map[netip.Prefix]struct{}
	watched    map[topic]map[mesh.Key]*watched
	imports    map[*service]struct{}
	sources    map[imports.Source]source
	podsSince  time.Time // when the pods were first listed
}

// namespace exists as long as anything is in it, because the watch of namespaces may be ahead or behind.
type namespace struct {
	known    bool // the Namespace object exists
	label    string
	egress   string // the value of mesh.EgressLabel
	pods     map[string]*pod
	services map[string]*service
	slices   map[string]*slice
	slicesOf map[string][]*slice   // by the Service's name
	exports  map[*service]struct{} // those of services that export another
	jobs     []finishedJob         // see rememberJob; the one that ended last comes last
	forgot   time.Time             // when the last Job ended that jobs had no room for
}

type pod struct {
	podSpec
	ids        []string // see entitle
	decided    bool     // ids are known
	selectedBy []*service
}

type service struct {
	serviceSpec
	selected map[*pod]struct{}
	late     bool    // it was created or changed after the first lists
	calls    callLog // of an import
}

func newView(cfg *Config, cluster, kubeconfig string) *view {
	v := &view{
		cfg: cfg, cluster: cluster, kubeconfig: kubeconfig, due: backlog{wake: retry.NewSignal()},
		listed: map[string]bool{}, faults: map[string]error{}, namespaces: map[string]*namespace{},
		byUID: map[string]*pod{}, claims: map[netip.Addr][]*pod{}, clusterIPs: map[netip.Addr]*service{},
		listedIn: map[netip.Addr][]mesh.Service{}, ranges: map[netip.Prefix]struct{}{},
		watched: map[topic]map[mesh.Key]*watched{}, agents: map[string][]string{}, nodeAddrs: map[netip.Addr]int{},
		imports: map[*service]struct{}{}, sources: map[imports.Source]source{}, importsChanged: retry.NewSignal(),
	}
	if kubeconfig == "" {
		v.faults[kube.Pods] = fmt.Errorf("%w: Kubernetes cluster %q has no kubeconfig, so the mesh cannot look up "+
			"pods by address. Register the cluster again with --kubeconfig",
			identity.ErrPrecondition, cluster)
	}
	return v
}

// Put implements kube.Mirror.
func (v *view) Put(o metav1.Object) {
	switch o := o.(type) {
	case *corev1.Pod:
		p := &pod{podSpec: trimPod(o)}
		v.edit(o.Namespace, func(ns *namespace) { v.setPod(ns, o.Name, p) })
	case *corev1.Service:
		s := &service{serviceSpec: trimService(o)}
		v.edit(o.Namespace, func(ns *namespace) { v.setService(ns, o.Name, s) })
	case *discoveryv1.EndpointSlice:
		s := trimSlice(o)
		v.edit(o.Namespace, func(ns *namespace) { v.setSlice(ns, o.Namespace, o.Name, s) })
	case *corev1.Namespace:
		v.edit(o.Name, func(ns *namespace) { v.setLabels(ns, o.Name, true, o.Labels) })
	}
}

// Drop implements kube.Mirror.
func (v *view) Drop(o metav1.Object) {
	switch o := o.(type) {
	case *corev1.Pod:
		v.edit(o.Namespace, func(ns *namespace) { v.setPod(ns, o.Name, nil) })
	case *corev1.Service:
		v.edit(o.Namespace, func(ns *namespace) { v.setService(ns, o.Name, nil) })
	case *discoveryv1.EndpointSlice:
		v.edit(o.Namespace, func(ns *namespace) { v.setSlice(ns, o.Namespace, o.Name, nil) })
	case *corev1.Namespace:
		v.edit(o.Name, func(ns *namespace) { v.setLabels(ns, o.Name, false, nil) })
	}
}

// Listed implements kube.Mirror.
func (v *view) Listed(resource string, names map[types.NamespacedName]struct{}) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for in, ns := range v.namespaces {
		switch resource {
		case kube.Pods:
			dropUnlisted(ns.pods, in, names, func(name string) { v.setPod(ns, name, nil) })
		case kube.Services:
			dropUnlisted(ns.services, in, names, func(name string) { v.setService(ns, name, nil) })
		case kube.EndpointSlices:
			dropUnlisted(ns.slices, in, names, func(name string) { v.setSlice(ns, in, name, nil) })
		case kube.Namespaces:
			if _, ok := names[types.NamespacedName{Name: in}]; !ok {
				v.setLabels(ns, in, false, nil)
			}
		}
		v.tidy(in, ns)
	}
	if resource == kube.Pods && !v.listed[resource] {
		v.podsSince = v.cfg.Now()
	}
	if !v.listed[resource] {
		// The fault is that of an earlier try. Left standing, it would make the very first answers stale.
		v.changeState(func() { v.listed[resource] = true; delete(v.faults, resource) })
	}
}

func dropUnlisted[T any](objects map[string]T, in string, names map[types.NamespacedName]struct{}, drop func(string)) {
	for name := range objects {
		if _, ok := names[types.NamespacedName{Namespace: in, Name: name}]; !ok {
			drop(name)
		}
	}
}

// Watching implements kube.Mirror.
func (v *view) Watching(resource string, fault error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.changeState(func() {
		if v.faults[resource] = fault; fault == nil {
			delete(v.faults, resource)
		}
	})
}

func (v *view) setReady(ready bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.changeState(func() { v.unready = !ready })
}

func (v *view) complete() bool { return len(v.listed) == len(kube.Mirrored()) }
func (v *view) stale() bool    { return v.unready || len(v.faults) > 0 }

func (v *view) changeState(change func()) {
	complete, stale := v.complete(), v.stale()
	change()
	if v.complete() && (!complete || stale != v.stale()) {
		for t := range v.watched {
			v.wake(t)
		}
	}
	v.progress.Notify()
	v.catalogs.changed.Notify()
}

// state reports whether the view answers, and what keeps it from being current.
func (v *view) state() (complete bool, faults []error) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	for _, resource := range slices.Sorted(maps.Keys(v.faults)) {
		fault := v.faults[resource]
		if !slices.ContainsFunc(faults, func(e error) bool { return e.Error() == fault.Error() }) {
			faults = append(faults, fault)
		}
	}
	return v.complete(), faults
}

// Cause tells lookup.Serve why answers are missing or stale. Pods read it, so it has none of the API server's words.
func (v *view) Cause() (changed <-chan struct{}, problem error) {
	v.mu.RLock()
	defer v.mu.RUnlock()
	isLapse := func(fault error) bool { return errors.Is(fault, errcode.ErrJoinLapsed) }
	switch {
	case len(v.faults) > 0 && slices.ContainsFunc(slices.Collect(maps.Values(v.faults)), isLapse):
		problem = fmt.Errorf("%w, so the members cannot access the Kubernetes API. To give the members a new token, "+
			"join the cluster again: `countersign kube join %s`", errcode.ErrJoinLapsed, v.cluster)
	case !v.complete():
		problem = errors.New("the member is still loading the Kubernetes cluster's pods and Services")
	case len(v.faults) > 0:
		problem = errors.New("the member has lost its watch of the API server. See the member's log")
	case v.unready:
		problem = errors.New("the member is not ready. See the member's log")
	}
	return v.progress.Changed(), problem
}

// unusable returns why the view has never answered, unless it is merely loading.
func (v *view) unusable() error {
	if complete, faults := v.state(); !complete {
		return errors.Join(faults...)
	}
	return nil
}

func (v *view) edit(name string, change func(*namespace)) {
	v.mu.Lock()
	defer v.mu.Unlock()
	ns := v.namespaces[name]
	if ns == nil {
		ns = &namespace{
			pods: map[string]*pod{}, services: map[string]*service{}, slices: map[string]*slice{},
			slicesOf: map[string][]*slice{}, exports: map[*service]struct{}{},
		}
		v.namespaces[name] = ns
	}
	change(ns)
	v.tidy(name, ns)
}

func (v *view) tidy(name string, ns *namespace) {
	if !ns.known && len(ns.pods)+len(ns.services)+len(ns.slices) == 0 {
		delete(v.namespaces, name)
	}
}

func (v *view) setLabels(ns *namespace, name string, known bool, labels map[string]string) {
	wasKnown, wasStrict, wasEgress := ns.known, ns.strict(), ns.egress
	ns.known, ns.label, ns.egress = known, labels[mesh.Label], labels[mesh.EgressLabel]
	if wasKnown != known || wasStrict != ns.strict() || wasEgress != ns.egress {
		v.wake(topic{namespace: name})
		for _, s := range ns.services {
			v.wakeService(s.Service)
		}
	}
}

// strict fails closed while the Namespace object is unknown.
func (ns *namespace) strict() bool { return !ns.known || mesh.IsStrict(ns.label) }

// setPod replaces a pod, or removes it if p is nil. setService and setSlice do the same.
func (v *view) setPod(ns *namespace, name string, p *pod) {
	old := ns.pods[name]
	if old != nil && p != nil && reflect.DeepEqual(&old.podSpec, &p.podSpec) {
		return
	}
	v.countNodeAddrs(p, 1)
	v.countNodeAddrs(old, -1)
	if old != nil {
		v.wakePod(old)
		delete(ns.pods, name)
		delete(v.byUID, old.uid)
		for _, a := range old.addrs {
			removeOne(v.claims, a, old)
		}
		for _, s := range old.selectedBy {
			delete(s.selected, old)
		}
	}
	if p == nil {
		if old != nil {
			ns.rememberJob(old, v.cfg.Now())
		}
		return
	}
	if old != nil && old.uid == p.uid && old.node == p.node && p.proxy != nil {
		p.ids, p.decided = old.ids, old.decided
	}
	v.entitle(p)
	ns.pods[name], v.byUID[p.uid] = p, p
	for _, a := range p.addrs {
		v.claims[a] = append(v.claims[a], p)
		v.cover(a)
	}
	for _, s := range ns.services {
		s.link(p)
	}
	v.wakePod(p)
}

// countNodeAddrs learns the nodes' addresses from their pods, because members may not read Node objects. p may be nil.
func (v *view) countNodeAddrs(p *pod, delta int) {
	if p == nil {
		return
	}
	for _, a := range slices.Concat(p.nodeAddrs, p.hostAddrs) {
		before := v.nodeAddrs[a]
		after := before + delta
		v.nodeAddrs[a] = after
		if after == 0 {
			delete(v.nodeAddrs, a)
		}
		if before == 0 || after == 0 {
			v.wake(topic{addr: a})
		}
	}
}

// link records that the Service selects the pod, if it does. A pod that waits for a node may do so for ever, and must
// not change what the Service is.
func (s *service) link(p *pod) {
	if p.node != "" && s.selector.selects(p.labels) {
		s.selected[p] = struct{}{}
		p.selectedBy = append(p.selectedBy, s)
	}
}

func (v *view) setService(ns *namespace, name string, s *service) {
	old := ns.services[name]
	if old != nil && s != nil && reflect.DeepEqual(&old.serviceSpec, &s.serviceSpec) {
		return
	}
	if old != nil {
		v.wakeWithPods(old)
		delete(ns.services, name)
		delete(ns.exports, old)
		if old.imports != nil {
			delete(v.imports, old)
			v.importsChanged.Notify()
		}
		for _, a := range old.addrs {
			if v.clusterIPs[a] == old { // during a list, the address may have its next owner already
				delete(v.clusterIPs, a)
			}
		}
		for p := range old.selected {
			p.selectedBy = slices.DeleteFunc(p.selectedBy, func(x *service) bool { return x == old })
		}
	}
	if s == nil {
		return
	}
	ns.services[name], s.selected, s.late = s, map[*pod]struct{}{}, v.complete()
	if s.exports != "" {
		ns.exports[s] = struct{}{}
	}
	if s.imports != nil {
		v.imports[s] = struct{}{}
		v.importsChanged.Notify()
	}
	for _, a := range s.addrs {
		v.clusterIPs[a] = s
		v.cover(a)
	}
	for _, p := range ns.pods {
		s.link(p)
	}
	v.wakeWithPods(s)
}

func (v *view) setSlice(ns *namespace, in, name string, s *slice) {
	old := ns.slices[name]
	if reflect.DeepEqual(old, s) {
		return
	}
	type listing struct {
		addr    netip.Addr
		service mesh.Service
	}
	added := map[listing]int{}
	note := func(s *slice, n int) {
		of := mesh.Service{Name: s.service, Namespace: in}
		for _, e := range s.endpoints {
			added[listing{e.addr, of}] += n
		}
		v.wakeService(of)
	}
	if old != nil {
		delete(ns.slices, name)
		removeOne(ns.slicesOf, old.service, old)
		note(old, -1)
	}
	if s != nil {
		ns.slices[name], ns.slicesOf[s.service] = s, append(ns.slicesOf[s.service], s)
		note(s, 1)
	}
	otherPorts := old != nil && s != nil && !slices.Equal(old.ports, s.ports)
	for l, n := range added {
		for range n {
			v.listedIn[l.addr] = append(v.listedIn[l.addr], l.service)
		}
		for range -n {
			removeOne(v.listedIn, l.addr, l.service)
		}
		if n != 0 || otherPorts {
			v.wake(topic{addr: l.addr})
		}
	}
}

func removeOne[K, T comparable](lists map[K][]T, key K, item T) {
	list := lists[key]
	if i := slices.Index(list, item); i >= 0 {
		list = slices.Delete(list, i, i+1)
	}
	if lists[key] = list; len(list) == 0 {
		delete(lists, key)
	}
}

// cover adds the address to the ranges. They never shrink, so that pods that come and go do not wake every proxy.
func (v *view) cover(a netip.Addr) {
	bits := 48
	if a.Is4() {
		bits = 16
	}
	prefix, all := netip.PrefixFrom(a, bits).Masked(), netip.PrefixFrom(a, 0).Masked()
	_, known := v.ranges[prefix]
	if _, collapsed := v.ranges[all]; known || collapsed {
		return
	}
	v.ranges[prefix] = struct{}{}
	if len(v.ranges) > maxRanges {
		v.ranges = map[netip.Prefix]struct{}{
			netip.PrefixFrom(netip.IPv4Unspecified(), 0): {}, netip.PrefixFrom(netip.IPv6Unspecified(), 0): {},
		}
	}
	for name := range v.namespaces {
		v.wake(topic{namespace: name})
	}
}

// owner returns the pod that has the address, or nil. A pod's status keeps an address after its sandbox has lost it.
func (v *view) owner(a netip.Addr) (best *pod) {
	for _, p := range v.claims[a] {
		if best == nil || p.outranks(best) {
			best = p
		}
	}
	return best
}

func (p *pod) outranks(o *pod) bool {
	switch {
	case p.terminating != o.terminating:
		return o.terminating
	case p.created != o.created:
		return p.created > o.created
	}
	return p.uid > o.uid // so that all members agree
}

func (v *view) service(name mesh.Service) *service {
	if ns := v.namespaces[name.Namespace]; ns != nil {
		return ns.services[name.Name]
	}
	return nil
}
