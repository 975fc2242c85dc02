package simulation

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	"countersign.io/countersign/server/calls/rpc"
)

// TestEveryChangeIsGenerated keeps the operations in step with the table of calls.
func TestEveryChangeIsGenerated(t *testing.T) {
	var changing []string
	protoregistry.GlobalFiles.RangeFiles(func(file protoreflect.FileDescriptor) bool {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				method := fmt.Sprintf("/%s/%s", service.FullName(), service.Methods().Get(j).Name())
				if rpc.RowOf(method).Mode == rpc.AuditChange {
					changing = append(changing, method)
				}
			}
		}
		return true
	})
	if len(changing) < 50 {
		t.Fatalf("found only %d changing calls: this test looks in the wrong place", len(changing))
	}
	for _, method := range changing {
		if _, generated := operations[method]; generated == (notGenerated[method] != "") {
			t.Errorf("%s needs either a generator in operations or a reason in notGenerated: "+
				"see docs/dev/RELIABILITY.md", method)
		}
	}
	drawn := plan{Themes: slices.Collect(maps.Keys(themes))}.calls()
	for method := range operations {
		if !slices.Contains(drawn, method) {
			t.Errorf("%s belongs to none of the themes", method)
		}
	}
	for method := range notGenerated {
		if !slices.Contains(changing, method) {
			t.Errorf("%s is in notGenerated, but is no changing call", method)
		}
	}
}

func TestModel(t *testing.T) {
	at := func(second int64) time.Time { return time.Unix(second, 0) }
	m, web := newModel(), subject{"web", "node"}
	entry := entryFact(web.name, "id")
	m.begin(facts{entry: present, web.proof: present}, at(10)).acknowledge(at(11))
	m.begin(facts{entry: ""}, at(15)).refuse()
	m.begin(facts{entry: ""}, at(20)).acknowledge(at(21))
	m.begin(facts{entry: present}, at(30)) // its answer is lost
	if !m.inDoubt(entry) || m.inDoubt(web.proof) {
		t.Error("want doubt about the entry alone")
	}
	m.learn(entry, present, at(40))
	if !m.withdrawn(entry, period{at(19), at(22)}) || m.withdrawn(entry, period{at(21), at(45)}) {
		t.Error("want only what was issued before the deletion withdrawn")
	}
	m.rewind(period{at(25), at(25)}, at(50), "")
	for _, c := range []struct {
		from, to  int64
		may, must bool
	}{
		{1, 9, false, false}, {9, 12, true, false}, {12, 19, true, true}, {22, 29, false, false},
		{31, 39, true, false}, {41, 49, true, true}, {51, 59, false, false},
	} {
		p := period{at(c.from), at(c.to)}
		if may, must := m.mayHave(web, "id", p), m.mustHave(web, "id", p); may != c.may || must != c.must {
			t.Errorf("from %d to %d: may %t and must %t, want %t and %t", c.from, c.to, may, must, c.may, c.must)
		}
	}
}

func TestModelOfRevocations(t *testing.T) {
	at := func(second int64) time.Time { return time.Unix(second, 0) }
	m, fact := newModel(), revocationFact("id")
	m.begin(facts{fact: m.nameRevocation(revocationTerms{made: at(10), blocks: at(30)})}, at(10)).acknowledge(at(11))
	m.begin(facts{fact: ""}, at(60)).acknowledge(at(61))
	for _, c := range []struct {
		issued, from, to int64
		covers, blocks   bool
	}{
		{5, 9, 12, false, false}, {5, 12, 20, true, true}, {15, 16, 20, false, true}, {5, 12, 40, true, false},
		{5, 50, 65, false, false},
	} {
		p := period{at(c.from), at(c.to)}
		if covers, blocks := m.covers(fact, at(c.issued), p), m.mustBlock("id", p); covers != c.covers ||
			blocks != c.blocks {
			t.Errorf("%+v: covers %t, blocks %t", c, covers, blocks)
		}
	}
}

func TestShrinkKeepsOnlyWhatFails(t *testing.T) {
	p := newPlan(1, wholeSchedule)
	steps := slices.Concat(p.Rounds...)
	needed := []step{steps[1], steps[len(steps)-2]}
	p = shrink(p, func(p plan) bool {
		left := slices.Concat(p.Rounds...)
		return slices.Contains(left, needed[0]) && slices.Contains(left, needed[1])
	}, func() bool { return true })
	if got := slices.Concat(p.Rounds...); !slices.Equal(got, needed) {
		t.Errorf("got %v, want %v", got, needed)
	}
}
