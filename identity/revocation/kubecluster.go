package revocation

import (
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

const kubeClusterPath = "/" + identity.ReservedPath + "/kube-cluster/"

// KubeClusterID returns the ID of the record that covers the pods of a removed kube cluster. No SVID has that ID.
func KubeClusterID(td spiffeid.TrustDomain, name string) (spiffeid.ID, error) {
	return spiffeid.FromPath(td, kubeClusterPath+name)
}

// KubeCluster returns the name of the kube cluster whose removal made the record.
func (r *Record) KubeCluster() (name string, ok bool) {
	id, _ := spiffeid.FromString(r.ID)
	return strings.CutPrefix(id.Path(), kubeClusterPath)
}

// PodsThatRemain tells an operator which SVIDs such a record misses: those with neither a stamp nor one of its tags.
const PodsThatRemain = "proxies may still accept pod SVIDs that were issued below feature level 6, " +
	"unless they came through one of the Kubernetes cluster's current agents. Such SVIDs expire within a day. To " +
	"stop them sooner, revoke the SPIFFE IDs of those pods"
