package push

import (
	"testing"

	"countersign.io/countersign/identity"
)

func TestPodGetsItsDefaultIDWhenAWithdrawnEntryIsDeleted(t *testing.T) {
	withdrawn := selecting(identity.Withdrawn)
	before := steps(creates("own", "/web", withdrawn), creates("other", "/lab", inNamespace("lab"), withdrawn))
	withPodScene(t, before, func(p *podScene) {
		if len(p.report.Entries) > 0 {
			p.t.Fatalf("the pod has the entries %v, want none", p.report.Entries)
		}

		p.remove("other")
		p.expect("after the deletion of another pod's entry", none)
		p.remove("own")
		p.expect("after the deletion of its own", strict)
	})
}

// The controller creates such an entry for a pod that starts during a refusal. The pod may have its default ID by then.
func TestPodLosesItsDefaultIDToANewWithdrawnEntry(t *testing.T) {
	withdrawn := selecting(identity.Withdrawn)
	withPodScene(t, nil, func(p *podScene) {
		p.create("other", "/web", selecting("k8s:pod-uid:2"), withdrawn)
		p.expect("after the creation of another pod's entry", none)
		p.create("own", "/web", selecting("k8s:pod-uid:1"), withdrawn)
		p.expect("after the creation of its own", strict)
	})
}
