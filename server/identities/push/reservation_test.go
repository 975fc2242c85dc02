package push

import (
	"testing"
	"testing/synctest"

	"countersign.io/countersign/identity"
)

// An entry with power takes its ID from the workloads of other entries, and its end gives that back.
func TestReservedIDConcernsOtherEntries(t *testing.T) {
	entry := func(id string, role identity.AdminRole, downstream bool) *identity.Entry {
		return &identity.Entry{
			ID: "other", SPIFFEID: id, AdminRole: role, Downstream: downstream,
			Selectors: []identity.Selector{"k8s:ns:other"},
		}
	}
	plain, reader := entry("a", "", false), entry("a", identity.AdminReader, false)
	for name, c := range map[string]struct {
		old, next *identity.Entry
		told      bool
	}{
		"a new admin":          {nil, reader, true},
		"a deleted admin":      {reader, nil, true},
		"a first role":         {plain, reader, true},
		"a higher role":        {reader, entry("a", identity.AdminSecurity, false), true},
		"another ID":           {reader, entry("b", identity.AdminReader, false), true},
		"a downstream cluster": {plain, entry("a", "", true), true},
		"the same role":        {reader, reader, false},
		"no power":             {nil, plain, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				crowd := newCrowd(t, 0, 0)
				delete(crowd.entries, "one") // the hub notices that only if it looks at the workload
				crowd.h.Apply([]identity.Change{{OldEntry: c.old, NewEntry: c.next}})
				if told := len(crowd.lone.takeMail().changed) > 0; told != c.told {
					t.Errorf("the workload of another entry was told: %t, want %t", told, c.told)
				}
			})
		})
	}
}
