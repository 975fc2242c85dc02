package consul

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// withoutMirror corrects --mirror-namespaces. With that flag, a service that is called from another namespace has two
// names, and --service cannot give both the same ID.
const withoutMirror = "replace --mirror-namespaces with --namespace, and add --service NAME=SPIFFE-ID for each " +
	"service in another namespace"

// noteIDs says which ID each service got. Intentions name neither a service's account nor, in Consul's free edition,
// its Kubernetes namespace, so every ID that --service does not give is a guess. A wrong guess denies the service's
// calls, or lets a wildcard allow the calls that Consul denied.
func (t *translation) noteIDs() {
	if t.Mirror {
		t.report.Note("--mirror-namespaces", "a source without a namespace is assumed to run in its destination's "+
			"namespace, as in Consul Enterprise. The free edition has no namespaces, so for it, "+withoutMirror)
	}

	for _, s := range slices.SortedFunc(maps.Keys(t.known), func(a, b service) int {
		return cmp.Or(cmp.Compare(a.domain, b.domain), cmp.Compare(a.String(), b.String()))
	}) {
		if s.name != wildcard {
			t.report.Note("service "+t.flagName(s), t.explainID(s))
		}
	}

	for _, r := range t.rules {
		for _, s := range []service{r.from, r.to} {
			if s.name == wildcard && s.domain == t.TrustDomain.Name() && t.AllPods && !r.none() {
				t.report.Note("service "+t.flagName(s), fmt.Sprintf("the wildcard stands for %s. To include a "+
					"service whose pods have another namespace or ID, name it with --service", s.pattern()))
			}
		}
	}
}

// flagName returns a service's name as --service takes it.
func (t *translation) flagName(s service) string {
	if !t.Mirror && s.namespace == cmp.Or(t.Namespace, "default") {
		return s.name
	}
	return s.String()
}

func (t *translation) explainID(s service) string {
	if id := t.ids[s]; id != "" {
		return fmt.Sprintf("its ID is %s, as --service says", id)
	}

	text := fmt.Sprintf("its ID is %s, which assumes that its pods run in the namespace %s with the service account "+
		"%s. ", s.pattern(), s.namespace, s.name)
	if s.domain != t.TrustDomain.Name() {
		return text + "If not, correct the ID in the output, because --service does not apply to peers"
	}

	declared := t.declaredIn[s]
	if declared != "" && declared != s.namespace && spiffeid.ValidatePathSegment(declared) == nil {
		return text + fmt.Sprintf("Its ServiceIntentions resource is in the namespace %.80s, however. If its pods "+
			"are too, add --service %s=%s", declared, t.flagName(s), service{s.domain, declared, s.name}.pattern())
	}
	return text + fmt.Sprintf("If not, add --service %s=SPIFFE-ID", t.flagName(s))
}
