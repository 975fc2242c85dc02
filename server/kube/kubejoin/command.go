package kubejoin

import (
	"strings"

	"countersign.io/countersign/internal/text/shellword"
)

// defaultNamespace is where "kube join" looks for the agents and the members unless its flags say otherwise.
const defaultNamespace = "countersign"

// CompleteJoins adds the flags that this installation needs to each "kube join" that a message suggests. Many packages
// suggest that command, and they know only the cluster's name. A command that is
// already complete stays as it is.
func (s *Service) CompleteJoins(message string) string {
	if !strings.Contains(message, " kube join ") {
		return message
	}

	// The operator sees this advice through kubectl exec, but must follow it where kubectl and its contexts are.
	var members string
	if namespace := s.cfg.MembersNamespace; namespace != "" {
		members = " --members-in MEMBERS_KUBECTL_CONTEXT" + namespaceFlag("--members-namespace", namespace)
	}

	for _, k := range s.cfg.State.KubeClusters() {
		namespace, _, _ := strings.Cut(k.Credential.Account, "/")
		bare := "`countersign kube join " + shellword.Quote(k.Name)
		complete := bare + namespaceFlag("--namespace", namespace) + members
		for _, next := range []string{"`", " --replace", " --token-ttl"} {
			message = strings.ReplaceAll(message, bare+next, complete+next)
		}
	}
	return message
}

func namespaceFlag(flag, namespace string) string {
	if namespace == "" || namespace == defaultNamespace {
		return ""
	}
	return " " + flag + " " + shellword.Quote(namespace)
}
