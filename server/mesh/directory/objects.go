package directory

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unique"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	corev1 "k8s.io/api/core/v1"
	discoveryv1 "k8s.io/api/discovery/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/validation"

	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/imports"
)

// This file reduces Kubernetes' objects to what answers depend on. The results are immutable.

// labels holds KEY=VALUE, sorted. The pods of a workload share the strings.
type labels []unique.Handle[string]

func labelsOf(in map[string]string) (out labels) {
	for k, v := range in {
		out = append(out, unique.Make(k+"="+v))
	}
	slices.SortFunc(out, func(a, b unique.Handle[string]) int { return strings.Compare(a.Value(), b.Value()) })
	return out
}

// selects reports whether a Service with this selector selects a pod. An empty selector selects none.
func (l labels) selects(pod labels) bool {
	for _, x := range l {
		if !slices.Contains(pod, x) {
			return false
		}
	}
	return len(l) > 0
}

type podSpec struct {
	namespace, name, uid string
	account, node        string
	workload             string
	created              int64
	labels               labels
	addrs                []netip.Addr // none with hostNetwork
	hostAddrs            []netip.Addr // only with hostNetwork; the pod shares them with its node
	nodeAddrs            []netip.Addr
	ports                []namedPort
	proxy                *mesh.Pod // nil: it has none
	proxyState           proxyState

	terminating, unready, hostNetwork, windows, optedOut, gateway, stateful, job bool

	lacksProxy bool   // it runs without one, although the webhook would add one
	otherMesh  string // whose proxy it has
	rolledOut  int64  // see rolledOutAt
}

// proxyState is what the kubelet reports of a pod's proxy.
type proxyState uint8

const (
	proxyFine     proxyState = iota // ready, not created yet, or ended with its pod
	proxyStarting                   // it has not been ready since its container started
	proxyFailing                    // it was ready, and is so no longer
)

func proxyStateOf(p *corev1.Pod) proxyState {
	for i := range p.Status.InitContainerStatuses {
		switch c := &p.Status.InitContainerStatuses[i]; {
		case c.Name != mesh.Container, c.Ready, c.State.Terminated != nil && c.State.Terminated.ExitCode == 0:
		case c.Started != nil && *c.Started:
			return proxyFailing
		default:
			return proxyStarting
		}
	}
	return proxyFine
}

func isUnready(p *corev1.Pod) bool {
	for i := range p.Status.Conditions {
		if c := &p.Status.Conditions[i]; c.Type == corev1.PodReady {
			return c.Status != corev1.ConditionTrue
		}
	}
	return p.Status.Phase == corev1.PodPending
}

type namedPort struct {
	name   string
	number uint16
}

func portNamed(ports []namedPort, name string) uint16 {
	for _, p := range ports {
		if p.name == name {
			return p.number
		}
	}
	return 0
}

func isTCP(p corev1.Protocol) bool { return p == "" || p == corev1.ProtocolTCP }

func trimPod(p *corev1.Pod) podSpec {
	out := podSpec{
		namespace: p.Namespace, name: p.Name, uid: string(p.UID), account: p.Spec.ServiceAccountName,
		node: p.Spec.NodeName, workload: workloadOf(p), created: p.CreationTimestamp.Unix(), labels: labelsOf(p.Labels),
		terminating: p.DeletionTimestamp != nil, hostNetwork: p.Spec.HostNetwork, unready: isUnready(p),
		windows: p.Spec.OS != nil && p.Spec.OS.Name == corev1.Windows ||
			p.Spec.NodeSelector[corev1.LabelOSStable] == string(corev1.Windows),
		optedOut: p.Annotations[mesh.AnnotationInject] == "false",
		gateway:  p.Labels["app.kubernetes.io/name"] == "countersign-gateway",
	}
	if owner := metav1.GetControllerOfNoCopy(p); owner != nil {
		out.stateful, out.job = owner.Kind == "StatefulSet", owner.Kind == "Job"
	}
	out.rolledOut = rolledOutAt(p, out.job)
	for _, containers := range [][]corev1.Container{p.Spec.Containers, p.Spec.InitContainers} {
		for i := range containers {
			out.otherMesh = cmp.Or(out.otherMesh, mesh.OtherMeshOf(containers[i].Name))
			for _, port := range containers[i].Ports {
				if isTCP(port.Protocol) {
					out.ports = append(out.ports, namedPort{port.Name, uint16(port.ContainerPort)})
				}
			}
		}
	}
	addrs := appendAddr(nil, p.Status.PodIP)
	for _, ip := range p.Status.PodIPs {
		addrs = appendAddr(addrs, ip.IP)
	}
	out.nodeAddrs = appendAddr(nil, p.Status.HostIP)
	for _, ip := range p.Status.HostIPs {
		out.nodeAddrs = appendAddr(out.nodeAddrs, ip.IP)
	}
	if out.hostNetwork {
		out.hostAddrs = addrs
	} else {
		out.addrs, out.proxy, out.proxyState = addrs, proxyOf(p), proxyStateOf(p)
	}
	_, static := p.Annotations[corev1.MirrorPodAnnotationKey]
	exempt := out.optedOut || out.hostNetwork || out.windows || static
	out.lacksProxy = out.proxy == nil && p.Status.Phase == corev1.PodRunning && !out.terminating && !exempt
	return out
}

