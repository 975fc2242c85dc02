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
