package inject

import (
	"cmp"
	"fmt"
	"strings"

	"countersign.io/countersign/mesh"
)

// qosResources decide a pod's quality-of-service class.
var qosResources = []string{"cpu", "memory"}

// warnOfLostGuarantee warns if the proxy, with these resources, takes a pod out of the class Guaranteed. The kubelet
// then evicts the pod earlier, and gives it no exclusive cores.
//
// The proxy does not get equal requests and limits by itself, because a CPU limit that nobody chose would throttle the
// pod's calls.
func (in *injection) warnOfLostGuarantee(proxy object) {
	for _, name := range qosResources {
		if whole := allowanceIn(child(in.spec, "resources"), name); whole.request.isSet() || whole.limit.isSet() {
			return // the resources of the pod as a whole decide its class
		}
	}
	for _, c := range in.programs {
		if !isGuaranteed(child(c.fields, "resources")) {
			return
		}
	}
	if isGuaranteed(proxy) {
		return
	}

	var example []string
	for _, name := range qosResources {
		a := allowanceIn(proxy, name)
		value := cmp.Or(a.limit, parseAmount(demandedLimit[name]))
		if a.request.value > value.value {
			value = a.request
		}
		example = append(example, fmt.Sprintf("requests.%s=%s,limits.%[1]s=%[2]s", name, value.text))
	}
	in.warn("the proxy changes the pod's QoS class from Guaranteed to Burstable. To keep the class, give the proxy "+
		"equal requests and limits with an annotation such as %s: %q, or keep the pod out of the mesh with %s: "+
		"\"false\"", mesh.AnnotationResources, strings.Join(example, ","), mesh.AnnotationInject)
}

// isGuaranteed reports whether a container's resources have limits, and requests that equal them. Kubernetes takes a
// missing request from the limit.
func isGuaranteed(resources object) bool {
	for _, name := range qosResources {
		a := allowanceIn(resources, name)
		if a.limit.value == 0 || (a.request.isSet() && a.request.value != a.limit.value) {
			return false
		}
	}
	return true
}

// allowanceIn reads one resource from the field "resources". A manifest may give a quantity as a number, or without
// the zero before its point.
func allowanceIn(resources object, name string) allowance {
	read := func(list string) amount {
		text := fmt.Sprint(child(resources, list)[name])
		if strings.HasPrefix(text, ".") {
			text = "0" + text
		}
		return parseAmount(text)
	}
	return allowance{request: read("requests"), limit: read("limits")}
}
