package inject

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/mesh"
)

var podAnnotations = []string{
	mesh.AnnotationInject, mesh.AnnotationSkipInbound, mesh.AnnotationSkipOutbound, mesh.AnnotationProtocols,
	mesh.AnnotationOutside, mesh.AnnotationProxyPort, mesh.AnnotationPermissive, mesh.AnnotationResources,
	mesh.AnnotationOutsideHosts, mesh.PostQuantumAnnotation,
}

const optOut = "To keep a pod out of the mesh, give it the annotation " + mesh.AnnotationInject + ": \"false\""

// readAnnotations returns nil if it cannot tell the pod's settings.
func (in *injection) readAnnotations() *mesh.Pod {
	annotations, labels := in.Metadata.Annotations, in.Metadata.Labels
	for _, name := range []string{mesh.AnnotationInject, mesh.PostQuantumAnnotation} {
		if value, ok := annotations[name]; ok && value != "true" && value != "false" {
			in.refuse("annotation %s is %.40q, but must be \"true\" or \"false\"", name, value)
		}
	}
	if _, ok := annotations[mesh.Label]; ok {
		in.refuse("%s is a namespace label, not a pod annotation. Remove the annotation. %s", mesh.Label, optOut)
	}
	if value, ok := labels[mesh.Label]; ok && !isMode(value) {
		in.refuse("label %s: %.70q has no effect on a pod, so remove it. The label belongs on a namespace, with the "+
			"value %s or %s. %s",
			mesh.Label, value, mesh.Permissive, mesh.Strict, optOut)
	}
	if annotations[mesh.EgressLabel] != "" || labels[mesh.EgressLabel] != "" {
		in.warn("%s has no effect on a pod. Set it as a label of the namespace", mesh.EgressLabel)
	}
	for _, name := range podAnnotations {
		if _, ok := labels[name]; ok {
			in.refuse("label %s has no effect. Move it to the pod's annotations", name)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(annotations)) {
		if meant := misspelt(name); meant != "" {
			in.refuse("annotation %.80q is unknown. Correct it to %s, or remove it", name, meant)
		}
	}
	settings, err := mesh.ParseAnnotations(annotations)
	if err != nil {
		in.refuse("%s", strings.ReplaceAll(err.Error(), "\n", "; "))
		return nil
	}
	return settings
}

// postQuantum returns the pod's mesh.PostQuantumAnnotation, or else that of its namespace. It is empty if neither has
// one.
func (in *injection) postQuantum(s Settings, ns *Namespace) string {
	value := in.Metadata.Annotations[mesh.PostQuantumAnnotation]
	if value != "" {
		return value
	}
	value = ns.PostQuantum
	if value != "" && value != "true" && value != "false" {
		in.refuse("annotation %s of namespace %s is %.40q, but must be \"true\" or \"false\"",
			mesh.PostQuantumAnnotation, s.Namespace, value)
	}
	return value
}

func isMode(value string) bool { return value == mesh.Permissive || value == mesh.Strict }

// misspelt returns the annotation that name resembles. Other unknown names pass: they may be of a later release.
func misspelt(name string) string {
	const enough = len("countersign.io/skip-in") // a shortened name that tells which one was meant
	if slices.Contains(podAnnotations, name) || len(name) > 64 {
		return ""
	}
	name = strings.ToLower(name)
	best, least := "", 3
	for _, known := range podAnnotations {
		d := typed.Distance(name, known)
		if len(name) >= enough && strings.HasPrefix(known, name) || name == known+"ion" {
			d = 1
		}
		if d < least {
			best, least = known, d
		}
	}
	return best
}

// check refuses what would collide with the proxy, or get around it.
func (in *injection) check(settings *mesh.Pod) {
	if err := settings.CheckMetrics(); err != nil {
		in.refuse("%v", err)
	}
	for _, port := range settings.SkipInbound {
		in.checkPort(settings, int(port), "annotation "+mesh.AnnotationSkipInbound)
	}
	for _, port := range settings.Permissive {
		in.checkPort(settings, int(port), "annotation "+mesh.AnnotationPermissive)
		if slices.Contains(settings.SkipInbound, port) {
			in.refuse("port %d cannot be in both annotations %s and %s. Remove it from one of them. Note that a "+
				"skipped port has no mutual TLS",
				port, mesh.AnnotationPermissive, mesh.AnnotationSkipInbound)
		}
	}
	for _, c := range in.programs {
		for _, p := range c.Ports {
			if p.Protocol == "" || p.Protocol == "TCP" {
				in.checkPort(settings, p.Port, "container "+c.Name)
			}
		}
		user := cmp.Or(c.SecurityContext.RunAsUser, in.Spec.SecurityContext.RunAsUser)
		if user != nil && *user == mesh.ProxyUser {
			in.refuse("container %.63s runs as user %d, which is reserved for the proxy, so its connections would "+
				"bypass the mesh. Choose another runAsUser", c.Name, mesh.ProxyUser)
		}
		if slices.Contains(c.VolumeMounts, named{mesh.Volume}) {
			in.refuse("container %.63s mounts volume %s, which is reserved for the proxy. To use the Workload API, "+
				"add a separate volume with the CSI driver %s", c.Name, mesh.Volume, driver)
		}
	}
	for _, v := range in.Spec.Volumes {
		if v.Name != mesh.Volume && v.CSI.Driver == driver && v.CSI.Attributes[mesh.VolumeAttribute] == "true" {
			in.refuse("volume %.63s has the attribute %s, which is reserved for the proxy. Remove the attribute",
				v.Name, mesh.VolumeAttribute)
		}
	}
}

// warnOfOtherMesh does not refuse the pod, because a container's name is only a sign of another mesh.
func (in *injection) warnOfOtherMesh() {
	for _, c := range in.programs {
		if other := mesh.OtherMeshOf(c.Name); other != "" {
			in.warn("the pod also has %s's proxy, so its calls may fail. Turn off %[1]s's injection, or give the pod "+
				"the annotation %s: \"false\"", other, mesh.AnnotationInject)
			return
		}
	}
}

// checkOutside refuses the items of the annotation that can open nothing. It only warns of a Service that is missing,
// because manifests are applied in any order.
func (in *injection) checkOutside(settings *mesh.Pod, cluster Cluster) {
	for _, o := range settings.Outside {
		text, _ := o.MarshalText() // it cannot fail
		where := "annotation " + mesh.AnnotationOutside + ": " + string(text)
		var ns *Namespace
		var service *Service
		current := false
		if cluster != nil && o.Service != (mesh.Service{}) {
			ns, current = cluster.Namespace(o.Service.Namespace)
			service = cluster.Service(o.Service)
		}
		switch why := o.Ineffective(ns != nil || !current, current && service != nil && service.Alias); {
		case why != "":
			in.refuse("%s has no effect, because %s", where, why)
		case !current && slices.Contains([]string{"com", "net", "org", "io"}, o.Service.Namespace):
			in.warn("%s is read as SERVICE.NAMESPACE, and has no effect if you meant a DNS name. DNS names belong "+
				"in the annotation %s", where, mesh.AnnotationOutsideHosts)
		case !current:
		case service == nil:
			in.warn("%s has no effect until namespace %s has a Service %s", where, o.Service.Namespace, o.Service.Name)
		case o.Port != 0 && len(service.Ports) > 0 && !slices.Contains(service.Ports, o.Port):
			in.warn("%s allows only direct connections to the Service's pods, because the Service has no port %d",
				where, o.Port)
		}
	}
}

func (in *injection) checkPort(settings *mesh.Pod, port int, where string) {
	first, last, count := int(settings.Port), int(settings.ProbePort()), "three"
	if len(settings.MetricsReaders) > 0 {
		last, count = int(settings.MetricsPort()), "four"
	}
	if first <= port && port <= last {
		in.refuse("%.100s uses port %d, but the proxy needs ports %d to %d. To move the proxy, give the first of %s "+
			"consecutive free ports in the annotation %s", where, port, first, last, count, mesh.AnnotationProxyPort)
	}
}
