package inject

import (
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/resource"

	"countersign.io/countersign/mesh"
)

// The kernel shares out a busy node's processors by the requests. With much less than this, the pod's own program
// starves its proxy.
const defaultCPURequest = "100m"

// leastMemory is the smallest limit that an annotation may set. The proxy needs half of it before any connection.
const leastMemory = "32Mi"

// The resources that an annotation can set, and what the proxy gets if its namespace demands a value that nothing sets.
var (
	resourceNames   = []string{"cpu", "memory", "ephemeral-storage"}
	demandedRequest = map[string]string{"cpu": defaultCPURequest, "memory": "32Mi"}
	demandedLimit   = map[string]string{"cpu": "500m", "memory": "256Mi", "ephemeral-storage": "64Mi"}
)

// quantityForm bounds what is parsed, because a quantity with a huge exponent takes very long.
var quantityForm = regexp.MustCompile(`^[0-9]{1,18}(\.[0-9]{1,9})?([mkMGT]|[KMGT]i|e\+?[01]?[0-9])?$`)

// amount is a request or a limit. The zero value means that there is none.
type amount struct {
	text   string
	value  float64 // in cores or bytes
	chosen bool    // an annotation has set it, so it is not fitted to the namespace
}

// parseAmount returns the zero value for what is no quantity.
func parseAmount(text string) amount {
	if !quantityForm.MatchString(text) {
		return amount{}
	}
	q, err := resource.ParseQuantity(text)
	if err != nil {
		return amount{}
	}
	return amount{text: text, value: q.AsFloat64Slow()}
}

func amountIn(list corev1.ResourceList, name string) amount {
	if q, ok := list[corev1.ResourceName(name)]; ok {
		return parseAmount(q.String())
	}
	return amount{}
}

func (a amount) isSet() bool { return a.text != "" }

// allowance is the proxy's request and limit of one resource.
type allowance struct{ request, limit amount }

// parseResources reads the value of mesh.AnnotationResources.
func parseResources(text string) (map[string]allowance, error) {
	out := map[string]allowance{}
	err := mesh.EachListed(text, func(item string) error {
		key, value, _ := strings.Cut(item, "=")
		kind, name, _ := strings.Cut(key, ".")
		a, set := out[name], parseAmount(value)
		field := map[string]*amount{"requests": &a.request, "limits": &a.limit}[kind]
		switch {
		case field == nil || !slices.Contains(resourceNames, name) || !set.isSet():
			return fmt.Errorf("%.60q must have the form requests.NAME=QUANTITY or limits.NAME=QUANTITY, where NAME "+
				"is cpu, memory or ephemeral-storage. For example: requests.cpu=200m,limits.memory=512Mi", item)
		case field.isSet():
			return fmt.Errorf("%s is named twice", key)
		case key == "limits.memory" && set.value < parseAmount(leastMemory).value:
			return fmt.Errorf("%s: the proxy needs at least %s", item, leastMemory)
		case kind == "limits" && set.value == 0:
			return fmt.Errorf("%s: the limit must be above zero", item)
		}
		*field, field.chosen = set, true
		if out[name] = a; a.limit.isSet() && a.request.value > a.limit.value {
			return fmt.Errorf("requests.%s is above limits.%[1]s", name)
		}
		return nil
	})
	return out, err
}

// override takes what b sets, and moves a value that it leaves if the request would exceed the limit.
func (a *allowance) override(b allowance) {
	if b.request.isSet() {
		a.request = b.request
	}
	if b.limit.isSet() {
		a.limit = b.limit
	}
	switch {
	case !a.limit.isSet() || a.request.value <= a.limit.value:
	case b.request.chosen:
		a.limit = a.request
	default:
		a.request = a.limit
	}
}