// appendAddr skips duplicates and what is no address, such as the cluster IP "None".
func appendAddr(to []netip.Addr, text string) []netip.Addr {
	a, err := netip.ParseAddr(text)
	if a = a.Unmap().WithZone(""); err != nil || slices.Contains(to, a) {
		return to
	}
	return append(to, a)
}

// proxyOf reads the container's arguments, which cannot be edited, and never the annotations, which can.
func proxyOf(p *corev1.Pod) *mesh.Pod {
	for i := range p.Spec.InitContainers {
		c := &p.Spec.InitContainers[i]
		if c.Name != mesh.Container {
			continue
		}
		for _, arg := range slices.Backward(slices.Concat(c.Command, c.Args)) { // the last one counts, as in the proxy
			if text, ok := strings.CutPrefix(arg, mesh.PodFlag); ok {
				settings, err := mesh.DecodePod(text)
				if err != nil {
					return nil
				}
				settings.Probes, settings.Protocols = nil, nil
				return settings
			}
		}
	}
	return nil
}

// captures reports whether a proxy answers at this port of the pod.
func (p *podSpec) captures(port uint16) bool {
	return p.proxy != nil && port != p.proxy.ProbePort() && !slices.Contains(p.proxy.SkipInbound, port)
}

// scheduledJob matches the name that a CronJob gives its Jobs, which ends in the minutes since 1970.
var scheduledJob = regexp.MustCompile(`^(.+)-[2-9][0-9]{7}$`)

// workloadOf derives the top owner's name from the pod alone. The result is for people, and decides nothing.
func workloadOf(p *corev1.Pod) string {
	owner := metav1.GetControllerOfNoCopy(p)
	if owner == nil || owner.Kind == "Node" || len(owner.Name) > validation.DNS1123SubdomainMaxLength ||
		strings.ContainsFunc(owner.Name, func(r rune) bool { return r <= ' ' || r > '~' || r == '/' }) {
		return p.Name // the API server does not check an owner's name
	}
	if hash := p.Labels["pod-template-hash"]; owner.Kind == "ReplicaSet" && hash != "" {
		return strings.TrimSuffix(owner.Name, "-"+hash)
	}
	if owner.Kind == "Job" {
		return scheduledJob.ReplaceAllString(owner.Name, "$1")
	}
	return owner.Name
}

type serviceSpec struct {
	mesh.Service
	addrs    []netip.Addr // its cluster IPs; a tenant can choose the other kinds of addresses, so they do not count
	selector labels
	ports    []servicePort
	alias    bool // of type ExternalName
	created  int64
	// pinsCallers: it chooses a pod by the caller's address or node, so callers must not go around its cluster IP.
	pinsCallers bool

	imports     *imported
	exports     string   // the name of the Service that this one exports
	exportPorts []uint16 // none: all
	gatewayAt   []string // of a Service with the gateway's name: where other clusters reach it
	fault       string   // of its annotations
}

type servicePort struct {
	namedPort
	target intstr.IntOrString
}

type imported struct {
	remote        mesh.Service
	from          imports.Source // zero: gateways and ids are written by hand
	gateways, ids []string
}

