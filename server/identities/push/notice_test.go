package push

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

func withTwoIdentities(t *testing.T, test func(*podScene)) {
	withPodScene(t, steps(creates("a", "/web"), creates("b", "/b")), test)
}

// dropSecond reports what an agent holds after it has obeyed the notice of a loss.
func (p *podScene) dropSecond() {
	p.report.Entries = p.report.Entries[:1]
	p.sendReport()
}

func TestLossDoesNotWaitAndTakesNoPlaceInLine(t *testing.T) {
	withTwoIdentities(t, func(p *podScene) {
		h := p.service.hub
		h.mu.Lock()
		h.line.told = maxTold
		h.mu.Unlock()

		p.remove("b")
		p.expect("while the line is full", loses("b"))
		p.dropSecond()
		p.expect("after the agent's report", none)
		if h.line.told != maxTold || h.line.len() != 0 {
			t.Errorf("%d workloads count as told and %d streams wait, want %d and 0",
				h.line.told, h.line.len(), maxTold)
		}
	})
}

func TestLossAndAChangeThatWaitsInLine(t *testing.T) {
	for name, c := range map[string]struct {
		waiting           sceneStep
		atOnce, afterward string
	}{
		"a lifetime":        {updates("a", shorter), loses("b"), harmless},
		"an added identity": {creates("c", "/c"), loses("b"), harmless},
		"a name, undone":    {steps(updates("a", naming("web")), updates("a", withoutNames)), strict, harmless},
	} {
		withTwoIdentities(t, func(p *podScene) {
			h := p.service.hub
			h.mu.Lock()
			h.line.told = maxTold
			h.mu.Unlock()

			c.waiting(p)
			p.remove("b")
			p.expect(name, c.atOnce)
			p.dropSecond()
			p.expect(name+", while the line is full", none)

			h.mu.Lock()
			h.line.told = 0
			h.mu.Unlock()
			h.proceed()
			p.expect(name+", in its turn", c.afterward)
		})
	}
}

func withoutNames(e *identity.Entry) { e.DNSNames = nil }

// Without the issuer, a member cannot tell whether the default ID has ended with the deleted entry.
func TestLossIsStrictIfTheOthersCannotBeJudged(t *testing.T) {
	withTwoIdentities(t, func(p *podScene) {
		p.unreadable = true
		p.service.hub.grantable = func([]identity.Selector, []string) ([]*identity.Entry, bool) { return nil, false }
		p.remove("b")
		p.expect("after the deletion", strict)
	})
}

func TestUnsentLossOutlastsAHarmlessNotice(t *testing.T) {
	withTwoIdentities(t, func(p *podScene) {
		p.update("b", inNamespace("x"))
		p.update("b", inNamespace("shop"))
		p.expect("after the entry has come back", loses("b"))
	})
}

func TestNoticesOfManyLossesStaySmall(t *testing.T) {
	const workloads, limit = 2 * maxHandles, 1 << 20
	ended := slices.Repeat([]string{strings.Repeat("e", MaxEntryID)}, rpc.MaxIdentities-1)
	m := mail{changed: map[uint64]verdict{}}
	for handle := range uint64(workloads) {
		m.changed[handle] = verdict{ended: ended}
	}

	told := 0
	for _, notice := range m.notices() {
		told += len(notice.Losses)
		if size := proto.Size(notice); size > limit {
			t.Fatalf("a notice has %d bytes, want at most %d", size, limit)
		}
	}
	if told != workloads {
		t.Errorf("the notices name %d losses, want %d", told, workloads)
	}
}
