// Package export writes the Services that export a Service to other clusters, or import one from them.
package export

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
)

type object = map[string]any

// manifest returns a Service below a comment, whose lines must hold only checked text.
func manifest(comment string, s mesh.Service, annotations, spec object) ([]byte, error) {
	data, err := yaml.Marshal(object{
		"apiVersion": "v1", "kind": "Service", "spec": spec,
		"metadata": object{"name": s.Name, "namespace": s.Namespace, "annotations": annotations},
	})
	return append([]byte("---\n# "+strings.ReplaceAll(comment, "\n", "\n# ")+"\n"), data...), err
}

// exportName fits the 63 characters of a Service's name. A hash keeps long names with the same beginning apart.
func exportName(name string) string {
	const suffix, limit = "-export", 63
	if len(name)+len(suffix) <= limit {
		return name + suffix
	}
	tail := fmt.Sprintf("-%.4x%s", sha256.Sum256([]byte(name)), suffix)
	return name[:limit-len(tail)] + tail
}

// Manifest returns the Service that exports the Service NAME.NAMESPACE. A nil portList exports all its ports.
func Manifest(name string, portList []string) ([]byte, error) {
	s, err := mesh.ParseService(name)
	if err != nil {
		return nil, err
	}
	annotations := object{mesh.AnnotationExport: s.Name}
	if portList != nil {
		ports, err := parsePorts(portList)
		if err != nil {
			return nil, err
		}
		var texts []string
		for _, p := range ports {
			texts = append(texts, fmt.Sprint(p))
		}
		annotations[mesh.AnnotationExportPorts] = strings.Join(texts, ",")
	}
	comment := fmt.Sprintf(`Lets other clusters reach %[1]s through the gateway. Intentions decide who may call it.
In the other cluster, with this cluster's name from "countersign kube list":
  countersign mesh import %[1]s --from [TRUST_DOMAIN/]CLUSTER | kubectl apply -f -`, s)
	return manifest(comment, mesh.Service{Name: exportName(s.Name), Namespace: s.Namespace}, annotations,
		object{"type": "ExternalName", "externalName": s.String() + ".svc.cluster.local"})
}

// Import holds the flags of mesh import.
type Import struct {
	Gateways, IDs, Ports []string
	As, From             string
}

// ImportManifest returns the Service that stands for another cluster's Service NAME.NAMESPACE.
func ImportManifest(name string, f Import) ([]byte, error) {
	remote, nameErr := mesh.ParseService(name)
	local := remote
	var asErr error
	if f.As != "" {
		if local, asErr = mesh.ParseService(f.As); asErr != nil {
			asErr = fmt.Errorf("--as %w", asErr)
		}
	}
	comment := fmt.Sprintf("Pods in the mesh reach %s of the other cluster as %s.", remote, local)
	describe := f.byHand
	if f.From != "" || len(f.Gateways)+len(f.IDs)+len(f.Ports) == 0 {
		describe = f.byName
		comment += "\nEvery exported port works. The port below is a placeholder, because Kubernetes requires one."
	}
	annotations, ports, err := describe()
	if err := errors.Join(nameErr, asErr, err); err != nil {
		return nil, errors.New(strings.ReplaceAll(err.Error(), "\n", "; "))
	}
	annotations[mesh.AnnotationImport] = remote.String()
	return manifest(comment, local, annotations,
		object{"type": "ClusterIP", "ipFamilyPolicy": "PreferDualStack", "ports": ports})
}

func (f Import) byName() (annotations object, ports []object, _ error) {
	var faults [3]error
	from, err := imports.ParseSource(f.From)
	if f.From == "" {
		faults[0] = errors.New("--from is required. Give the name of the Kubernetes cluster that exports the Service")
	} else if err != nil {
		faults[0] = fmt.Errorf("--from has an %w", err)
	}
	if len(f.IDs)+len(f.Ports) > 0 {
		faults[1] = errors.New("--id and --port cannot be used with --from, which takes the SPIFFE IDs and ports " +
			"from the exported Service")
	}
	annotations = object{imports.AnnotationFrom: from.String()}
	if len(f.Gateways) > 0 {
		annotations[mesh.AnnotationImportGateway], faults[2] = joined("--gateway", f.Gateways, checkGateway)
	}
	return annotations, []object{{"name": "placeholder", "port": 1, "protocol": "TCP"}}, errors.Join(faults[:]...)
}

func (f Import) byHand() (annotations object, ports []object, _ error) {
	gateways, gatewayErr := joined("--gateway", f.Gateways, checkGateway)
	ids, idErr := joined("--id", f.IDs, checkID)
	numbers, portErr := parsePorts(f.Ports)
	for _, p := range numbers {
		ports = append(ports, object{"name": fmt.Sprint("tcp-", p), "port": p, "protocol": "TCP"})
	}
	return object{mesh.AnnotationImportGateway: gateways, mesh.AnnotationImportIDs: ids}, ports,
		errors.Join(gatewayErr, idErr, portErr)
}

// joined checks a flag's values as the members will read them, and returns the value of their annotation.
func joined(flag string, values []string, check func(string) error) (string, error) {
	var items []string
	err := mesh.EachListed(strings.Join(values, ","), func(item string) error {
		items = append(items, item)
		return check(item)
	})
	if err != nil {
		return "", fmt.Errorf("%s %w", flag, err)
	}
	if len(items) == 0 {
		return "", fmt.Errorf("%s needs a value", flag)
	}
	return strings.Join(items, ","), nil
}

// parsePorts refuses an empty list, which may come from an unset variable and must not export every port.
func parsePorts(values []string) ([]uint16, error) {
	list, err := joined("--port", values, func(item string) error {
		_, err := mesh.ParsePorts(item)
		return err
	})
	if err != nil {
		return nil, err
	}
	return mesh.ParsePorts(list)
}

var hostName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9.-]*$`)

func checkGateway(address string) error {
	host, port, err := net.SplitHostPort(address)
	ports, portErr := mesh.ParsePorts(port)
	addr, addrErr := netip.ParseAddr(host)
	if err != nil || portErr != nil || len(ports) != 1 || addr.Zone() != "" ||
		addrErr != nil && (len(host) > 253 || !hostName.MatchString(host)) {
		return fmt.Errorf("%.300q must be HOST:PORT, such as gateway.example.org:8443 or [2001:db8::1]:8443", address)
	}
	return nil
}

func checkID(text string) error {
	if id, err := spiffeid.FromString(text); err != nil || id.Path() == "" {
		return fmt.Errorf("%.300q must be the full SPIFFE ID of the Service's pods, such as spiffe://example.org/db",
			text)
	}
	return nil
}
