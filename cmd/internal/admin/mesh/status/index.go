package status

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/callers"
	"countersign.io/countersign/mesh/hostnames"
)

// place is a namespace of a cluster.
type place struct{ cluster, namespace string }

type holder struct {
	place
	*adminv1.MeshWorkload
	finished bool // it is a Job that has no pod now
}

// index finds the workloads behind the names of the records.
type index struct {
	namespaces map[place]*adminv1.MeshNamespace
	holders    map[string][]holder // by ID
	names      map[string]string   // by ID, filled on demand
	proxied    map[string]span     // by ID: the records that show it with a proxy
	byAddress  map[string]span     // by ID: its calls to the outside that went to no known pod or Service
	plain      map[place][]route   // by the caller's namespace: the plaintext calls that were accepted
	callers    *callers.Index
	needs      []callers.Need
	rules      ruleSets
	now        time.Time
	hosts      hostCalls

	windowStart time.Time // of the records that were asked for
}

func newIndex(all []*adminv1.MeshNamespace, windowStart time.Time) *index {
	x := &index{
		namespaces: map[place]*adminv1.MeshNamespace{}, holders: map[string][]holder{}, names: map[string]string{},
		callers: callers.NewIndex(all), windowStart: windowStart,
	}
	for _, n := range all {
		at := place{n.Cluster, n.Name}
		if x.namespaces[at] != nil {
			continue
		}
		x.namespaces[at] = n
		for i, w := range slices.Concat(n.Workloads, n.Finished) {
			if !x.ranInWindow(w) {
				continue
			}
			for _, id := range slices.Compact(slices.Sorted(slices.Values(w.Ids))) {
				x.holders[id] = append(x.holders[id], holder{at, w, i >= len(n.Workloads)})
			}
		}
	}
	return x
}

// ranInWindow is false only for a Job that is known to have ended before the records begin.
func (x *index) ranInWindow(w *adminv1.MeshWorkload) bool {
	return w.FinishedAt == nil || !api.TimeFromWire(w.FinishedAt).Before(x.windowStart)
}

// noteProxies relies on records having IDs only of ends with a proxy.
func (x *index) noteProxies(traffic []identity.Traffic, now time.Time) {
	x.proxied, x.byAddress, x.now = map[string]span{}, map[string]span{}, now
	for _, t := range traffic {
		for _, id := range []string{t.From, t.To} {
			x.proxied[id] = x.proxied[id].with(&t)
		}
		unnamed := hostnames.IsHostOrAddress(&t.Flow) || t.Peer == identity.Folded
		if t.Kind == identity.TrafficOutside && !t.Denied && unnamed {
			x.byAddress[t.To] = x.byAddress[t.To].with(&t)
		}
	}
}

func (x *index) notePlain(traffic []identity.Traffic) {
	x.plain = map[place][]route{}
	seen := map[route]bool{}
	for _, t := range traffic {
		r := routeOf(&t.Flow)
		if namespace, _, isPod := strings.Cut(r.peer, "/"); isPod && !r.outside && !t.Denied && !seen[r] {
			seen[r] = true
			for _, cluster := range x.callers.Clusters(r.to, r.peer) {
				at := place{cluster, namespace}
				x.plain[at] = append(x.plain[at], r)
			}
		}
	}
}

// name returns NAMESPACE/WORKLOAD for an ID. It never picks one of several workloads that share the ID.
func (x *index) name(id string) string {
	holders := x.holders[id]
	if len(holders) == 0 || x.names[id] != "" {
		return cmp.Or(x.names[id], id, "(no name)") // also a value in -o json
	}
	var names []string
	for _, h := range holders {
		if h.namespace != holders[0].namespace {
			x.names[id] = id
			return id
		}
		names = append(names, h.Name)
	}
	slices.Sort(names)
	if names = slices.Compact(names); len(names) > 1 {
		names[0] = "{" + strings.Join(firstFew(names), ",") + "}"
	}
	x.names[id] = holders[0].namespace + "/" + names[0]
	return x.names[id]
}

