package access

import (
	"fmt"
	"strings"

	"countersign.io/countersign/identity"
)

// podIDPrefix starts the session names of agentless pods. It cannot collide with an agent's name, which is a SPIFFE
// ID.
const podIDPrefix = "pod:"

// IsPodID reports whether a session name comes from PodID.
func IsPodID(id string) bool { return strings.HasPrefix(id, podIDPrefix) }

// PodID names the sessions of the pod with these selectors, so that a member can tell later whether it is still served.
func PodID(sel []identity.Selector) string {
	if provider, _ := identity.ProviderOf(sel); provider != "" {
		return providedIDPrefix + provider
	}
	var cluster, node, uid string
	for _, x := range sel {
		for prefix, to := range map[string]*string{
			"k8s:cluster:": &cluster, "k8s:node-name:": &node, "k8s:pod-uid:": &uid,
		} {
			if v, ok := strings.CutPrefix(string(x), prefix); ok {
				*to = v
			}
		}
	}
	return podIDPrefix + cluster + "/" + node + "/" + uid
}

// CheckPod refuses an agentless pod whose kube cluster is not registered or whose node is banned.
func (s *Service) CheckPod(id string) error {
	if strings.HasPrefix(id, providedIDPrefix) {
		return nil // it has no node. Package providers judges it by its selectors.
	}
	parts := strings.Split(strings.TrimPrefix(id, podIDPrefix), "/")
	if len(parts) != 3 || parts[0] == "" {
		return fmt.Errorf("%w: cannot identify the pod that connects without an agent, because its ID %q is "+
			"malformed. This is probably a bug in Countersign",
			identity.ErrDenied, id)
	}
	return s.checkEvidence(identity.Selector("k8s:cluster:"+parts[0]), identity.Selector("k8s:node-name:"+parts[1]))
}
