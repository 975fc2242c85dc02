package inject

import (
	"regexp"
	"strings"
	"testing"

	"countersign.io/countersign/mesh"
)

func TestWarningOfLostGuarantee(t *testing.T) {
	const (
		equal  = `requests: {cpu: "2", memory: 1Gi}, limits: {cpu: "2", memory: 1Gi}`
		usual  = "requests.cpu=500m,limits.cpu=500m,requests.memory=256Mi,limits.memory=256Mi"
		larger = "requests.cpu=2,limits.cpu=2,requests.memory=1Gi,limits.memory=1Gi"
	)
	for name, c := range map[string]struct {
		main, spec, ofPod, ofNamespace string
		suggests                       string // empty: there is no warning
	}{
		"equal requests and limits": {main: equal, suggests: usual},
		"only limits, as numbers":   {main: "limits: {cpu: 0.5, memory: 1000000000}", suggests: usual},
		"other spellings": {
			main: `requests: {cpu: ".5", memory: 1024Mi}, limits: {cpu: 500m, memory: 1Gi}`, suggests: usual,
		},
		"a larger proxy":           {main: equal, ofPod: "requests.cpu=2,limits.memory=1Gi", suggests: larger},
		"only the proxy's limits":  {main: equal, ofPod: "limits.cpu=500m", suggests: usual},
		"the pod's annotation":     {main: equal, ofPod: usual},
		"the namespace's":          {main: equal, ofNamespace: usual},
		"no resources":             {},
		"a lower request":          {main: "requests: {cpu: 1}, limits: {cpu: 2, memory: 1Gi}"},
		"a request of zero":        {main: "requests: {cpu: 0}, limits: {cpu: 2, memory: 1Gi}"},
		"no limit of CPU":          {main: "limits: {memory: 1Gi}"},
		"a plain init container":   {main: equal, spec: "initContainers: [{name: init, image: i}],"},
		"resources of a whole pod": {main: equal, spec: "resources: {" + equal + "},"},
	} {
		inject := func(annotation string) (proxy object, warnings string) {
			pod := "{metadata: {annotations: {" + mesh.AnnotationResources + ": '" + annotation + "'}}, spec: {" +
				c.spec + " containers: [{name: main, image: db, resources: {" + c.main + "}}]}}"
			s := Settings{Image: "agent:1", Cluster: &shop{ns: Namespace{Resources: c.ofNamespace}}, Namespace: "shop"}
			r, err := Pod(fromYAML(t, pod), s)
			if err != nil {
				t.Fatalf("%s: the pod is rejected: %v", name, err)
			}
			return items(r.Spec, "initContainers")[0].(object), strings.Join(r.Warnings, "\n")
		}

		proxy, warnings := inject(c.ofPod)
		limit := child(child(proxy, "resources"), "limits")["cpu"]
		if chosen := strings.Contains(c.ofPod+c.ofNamespace, "limits.cpu"); limit != nil && !chosen {
			t.Errorf("%s: the proxy has the CPU limit %v, which nobody chose", name, limit)
		}
		if c.suggests == "" {
			if warnings != "" {
				t.Errorf("%s: got the warning %q, want none", name, warnings)
			}
			continue
		}

		found := regexp.MustCompile(`Guaranteed.* ` + mesh.AnnotationResources + `: "(.*?)"`).
			FindStringSubmatch(warnings)
		if found == nil || found[1] != c.suggests {
			t.Fatalf("%s: got the warning %q, want one that suggests %s", name, warnings, c.suggests)
		}
		if _, warnings := inject(found[1]); warnings != "" {
			t.Errorf("%s: with the suggested annotation, got the warning %q, want none", name, warnings)
		}
	}
}