func firstFew(names []string) []string {
	const few = 3
	if len(names) <= few {
		return names
	}
	return append(names[:few:few], fmt.Sprintf("+%d", len(names)-few))
}

// homes returns the namespaces among shown that an ID belongs to, and whether anything is known of it. The pods of a
// Job may have ended, so an ID that no pod has counts for the namespace in its path. caller is the record's
// plaintext caller, if it has one.
func (x *index) homes(id, caller string, shown map[string][]*Namespace) (out []*Namespace, known bool) {
	var names []string
	for _, h := range x.holders[id] {
		names = append(names, h.namespace)
	}
	if _, rest, ok := strings.Cut(strings.TrimPrefix(id, "spiffe://"), "/ns/"); ok && len(names) == 0 {
		namespace, _, _ := strings.Cut(rest, "/")
		names = append(names, namespace)
	}
	clusters := x.callers.Clusters(id, caller)
	for _, name := range names {
		for _, n := range shown[name] {
			if slices.Contains(clusters, n.Cluster) && !slices.Contains(out, n) {
				out = append(out, n)
			}
		}
	}
	return out, len(names) > 0
}

// isExempt reports whether a namespace holds parts of Kubernetes or Countersign, which must stay out of the mesh.
func (x *index) isExempt(cluster, namespace string) bool {
	return strings.HasPrefix(namespace, "kube-") || x.namespaces[place{cluster, namespace}].GetExempt()
}

// namesakes warns if another cluster has a namespace of the same name, because a kubectl command names no cluster.
func (x *index) namesakes(n *Namespace) []string {
	for at := range x.namespaces {
		if at.namespace == n.Name && at.cluster != n.Cluster {
			return []string{fmt.Sprintf("another cluster also has a namespace %s. Before you follow the advice "+
				"below, check that kubectl's context is the cluster %s", n.Name, n.Cluster)}
		}
	}
	return nil
}

// holdersIn returns the workloads of the namespace that have the ID.
func (x *index) holdersIn(n *Namespace, id string) []holder {
	return slices.DeleteFunc(slices.Clone(x.holders[id]), func(h holder) bool {
		return h.place != place{n.Cluster, n.Name}
	})
}

// servers returns the holders of the ID that a call to the port may have reached: those known to serve it, else all.
func (x *index) servers(n *Namespace, id string, port uint16) []holder {
	all := slices.DeleteFunc(x.holdersIn(n, id), func(h holder) bool { return h.finished })
	known := slices.DeleteFunc(slices.Clone(all), func(h holder) bool {
		return !slices.Contains(slices.Concat(h.Ports, h.Permissive, h.SkipInbound), uint32(port))
	})
	if len(known) > 0 {
		return known
	}
	return all
}

// workload finds NAMESPACE/WORKLOAD in a cluster, or returns nil.
func (x *index) workload(cluster, name string) *adminv1.MeshWorkload {
	namespace, name, _ := strings.Cut(name, "/")
	for _, w := range x.namespaces[place{cluster, namespace}].GetWorkloads() {
		if w.Name == name {
			return w
		}
	}
	return nil
}

func allMeshed(w *adminv1.MeshWorkload) bool { return w.GetPods() > 0 && len(w.Unmeshed) == 0 }

// sharedIDs has a sentence for each ID of the namespace that more than one workload has.
func (x *index) sharedIDs(n *Namespace) (notes []string) {
	told := map[string]bool{}
	for _, w := range n.Workloads {
		for _, id := range w.IDs {
			if told[id] || len(x.holders[id]) < 2 {
				continue
			}
			told[id] = true
			var names []string
			for _, h := range x.holders[id] {
				name := h.namespace + "/" + h.Name
				if h.cluster != n.Cluster {
					name += " of cluster " + h.cluster
				}
				names = append(names, name)
			}
			slices.Sort(names)
			notes = append(notes, fmt.Sprintf("%s share %s, so intentions and traffic records cannot tell them apart",
				strings.Join(firstFew(names), ", "), id))
		}
	}
	return notes
}