// fit moves the values that no annotation has chosen into the bounds of the namespace's LimitRanges, and adds those
// that a LimitRange or a ResourceQuota demands. If a chosen value does not fit, the API server says so.
func (a *allowance) fit(name string, ns *Namespace) {
	demands := func(key string) bool {
		return name != "ephemeral-storage" && slices.Contains(ns.Quota, corev1.ResourceName(key))
	}
	needsLimit, ratio := demands("limits."+name), math.Inf(1)
	for _, r := range ns.Ranges {
		if !a.limit.isSet() && a.request.isSet() {
			a.limit = amountIn(r.Default, name) // the API server would add it, even below the request
		}
		if most := amountIn(r.MaxLimitRequestRatio, name); most.value >= 1 {
			needsLimit, ratio = true, min(ratio, most.value)
		}
	}
	if !a.limit.isSet() && needsLimit {
		a.limit = parseAmount(demandedLimit[name])
	}
	if !a.request.isSet() && !a.limit.isSet() && (demands(name) || demands("requests."+name)) {
		a.request = parseAmount(demandedRequest[name])
	}
	if a.request.chosen && a.limit.isSet() && !a.limit.chosen {
		if a.limit.value < a.request.value {
			a.limit = amount{text: a.request.text, value: a.request.value}
		} else if a.limit.value > a.request.value*ratio {
			a.limit = rounded(name, a.request.value*ratio, math.Floor)
		}
	}
	for _, r := range ns.Ranges {
		for _, v := range []*amount{&a.request, &a.limit} {
			switch least, most := amountIn(r.Min, name), amountIn(r.Max, name); {
			case !v.isSet() || v.chosen:
			case v.value < least.value:
				*v = least
			case most.isSet() && v.value > most.value:
				*v = most
			}
		}
	}
	if a.request.isSet() && !a.request.chosen && a.limit.isSet() {
		if a.request.value*ratio < a.limit.value {
			a.request = rounded(name, a.limit.value/ratio, math.Ceil)
		}
		if a.request.value > a.limit.value {
			a.request = a.limit
		}
	}
}

// rounded returns whole millicores or mebibytes.
func rounded(name string, value float64, round func(float64) float64) amount {
	if name == "cpu" {
		return parseAmount(fmt.Sprintf("%.0fm", round(value*1000)))
	}
	return parseAmount(fmt.Sprintf("%.0fMi", round(value/(1<<20))))
}

// resources returns those of the proxy. Each of these overrides the one before: an earlier proxy, the settings, the
// namespace's annotation, and the pod's. An earlier proxy counts because the API server adds a LimitRange's defaults
// between the webhook's two invocations. The settings do not apply to what the pod has as a whole, because the API
// server refuses a pod whose containers ask for more than that.
func (in *injection) resources(s Settings, ns *Namespace) object {
	if len(s.Requests)+len(s.Limits) == 0 {
		s.Requests = map[string]string{"cpu": defaultCPURequest, "memory": "32Mi"}
		s.Limits = map[string]string{"memory": "256Mi"}
	}
	ofNamespace, err := parseResources(ns.Resources)
	if err != nil {
		in.refuse("annotation %s of namespace %s: %v", mesh.AnnotationResources, s.Namespace, err)
	}
	ofPod, err := parseResources(in.Metadata.Annotations[mesh.AnnotationResources])
	if err != nil {
		in.refuse("annotation %s: %v", mesh.AnnotationResources, err)
	}
	requests, limits, shared := object{}, object{}, child(in.spec, "resources")
	maps.Copy(requests, child(child(in.earlier.fields, "resources"), "requests"))
	maps.Copy(limits, child(child(in.earlier.fields, "resources"), "limits"))
	isShared := func(name string) bool {
		return child(shared, "requests")[name] != nil || child(shared, "limits")[name] != nil
	}
	take := func(into object, set map[string]string) {
		for name, quantity := range set {
			if !isShared(name) {
				into[name] = quantity
			}
		}
	}
	take(requests, s.Requests)
	take(limits, s.Limits)
	for _, name := range resourceNames {
		var a allowance
		a.override(allowance{parseAmount(fmt.Sprint(requests[name])), parseAmount(fmt.Sprint(limits[name]))})
		if !isShared(name) {
			a.override(ofNamespace[name])
		}
		if a.override(ofPod[name]); !isShared(name) {
			a.fit(name, ns)
		}
		if a.request.isSet() {
			requests[name] = a.request.text
		}
		if a.limit.isSet() {
			limits[name] = a.limit.text
		}
	}
	out := object{"requests": requests, "limits": limits}
	maps.DeleteFunc(out, func(_ string, v any) bool { return len(v.(object)) == 0 })
	return out
}

// namespace returns what is known of the pod's namespace.
func (in *injection) namespace(s Settings) *Namespace {
	if s.Cluster == nil {
		return &Namespace{}
	}
	ns, current := s.Cluster.Namespace(s.Namespace)
	if !current {
		in.warn("the proxy's settings may not follow the namespace's annotations, LimitRanges and ResourceQuotas, " +
			"because the webhook cannot watch them. See the webhook's log")
	}
	if ns == nil {
		return &Namespace{}
	}
	return ns
}
