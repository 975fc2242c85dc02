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
const PodsThatRemain = "proxies may accept a pod's SVID from before the end of the upgrade from 0.4.0, which lasts a " +
	"day at most, unless it came through one of the kube cluster's present agents: revoke the IDs of such pods"
