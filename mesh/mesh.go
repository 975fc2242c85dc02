// Package mesh holds the names and settings that all parts of the mesh share. It is pure. docs/dev/MESH.md describes
// the parts, which are its subpackages and server/mesh/directory.
package mesh

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
)

// Label is the label of a namespace that turns the mesh on. Its value is Permissive or Strict.
const Label = "countersign.io/mesh"

// The values of Label.
const (
	Permissive = "permissive"
	Strict     = "strict"
)

// IsStrict reports whether running proxies refuse plaintext under this value of Label. A mistyped value fails closed.
// Without the label they are permissive, so that a namespace can leave the mesh pod by pod.
func IsStrict(label string) bool { return label != "" && label != Permissive }

// The annotations of a pod.
const (
	AnnotationInject       = "countersign.io/inject" // "false" opts out
	AnnotationSkipInbound  = "countersign.io/skip-inbound-ports"
	AnnotationSkipOutbound = "countersign.io/skip-outbound-ports"
	AnnotationProtocols    = "countersign.io/protocols"
	AnnotationOutside      = "countersign.io/outside"
	AnnotationOutsideHosts = "countersign.io/outside-hosts"
	AnnotationProxyPort    = "countersign.io/proxy-port"
	AnnotationPermissive   = "countersign.io/permissive-ports"
)

// AnnotationResources sets the proxy's requests and limits. It is an annotation of a pod, or of a namespace.
const AnnotationResources = "countersign.io/proxy-resources"

// The annotations of a Service that exports another, or that imports one.
const (
	AnnotationExport        = "countersign.io/export"         // the name of a Service in the same namespace
	AnnotationExportPorts   = "countersign.io/export-ports"   // absent: all its ports
	AnnotationImport        = "countersign.io/import"         // SERVICE.NAMESPACE in the other cluster
	AnnotationImportGateway = "countersign.io/import-gateway" // host:port, separated by commas
	AnnotationImportIDs     = "countersign.io/import-ids"     // SPIFFE IDs, separated by commas
)

// What the injection adds to a pod.
const (
	Container     = "countersign-proxy"
	Volume        = "countersign-mesh"
	VolumePath    = "/run/countersign"
	CaptureSocket = "capture.sock" // in the volume, if it has the attribute VolumeAttribute: "true"
	// VolumeAttribute is an attribute of the CSI volume.
	VolumeAttribute = "mesh"
	// PodFlag starts the container's argument whose value is Pod.Encode.
	PodFlag = "--mesh="
	// The container's environment, from the downward API.
	EnvNamespace = "COUNTERSIGN_POD_NAMESPACE"
	EnvPodIP     = "COUNTERSIGN_POD_IP"
	// The names of the container's ports, by which the chart's PodMonitor finds Pod.ProbePort and Pod.MetricsPort.
	TotalsPortName, MetricsPortName = "cs-proxy-totals", "cs-proxy-named"
	// ProxyUser is the proxy's user and group ID. Its connections are not captured, so no other container may have it.
	ProxyUser = 48100
)

// ServerName is the TLS server name by which an inbound proxy tells a mesh connection from a program's own TLS.
const ServerName = "mesh.countersign.invalid"

// Service names a Service of Kubernetes.
type Service struct{ Name, Namespace string }

// ParseService reads NAME.NAMESPACE.
func ParseService(s string) (Service, error) {
	name, namespace, _ := strings.Cut(s, ".")
	if !IsLabel(name) || !IsLabel(namespace) {
		return Service{}, fmt.Errorf("%.140q must have the form SERVICE.NAMESPACE, such as db.shop", s)
	}
	return Service{name, namespace}, nil
}

func (s Service) String() string { return s.Name + "." + s.Namespace }

// OutsideID is the name by which a rule lets strict pods reach a Service that has no proxies. No workload can have it.
func (s Service) OutsideID(td spiffeid.TrustDomain) string {
	return td.IDString() + outsidePath + s.Namespace + "/" + s.Name
}

const outsidePath = "/" + identity.ReservedPath + "/outside/"

// IsOutside reports whether an ID or a pattern lies among the names that OutsideID returns.
func IsOutside(name string) bool {
	rest := strings.TrimPrefix(name, "spiffe://")
	i := strings.IndexByte(rest, '/')
	return i >= 0 && strings.HasPrefix(rest[i:], outsidePath)
}

// CountsOutside reports whether a rule applies to the Services outside the mesh that its destination covers. A wider
// allow does not: whoever allows all workloads does not mean plaintext to everything else.
func CountsOutside(r *identity.Intention) bool {
	return r.Action != identity.Allow || IsOutside(string(r.To))
}

// GatewayName is the TLS server name that asks a gateway for a port of the Service.
func (s Service) GatewayName(port uint16) string {
	return fmt.Sprintf("%d.%s.%s", port, s, ServerName)
}

// ParseGatewayName is the inverse of Service.GatewayName.
func ParseGatewayName(name string) (s Service, port uint16, ok bool) {
	rest, ok := strings.CutSuffix(name, "."+ServerName)
	number, rest, _ := strings.Cut(rest, ".")
	s, err := ParseService(rest)
	port, portErr := parsePort(number)
	return s, port, ok && err == nil && portErr == nil && s.GatewayName(port) == name
}

// IsServerName reports whether a TLS client with this server name is a proxy of the mesh.
func IsServerName(name string) bool {
	return name == ServerName || strings.HasSuffix(name, "."+ServerName)
}

// IsLabel reports whether s is a DNS label as Kubernetes wants it (RFC 1123).
func IsLabel(s string) bool {
	return s != "" && len(s) <= 63 && s[0] != '-' && s[len(s)-1] != '-' &&
		strings.Trim(s, "abcdefghijklmnopqrstuvwxyz0123456789-") == ""
}

func parsePort(s string) (uint16, error) {
	n, err := strconv.ParseUint(s, 10, 16)
	if err != nil || n == 0 {
		return 0, fmt.Errorf("%.20q must be a port from 1 to 65535", s)
	}
	return uint16(n), nil
}
