package inject

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	"sigs.k8s.io/yaml"

	"countersign.io/countersign/mesh"
)

// shop is a cluster with one namespace.
type shop struct {
	ns    Namespace
	stale bool
}

func (s *shop) Namespace(name string) (*Namespace, bool) {
	if name != "shop" {
		return nil, !s.stale
	}
	return &s.ns, !s.stale
}

func (s *shop) Service(name mesh.Service) *Service {
	return map[string]*Service{"db.shop": {Ports: []uint16{5432}}, "alias.shop": {Alias: true}}[name.String()]
}

func TestResources(t *testing.T) {
	for name, c := range map[string]struct {
		pod, namespace, limitRange, quota string
		want                              string // the request and the limit of CPU, and those of memory
	}{
		"defaults":           {want: "100m 0 32Mi 256Mi"},
		"the namespace's":    {namespace: "requests.cpu=20m, limits.memory=1Gi", want: "20m 0 32Mi 1Gi"},
		"the pod's win":      {pod: "requests.cpu=1", namespace: "limits.cpu=50m", want: "1 1 32Mi 256Mi"},
		"a low limit":        {pod: "limits.cpu=50m", want: "50m 50m 32Mi 256Mi"},
		"a high request":     {pod: "requests.memory=1Gi", want: "100m 0 1Gi 1Gi"},
		"a minimum":          {limitRange: "min: {cpu: 200m, memory: 512Mi}", want: "200m 0 512Mi 512Mi"},
		"a maximum":          {limitRange: "max: {cpu: 50m, memory: 128Mi}", want: "50m 0 32Mi 128Mi"},
		"a low default":      {limitRange: "default: {cpu: 50m}", want: "50m 50m 32Mi 256Mi"},
		"a ratio":            {limitRange: "maxLimitRequestRatio: {cpu: 3, memory: 4}", want: "167m 500m 64Mi 256Mi"},
		"a quota":            {quota: "limits.cpu", want: "100m 500m 32Mi 256Mi"},
		"a quota, a default": {quota: "limits.cpu", limitRange: "default: {cpu: 2}", want: "100m 2 32Mi 256Mi"},
		"a request above the default limit": {
			pod: "requests.cpu=1", limitRange: "default: {cpu: 50m}", want: "1 1 32Mi 256Mi",
		},
		"a ratio to a chosen request": {
			pod: "requests.memory=40Mi", limitRange: "maxLimitRequestRatio: {memory: 2}", want: "100m 0 40Mi 80Mi",
		},
		"a chosen value is left to the API server": {
			pod: "limits.memory=1Gi", limitRange: "max: {memory: 128Mi}", want: "100m 0 32Mi 1Gi",
		},
	} {
		ns := Namespace{
			Resources: c.namespace, Ranges: make([]corev1.LimitRangeItem, 1),
			Quota: []corev1.ResourceName{corev1.ResourceName(c.quota)},
		}
		if err := yaml.UnmarshalStrict([]byte(c.limitRange), &ns.Ranges[0]); err != nil {
			t.Fatal(err)
		}
		s := Settings{Image: "agent:1", Cluster: &shop{ns: ns}, Namespace: "shop"}
		p, _ := injected(t, fromYAML(t, small("annotations: {"+mesh.AnnotationResources+": '"+c.pod+"'}", "", "")), s)
		r := p.Spec.InitContainers[0].Resources
		if got := fmt.Sprint(r.Requests.Cpu(), r.Limits.Cpu(), r.Requests.Memory(), r.Limits.Memory()); got != c.want {
			t.Errorf("%s: %s, want %s", name, got, c.want)
		}
		p.Annotations = map[string]string{mesh.AnnotationResources: c.pod}
		data, _ := json.Marshal(p)
		if again, err := Pod(data, s); err != nil || again.Spec != nil {
			t.Errorf("%s: a second pass gives %s, %v", name, encode(again.Spec), err)
		}
	}
}

func TestWrongResources(t *testing.T) {
	for value, want := range map[string]string{
		"cpu=1": "form requests.NAME", "requests.gpu=1": "form requests.NAME", "requests.cpu": "form requests.NAME",
		"requests.cpu=-1": "form requests.NAME", "limits.memory=1e999999999": "form requests.NAME",
		"limits.memory=512MB": "form requests.NAME", "limits.memory=512m": "at least 32Mi",
		"limits.cpu=0": "above zero", "limits.cpu=1,requests.cpu=2": "above limits.cpu",
		"limits.cpu=1 limits.cpu=2": "twice",
	} {
		annotated := small("annotations: {"+mesh.AnnotationResources+": '"+value+"'}", "", "")
		_, ofPod := Pod(fromYAML(t, annotated), settings)
		_, ofNamespace := Pod(fromYAML(t, small("", "", "")),
			Settings{Cluster: &shop{ns: Namespace{Resources: value}}, Namespace: "shop"})
		if text := fmt.Sprint(ofPod, ofNamespace); strings.Count(text, want) != 2 ||
			!strings.Contains(text, "of namespace shop") {
			t.Errorf("%s: %s; want %q", value, text, want)
		}
	}
}

func FuzzResources(f *testing.F) {
	f.Add("requests.cpu=200m,limits.memory=512Mi")
	f.Add("limits.cpu=1e+19 requests.cpu=0.5")
	f.Fuzz(func(t *testing.T, text string) {
		all, err := parseResources(text)
		for name, a := range all {
			if err == nil && a.limit.isSet() && (a.limit.value <= 0 || a.request.value > a.limit.value) {
				t.Errorf("%s: %+v", name, a)
			}
		}
	})
}

func TestOutsideThatOpensNothing(t *testing.T) {
	for _, c := range []struct {
		value            string
		cluster          Cluster
		refusal, warning string
	}{
		{"db.shop:5432,db.shop,10.0.0.0/8,0.0.0.0/0,::/0,*:443", &shop{}, "", ""},
		{"example.com:8099", &shop{}, "there is no namespace com", ""},
		{"alias.shop", &shop{}, "ExternalName", ""},
		{"0.0.0.0:443", nil, "Write *", ""},
		{"127.0.0.1", nil, "loopback", ""},
		{"later.shop", &shop{}, "", "until namespace shop has a Service later"},
		{"db.shop:80", &shop{}, "", "no port 80"},
		{"db.legacy", nil, "", ""},
		{"example.com", nil, "", "if you meant a DNS name"},
		{"db.legacy", &shop{stale: true}, "", "cannot watch"},
	} {
		r, err := Pod(fromYAML(t, small("annotations: {"+mesh.AnnotationOutside+": '"+c.value+"'}", "", "")),
			Settings{Cluster: c.cluster, Namespace: "shop"})
		said := strings.Join(r.Warnings, "")
		if (err == nil) != (c.refusal == "") || !strings.Contains(fmt.Sprint(err), c.refusal) ||
			(said == "") != (c.warning == "") || !strings.Contains(said, c.warning) {
			t.Errorf("%s: %v, %q", c.value, err, said)
		}
	}
}
