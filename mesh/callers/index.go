// Package callers says which intention a plaintext caller will need once it uses mutual TLS. "intention generate",
// "intention simulate" and "mesh status" all ask it, so that they agree.
//
// A proxy names a plaintext caller by its address, which proves nothing. The results are therefore advice for a person,
// and must never create an intention by themselves.
package callers

import (
	"maps"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

// inCluster is a name within one Kubernetes cluster.
type inCluster struct{ cluster, name string }

// Index finds the clusters and workloads behind traffic records, which name no cluster.
type Index struct {
	namespaces map[inCluster]*adminv1.MeshNamespace
	workloads  map[inCluster]*adminv1.MeshWorkload // by NAMESPACE/WORKLOAD
	finished   map[inCluster]bool                  // likewise
	holders    map[string][]string                 // by ID: the clusters that have it in the mesh
	prefixes   map[string]map[string]bool          // by cluster: what its IDs have before /ns/
	clusters   []string
}

// NewIndex takes the namespaces of the mesh, and those that Namespaces returns.
func NewIndex(all []*adminv1.MeshNamespace) *Index {
	x := &Index{
		namespaces: map[inCluster]*adminv1.MeshNamespace{}, workloads: map[inCluster]*adminv1.MeshWorkload{},
		finished: map[inCluster]bool{}, holders: map[string][]string{}, prefixes: map[string]map[string]bool{},
	}
	for _, n := range all {
		if x.namespaces[inCluster{n.Cluster, n.Name}] == nil {
			x.add(n)
		}
	}
	x.clusters = slices.Sorted(maps.Keys(x.prefixes))
	return x
}

func (x *Index) add(n *adminv1.MeshNamespace) {
	x.namespaces[inCluster{n.Cluster, n.Name}] = n
	if x.prefixes[n.Cluster] == nil {
		x.prefixes[n.Cluster] = map[string]bool{}
	}
	for i, w := range slices.Concat(n.Workloads, n.Finished) {
		at := inCluster{n.Cluster, n.Name + "/" + w.Name}
		x.workloads[at], x.finished[at] = w, i >= len(n.Workloads)
		inMesh := n.Label != "" || hasProxy(w)
		for _, id := range w.Ids {
			if inMesh && !slices.Contains(x.holders[id], n.Cluster) {
				x.holders[id] = append(x.holders[id], n.Cluster)
			}
			if prefix, _, ok := strings.Cut(id, "/ns/"); ok {
				x.prefixes[n.Cluster][prefix] = true
			}
		}
	}
}

// hasProxy reports whether any pod of the workload has one.
func hasProxy(w *adminv1.MeshWorkload) bool {
	var without uint32
	for _, u := range w.GetUnmeshed() {
		without += u.Count
	}
	return w.GetPods() > without
}

// Namespaces returns the namespaces from which pods have called in plaintext.
func Namespaces(traffic []identity.Traffic) []string {
	names := map[string]bool{}
	for _, t := range traffic {
		if namespace, ok := namespaceOf(&t.Flow); ok {
			names[namespace] = true
		}
	}
	return slices.Sorted(maps.Keys(names))
}

// namespaceOf returns the namespace of a flow's plaintext caller, if that is a pod.
func namespaceOf(f *identity.Flow) (string, bool) {
	namespace, _, isPod := strings.Cut(f.Peer, "/")
	return namespace, isPod && f.Kind != identity.TrafficOutside
}

// Workload finds NAMESPACE/WORKLOAD in a cluster, also if it is a finished Job. It returns nil if there is none.
func (x *Index) Workload(cluster, name string) *adminv1.MeshWorkload {
	return x.workloads[inCluster{cluster, name}]
}

// IsFinished reports whether NAMESPACE/WORKLOAD is a Job that has no pod now.
func (x *Index) IsFinished(cluster, name string) bool { return x.finished[inCluster{cluster, name}] }

// Clusters returns the clusters in which the proxy with this ID may have run. If the record in question names a
// plaintext caller, that pod was in the same cluster. Where nothing tells clusters apart, all of them count.
func (x *Index) Clusters(id, caller string) []string {
	clusters := x.holders[id]
	if len(clusters) == 0 {
		prefix, _, _ := strings.Cut(id, "/ns/")
		clusters = prefer(x.clusters, func(cluster string) bool { return x.prefixes[cluster][prefix] })
	}
	namespace, _, _ := strings.Cut(caller, "/")
	clusters = prefer(clusters, func(cluster string) bool { return x.namespaces[inCluster{cluster, namespace}] != nil })
	if slices.ContainsFunc(clusters, func(cluster string) bool { return x.IsFinished(cluster, caller) }) {
		return clusters // The member may not have seen the Job's runs in the other clusters.
	}
	return prefer(clusters, func(cluster string) bool { return x.Workload(cluster, caller) != nil })
}

// prefer returns the clusters that fit, or all if none does.
func prefer(clusters []string, fits func(string) bool) []string {
	if !slices.ContainsFunc(clusters, fits) {
		return clusters
	}
	return slices.DeleteFunc(slices.Clone(clusters), func(cluster string) bool { return !fits(cluster) })
}
