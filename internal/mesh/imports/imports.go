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
		return Source{}, fmt.Errorf("%.330q: want a kube cluster's name, such as main, or for a federated trust "+
			"domain TRUST_DOMAIN/CLUSTER, such as east.example.org/main", text)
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
const HowToFederate = "list all partners in the workload's entry (countersign entry update ID --federates-with), " +
	"or give pods with a default ID an entry for that ID (countersign entry create --federates-with)"

// Fault says why an import does not work, and what cures that.
type Fault struct{ Cause, Cure string }

// Faultf returns a fault with a formatted cause.
func Faultf(cure, format string, args ...any) *Fault {
	return &Fault{Cause: fmt.Sprintf(format, args...), Cure: cure}
}

func (f *Fault) Error() string { return f.Cause + ": " + f.Cure }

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
		return &Fault{"the gateway cannot be reached", "check its address, that its pods run, and that firewalls " +
			"and NetworkPolicies let the callers through"}
	case GatewayRefuses:
		return &Fault{"the gateway does not pass them on", "export that Service and port in the other cluster " +
			"(" +
			"countersign mesh export SERVICE.NAMESPACE), and check that its pods are ready; " +
			"the gateway's log has the reason"}
	case WrongName:
		return &Fault{"the destination proves none of the import's IDs", "correct the IDs, or import by name " +
			"(countersign mesh import NAME --from); the log of the caller's proxy has the ID that was shown"}
	case UnknownDomain:
		return &Fault{"the callers do not federate with the destination's trust domain", HowToFederate}
	case NotTrusted:
		return &Fault{"the destination does not accept the callers' certificates",
			"check both clocks, and if it is in another trust domain, there " + HowToFederate}
	case Refused:
		return &Fault{"the destination closes them at once", "ask countersign intention explain in its trust " +
			"domain whether a rule allows them, and check that its program listens"}
	case NoSuchPort:
		return &Fault{"the import has no such port that can be called", "dial another port, or export this one " +
			"and see countersign mesh status there; the log of the caller's proxy has the reason"}
	}
	return nil
}