func trimService(s *corev1.Service) serviceSpec {
	out := serviceSpec{Service: mesh.Service{Name: s.Name, Namespace: s.Namespace}, created: s.CreationTimestamp.Unix()}
	if out.alias = s.Spec.Type == corev1.ServiceTypeExternalName; !out.alias {
		out.selector = labelsOf(s.Spec.Selector)
		for _, ip := range append([]string{s.Spec.ClusterIP}, s.Spec.ClusterIPs...) {
			out.addrs = appendAddr(out.addrs, ip)
		}
	}
	policy := s.Spec.InternalTrafficPolicy
	out.pinsCallers = s.Spec.SessionAffinity == corev1.ServiceAffinityClientIP ||
		(policy != nil && *policy == corev1.ServiceInternalTrafficPolicyLocal)
	for _, p := range s.Spec.Ports {
		if isTCP(p.Protocol) {
			out.ports = append(out.ports, servicePort{namedPort{p.Name, uint16(p.Port)}, p.TargetPort})
		}
	}
	err := errors.Join(out.readImport(s.Annotations), out.readExport(s.Annotations), out.readGateway(s))
	if err != nil {
		out.fault = strings.ReplaceAll(err.Error(), "\n", "; ")
	}
	return out
}

func hasAny(annotations map[string]string, names ...string) bool {
	return slices.ContainsFunc(names, func(name string) bool { _, ok := annotations[name]; return ok })
}

func annotationError(name string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("annotation %s: %w", name, err)
}

// readImport sets imports even if it fails, so that a faulty import is refused and does not pass for a plain Service.
func (s *serviceSpec) readImport(annotations map[string]string) error {
	if !hasAny(annotations, mesh.AnnotationImport, mesh.AnnotationImportGateway, mesh.AnnotationImportIDs,
		imports.AnnotationFrom) {
		return nil
	}
	s.imports = &imported{}
	if len(s.selector) > 0 || len(s.addrs) == 0 {
		return errors.New("this Service cannot be used for importing a Service from another cluster. Use a Service " +
			"with a cluster IP and without a selector")
	}
	var faults [4]error
	s.imports.remote, faults[0] = mesh.ParseService(strings.TrimSpace(annotations[mesh.AnnotationImport]))
	from, byName := annotations[imports.AnnotationFrom]
	if !byName || hasAny(annotations, mesh.AnnotationImportGateway) {
		s.imports.gateways, faults[1] = readList(annotations[mesh.AnnotationImportGateway], "HOST:PORT", isHostPort)
	}
	if byName {
		s.imports.from, faults[3] = imports.ParseSource(strings.TrimSpace(from))
	}
	if !byName {
		s.imports.ids, faults[2] = readList(annotations[mesh.AnnotationImportIDs], "a workload's SPIFFE ID", isID)
	} else if hasAny(annotations, mesh.AnnotationImportIDs) {
		faults[2] = errors.New("cannot be combined with " + imports.AnnotationFrom + ", which discovers the imported " +
			"Service's SPIFFE IDs automatically. Remove one of the two annotations")
	}
	return errors.Join(annotationError(mesh.AnnotationImport, faults[0]),
		annotationError(mesh.AnnotationImportGateway, faults[1]), annotationError(mesh.AnnotationImportIDs, faults[2]),
		annotationError(imports.AnnotationFrom, faults[3]))
}

// readGateway takes the addresses of a gateway's Service from its annotation, or else from its load balancer.
func (s *serviceSpec) readGateway(from *corev1.Service) error {
	if s.Name != imports.GatewayService {
		return nil
	}
	if list, ok := from.Annotations[imports.AnnotationGatewayAddress]; ok {
		addresses, err := readList(list, "HOST:PORT", isHostPort)
		if err = cmp.Or(err, imports.CheckGateways(addresses)); err == nil {
			s.gatewayAt = addresses
		}
		return annotationError(imports.AnnotationGatewayAddress, err)
	}
	for _, in := range from.Status.LoadBalancer.Ingress {
		if len(s.ports) > 0 {
			address := net.JoinHostPort(cmp.Or(in.IP, in.Hostname), strconv.Itoa(int(s.ports[0].number)))
			if imports.CheckGateways([]string{address}) == nil {
				s.gatewayAt = append(s.gatewayAt, address)
			}
		}
	}
	s.gatewayAt = firstOf(s.gatewayAt, imports.MaxGateways)
	return nil
}

