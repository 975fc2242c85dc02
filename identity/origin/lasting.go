package origin

import "countersign.io/countersign/identity"

// The tags of a Basis change with each generation of their records. Lasting tags do not, so a revocation finds by them
// what was issued before an eviction, or under an earlier registration. SVIDs carry them from level 6 on.

// LastingAgentTags returns those of an agent's ID and of its lasting key. An agent that joins again by a token gets a
// new ID, and keeps its key.
func LastingAgentTags(a *identity.Agent) []uint32 {
	tags := []uint32{digest(0, "\x02agent", a.ID).tag()}
	if len(a.Key) > 0 {
		tags = append(tags, digest(0, "\x02key", string(a.Key)).tag())
	}
	return tags
}

// MachineTags returns the lasting tags of all that a ban of the agent shuts out.
func MachineTags(a *identity.Agent) []uint32 {
	tags := LastingAgentTags(a)
	if a.KubeNode != "" {
		tags = append(tags, lastingNodeTag(a.KubeCluster, a.KubeNode))
	}
	if name := a.CommonName(); name != "" {
		tags = append(tags, digest(0, "\x02name", name).tag())
	}
	return tags
}

func lastingNodeTag(cluster, node string) uint32 { return digest(0, "\x02node", cluster, node).tag() }

func lastingClusterTag(name string) uint32 { return digest(0, "\x02cluster", name).tag() }

// KubeClusterTags returns a kube cluster's lasting tag, and what Origin.UnwatchedCluster returns for its pods.
func KubeClusterTags(k *identity.KubeCluster) []uint32 {
	return []uint32{lastingClusterTag(k.Name), clusterDigest(k).tag()}
}

// UnwatchedCluster returns the tag of a pod's kube cluster. The Basis of a watched pod has no room for it.
func (o Origin) UnwatchedCluster() (tag uint32, ok bool) {
	return o.word(8), o.InCluster() && o.Basis[0]&watched == 0
}

// LastingTags returns those of the SVID's machine and kube cluster.
func (w Workload) LastingTags() (tags []uint32) {
	if w.Agent != nil {
		tags = MachineTags(w.Agent)
	}
	if w.Cluster == nil {
		return tags
	}
	if w.Agent == nil {
		tags = append(tags, lastingNodeTag(w.Cluster.Name, Value(w.Selectors, "k8s:node-name")))
	}
	return append(tags, lastingClusterTag(w.Cluster.Name))
}
