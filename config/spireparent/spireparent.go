// Package spireparent parses the text that says which machines a parent ID of SPIRE stands for. The flag --parent of
// countersign import spire and the setting kubernetes.spire.parents share it.
package spireparent

import (
	"errors"
	"fmt"
	"regexp"
	"strings"

	"countersign.io/countersign/identity"
)

// Parent is one group of machines, and the parent IDs that stand for it.
type Parent struct {
	IDs           identity.Pattern
	Selectors     []identity.Selector // those that begin with agent:
	Cluster, Node string              // of agents in Kubernetes, or empty
}

// selectorComma finds the commas between selectors. A value, such as a common name, may have others.
var selectorComma = regexp.MustCompile(`,\s*([a-z0-9_]+:)`)

// Parse parses PARENT-ID=SELECTOR,SELECTOR. An error does not repeat the ID, which may hold a join token.
func Parse(text string) (Parent, error) {
	id, list, ok := strings.Cut(text, "=")
	pattern, err := identity.ParsePattern(id)
	if !ok || err != nil {
		return Parent{}, errors.New("expected SPIFFE-ID=SELECTOR, such as " +
			"spiffe://example.org/node=agent:label:role:web")
	}
	selectors, err := identity.ParseSelectors(strings.Split(selectorComma.ReplaceAllString(list, "\n$1"), "\n"))
	if err != nil {
		return Parent{}, err
	}
	p := Parent{IDs: pattern}
	for _, s := range selectors {
		switch name := s.Name(); {
		case name == "agent:id" && !strings.Contains(s.Value(), "/"+identity.ReservedPath+"/agent/"):
			return Parent{}, errors.New("the selector agent:id needs an ID from \"countersign agent list\", not the " +
				"ID of a SPIRE agent")
		case strings.HasPrefix(name, "agent:"):
			p.Selectors = append(p.Selectors, s)
		case name == "k8s:cluster" && p.Cluster == "":
			p.Cluster = s.Value()
		case name == "k8s:node-name" && p.Node == "":
			p.Node = s.Value()
		default:
			return Parent{}, fmt.Errorf("the selector %s cannot be used for a SPIRE parent ID. Use selectors that "+
				"begin with \"agent:\", or one k8s:cluster and at most one k8s:node-name", name)
		}
	}
	if p.Node != "" && p.Cluster == "" {
		return Parent{}, errors.New("k8s:node-name alone could match a node in any Kubernetes cluster. Add " +
			"k8s:cluster:NAME")
	}
	return p, nil
}
