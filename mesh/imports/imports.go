// Package imports holds what the parts of the mesh share about imports by name: where an import comes from, the
// catalog of a kube cluster's exports, and how calls to an import end. It is pure. docs/dev/MESH.md has the design.
package imports

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

const (
	// AnnotationFrom makes a Service an import by name. Its value is a Source.
	AnnotationFrom = "countersign.io/import-from"
	// GatewayService is the name of the gateway's Service, in the namespace of the agents or the members.
	GatewayService = "countersign-gateway"
	// AnnotationGatewayAddress on that Service says where other clusters reach it: HOST:PORT, separated by commas.
	AnnotationGatewayAddress = "countersign.io/gateway-address"
)

// Source is the kube cluster that exports. An import names exactly one, so that no other cluster can take its calls by
// exporting the same name.
type Source struct {
	Partner string // a federated trust domain; empty: this one
	Cluster string
}

var clusterName = regexp.MustCompile(`^[a-z0-9]([-a-z0-9.]{0,61}[a-z0-9])?$`)

// ParseSource reads CLUSTER or TRUST_DOMAIN/CLUSTER.
func ParseSource(text string) (Source, error) {
	s, valid := Source{Cluster: text}, true
	if partner, cluster, ok := strings.Cut(text, "/"); ok {
		_, err := spiffeid.TrustDomainFromString(partner)
		s, valid = Source{partner, cluster}, err == nil && len(partner) <= 255
	}
	if !valid || !clusterName.MatchString(s.Cluster) {
		return Source{}, fmt.Errorf("invalid source %.330q. Use a Kubernetes cluster's name, such as main. For a "+
			"federated trust domain, use TRUST_DOMAIN/CLUSTER, such as east.example.org/main", text)
	}
	return s, nil
}

func (s Source) String() string {
	if s.Partner == "" {
		return s.Cluster
	}
	return s.Partner + "/" + s.Cluster
}

// HowToFederate is the cure for workloads that lack a partner's bundle. Pods have no entry at first.
const HowToFederate = "list all federated trust domains in the workload's entry (\"countersign entry update ID " +
	"--federates-with\"). If the pods have no entry, create one for their SPIFFE ID (\"countersign entry create " +
	"--federates-with\")"

// Fault says why an import does not work, and what cures that.
type Fault struct{ Cause, Cure string }

// Faultf returns a fault with a formatted cause.
func Faultf(cure, format string, args ...any) *Fault {
	return &Fault{Cause: fmt.Sprintf(format, args...), Cure: cure}
}

func (f *Fault) Error() string { return f.Cause + ". To fix this, " + f.Cure }

// Outcome is how a call to an import has ended, as far as the caller's proxy can tell. The numbers are on the wire.
type Outcome uint32

// The outcomes.
const (
	Worked         Outcome = 1
	GatewayDown    Outcome = 2 // no gateway accepted the connection
	GatewayRefuses Outcome = 3 // the connection ended before the destination had shown a certificate
	WrongName      Outcome = 4 // the certificate is invalid, or has none of the import's IDs
	UnknownDomain  Outcome = 5 // the caller has no bundle of the destination's trust domain
	NotTrusted     Outcome = 6 // the destination refused the caller's certificate
	Refused        Outcome = 7 // the destination ended the connection without sending anything
	NoSuchPort     Outcome = 8 // the directory refuses the address, so no gateway was tried
)

// Fault returns the likely cause of a failure. It returns nil for Worked, and for outcomes of later releases.
func (o Outcome) Fault() *Fault {
	switch o {
	case GatewayDown:
		return &Fault{"the gateway cannot be reached", "check the gateway's address, that its pods are running, and " +
			"that firewalls and NetworkPolicies let the callers through"}
	case GatewayRefuses:
		return &Fault{"the gateway does not forward the calls", "export that Service and port in the other cluster " +
			"(\"countersign mesh export SERVICE.NAMESPACE\"), and check that its pods are ready. The gateway's log " +
			"has the reason"}
	case WrongName:
		return &Fault{"the destination has no valid certificate for any of the import's SPIFFE IDs",
			"correct the IDs, or import by name (\"countersign mesh import NAME --from\"). The log of the caller's " +
				"proxy has the ID that the destination presented"}
	case UnknownDomain:
		return &Fault{"the callers do not federate with the destination's trust domain", HowToFederate}
	case NotTrusted:
		return &Fault{"the destination does not accept the callers' certificates",
			"check the clocks on both sides. If the destination is in another trust domain, go there and " +
				HowToFederate}
	case Refused:
		return &Fault{"the destination closes the connections immediately",
			"check that the destination's application is listening, " +
				"and that an intention allows the calls (use \"countersign intention explain\" in the destination's " +
				"trust domain)"}
	case NoSuchPort:
		return &Fault{"this port of the import is not available",
			"use another port, or export this port and check \"countersign mesh status\" in the exporting cluster. " +
				"The log of the caller's proxy has the reason"}
	}
	return nil
}