func readList(list, want string, valid func(string) bool) (items []string, err error) {
	if len(list) > maxAnswerPart {
		return nil, fmt.Errorf("the annotation's value is too long (%d bytes, the limit is %d)",
			len(list), maxAnswerPart)
	}
	err = mesh.EachListed(list, func(item string) error {
		if !valid(item) {
			return fmt.Errorf("%.100q: expected %s", item, want)
		}
		items = append(items, item)
		return nil
	})
	if err == nil && len(items) == 0 {
		err = fmt.Errorf("the annotation's value is missing or empty (expected %s, or several separated by commas)",
			want)
	}
	return items, err
}

func isID(s string) bool {
	id, err := spiffeid.FromString(s)
	return err == nil && id.Path() != ""
}

func isHostPort(s string) bool {
	host, port, err := net.SplitHostPort(s)
	if n, portErr := strconv.ParseUint(port, 10, 16); err != nil || portErr != nil || n == 0 {
		return false
	}
	return net.ParseIP(host) != nil ||
		len(validation.IsDNS1123Subdomain(strings.ToLower(strings.TrimSuffix(host, ".")))) == 0
}

// readExport exports nothing if it fails.
func (s *serviceSpec) readExport(annotations map[string]string) error {
	if !hasAny(annotations, mesh.AnnotationExport, mesh.AnnotationExportPorts) {
		return nil
	}
	if !s.alias {
		return fmt.Errorf("annotation %s must be on a Service of type ExternalName. To generate that Service, run: "+
			"`countersign mesh export SERVICE.NAMESPACE`",
			mesh.AnnotationExport)
	}
	name := strings.TrimSpace(annotations[mesh.AnnotationExport])
	if len(validation.IsDNS1123Label(name)) > 0 {
		return fmt.Errorf("annotation %s is %.70q, but must be the name of a Service in the same namespace",
			mesh.AnnotationExport, name)
	}
	list, limited := annotations[mesh.AnnotationExportPorts]
	ports, err := mesh.ParsePorts(list)
	if err == nil && limited && len(ports) == 0 {
		err = errors.New("the port list is empty. List the ports, or remove the annotation to export all ports")
	}
	if err == nil {
		s.exports, s.exportPorts = name, ports
	}
	return annotationError(mesh.AnnotationExportPorts, err)
}

type slice struct {
	service   string
	ports     []namedPort
	endpoints []endpoint // sorted by address
}

func (s *slice) lists(addr netip.Addr) bool {
	_, ok := s.find(addr)
	return ok
}

func (s *slice) find(addr netip.Addr) (endpoint, bool) {
	i, ok := slices.BinarySearchFunc(s.endpoints, addr, func(e endpoint, a netip.Addr) int { return e.addr.Compare(a) })
	if !ok {
		return endpoint{}, false
	}
	return s.endpoints[i], true
}

type endpoint struct {
	addr  netip.Addr
	pod   types.NamespacedName // what the slice's author claims; zero: not a pod
	ready bool
	// serving: kube-proxy may send it connections. It does so even to one that terminates, if none is ready.
	serving bool
}

func trimSlice(s *discoveryv1.EndpointSlice) *slice {
	out := &slice{service: s.Labels[discoveryv1.LabelServiceName]}
	for _, p := range s.Ports {
		if p.Port != nil && (p.Protocol == nil || isTCP(*p.Protocol)) {
			port := namedPort{number: uint16(*p.Port)}
			if p.Name != nil {
				port.name = *p.Name
			}
			out.ports = append(out.ports, port)
		}
	}
	for _, e := range s.Endpoints {
		to := endpoint{ready: e.Conditions.Ready == nil || *e.Conditions.Ready}
		to.serving = to.ready || e.Conditions.Serving != nil && *e.Conditions.Serving
		if ref := e.TargetRef; ref != nil && ref.Kind == "Pod" {
			to.pod = types.NamespacedName{Namespace: ref.Namespace, Name: ref.Name}
		}
		// Kubernetes gives no meaning to further addresses of an endpoint.
		if len(e.Addresses) > 0 {
			for _, to.addr = range appendAddr(nil, e.Addresses[0]) {
				out.endpoints = append(out.endpoints, to)
			}
		}
	}
	// The controller shuffles them.
	slices.SortFunc(out.endpoints, func(a, b endpoint) int { return a.addr.Compare(b.addr) })
	return out
}
