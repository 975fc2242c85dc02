package directory

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// examineStrict reports the running pods that strict mode does not protect, because they have no proxy. It also watches
// the joined clusters that have the mesh: if none of their pods has a proxy, no lookup has started a watch.
func (s *Service) examineStrict(ctx context.Context, x *checks.Report, watched map[string]*lease) {
	views := map[string]*view{}
	for name, l := range watched {
		views[name] = l.view
	}
	var meshes []string
	if !skipmembers.IsAlone(ctx) {
		meshes = s.cfg.JoinedMeshes()
	}
	var started []*view
	for _, name := range meshes {
		if k, ok := s.cfg.State.KubeCluster(name); ok && views[name] == nil {
			if v := s.search(k); v != nil {
				views[name], started = v, append(started, v)
			}
		}
	}
	ctx, cancel := context.WithTimeout(ctx, inventoryWait)
	defer cancel()
	for _, v := range started {
		if _, gaps := v.await(ctx); len(gaps) > 0 {
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  place.KubeCluster(v.cluster),
				Problem:  "cannot check for pods without a proxy: " + gaps[0],
				Remedy:   "run the check again",
			})
		}
	}
	for _, name := range slices.Sorted(maps.Keys(views)) {
		if complete, faults := views[name].state(); complete && len(faults) == 0 {
			views[name].examineStrict(x)
		}
	}
}

// exemptNamespaces returns those for which the webhook is not called.
func (v *view) exemptNamespaces() []string { return append(v.ownNamespaces(), metav1.NamespaceSystem) }

func (v *view) examineStrict(x *checks.Report) {
	exempt := v.exemptNamespaces()
	v.mu.RLock()
	defer v.mu.RUnlock()
	for _, name := range slices.Sorted(maps.Keys(v.namespaces)) {
		ns := v.namespaces[name]
		if !mesh.IsStrict(ns.label) || slices.Contains(exempt, name) {
			continue
		}
		v.examineMixed(x, ns)
		var pods []string
		for _, p := range ns.pods {
			if p.lacksProxy {
				pods = append(pods, p.name)
			}
		}
		if len(pods) == 0 {
			continue
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.KubeCluster(v.cluster).Part("namespace " + name + " of"),
			Problem: fmt.Sprintf("the namespace is in strict mode, but %s no proxy (such as %s). A pod without a "+
				"proxy accepts plaintext from anybody, and intentions do not protect it",
				prose.Count(len(pods), "running pod has", "running pods have"),
				strings.Join(firstOf(pods, maxNamed), ", ")),
			Remedy: "replace the pods, because the proxy is added only when a pod is created. Strict mode then " +
				"applies at once, so first allow their callers and destinations. To keep a pod outside the mesh, " +
				"give it the annotation " + mesh.AnnotationInject + `: "false"`,
			Command: "countersign mesh status " + shellword.Quote(name) + " --cluster " + shellword.Quote(v.cluster),
		})
	}
}
