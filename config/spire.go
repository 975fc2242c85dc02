package config

import (
	"reflect"
	"regexp"
	"strings"

	"countersign.io/countersign/config/spireparent"
	"countersign.io/countersign/identity"
)

// SPIRE is how the resources of SPIRE's controller manager are followed (docs/migrate/from-spire.md).
type SPIRE struct {
	// follow ClusterSPIFFEID, ClusterStaticEntry and ClusterFederatedTrustDomain (docs/reference/threat-model.md says
	// whom that trusts)
	Enabled bool `yaml:"enabled"`
	// the className of the resources to follow; empty: those without one
	ClassName      string `yaml:"class_name"`
	WatchClassless bool   `yaml:"watch_classless"` // also follow the resources without a className
	// SPIRE's name of this cluster, for templates and node aliases; default: the value of kubernetes.cluster
	ClusterName   string `yaml:"cluster_name"`
	ClusterDomain string `yaml:"cluster_domain"` // the DNS suffix of Services; default: cluster.local
	// regular expressions; no ClusterSPIFFEID applies in a namespace whose name contains a match; default:
	// `kube-system`, `kube-public`, `local-path-storage`, `openshift-.*` and `ibm-.*`, as in SPIRE's chart
	IgnoreNamespaces []string `yaml:"ignore_namespaces"`
	// the machines that a ClusterStaticEntry's parent stands for, each as for countersign import spire --parent
	Parents []string `yaml:"parents"`
	// all of SPIRE's agents in a cluster match the agent_ns and agent_sa of its node aliases, which may thus be ignored
	IgnoreAgentAccount bool `yaml:"ignore_agent_account"`
}

// ParseSPIRE parses the section by itself. name is for messages.
func ParseSPIRE(name string, data []byte) (SPIRE, error) {
	var s SPIRE
	var f faults
	d := decode(data, &s)
	s.complete()
	s.validate(&f)
	return s, d.report(name, &f)
}

func (s *SPIRE) isSet() bool { return !reflect.ValueOf(*s).IsZero() }

func (s *SPIRE) complete() {
	if !s.Enabled {
		return
	}
	def(&s.ClusterDomain, "cluster.local")
	if s.IgnoreNamespaces == nil {
		s.IgnoreNamespaces = []string{"kube-system", "kube-public", "local-path-storage", "openshift-.*", "ibm-.*"}
	}
}

func (s *SPIRE) validate(f *faults) {
	if !s.Enabled {
		return
	}
	if err := identity.ParseDNSName(s.ClusterDomain); err != nil {
		f.add("kubernetes.spire.cluster_domain: %v", err)
	}
	if strings.ContainsAny(s.ClusterName, "{}") {
		f.add("kubernetes.spire.cluster_name %q: expected a name without braces", s.ClusterName)
	}
	for _, text := range s.IgnoreNamespaces {
		if _, err := regexp.Compile(text); err != nil {
			f.add("kubernetes.spire.ignore_namespaces: %v", err)
		}
	}
	for i, text := range s.Parents { // an ID may hold a join token, so the message does not repeat it
		if _, err := spireparent.Parse(text); err != nil {
			f.add("kubernetes.spire.parents: item %d: %v", i+1, err)
		}
	}
}
