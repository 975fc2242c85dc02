package finding

import (
	"strconv"
	"testing"

	"countersign.io/countersign/server/checkup"
)

// The subject decides who sees a finding, so that of an omitted finding must not end up on the last listed one.
func TestEachFindingKeepsItsOwnSubject(t *testing.T) {
	var x checkup.Report
	for i := range checkup.MaxFindings + 1 {
		x.Add(checkup.Warning, strconv.Itoa(i), "", "")
		SetSubject(&x, Entry, strconv.Itoa(i))
	}
	for _, f := range x.Findings {
		if f.Subject.GetKind() != Entry || f.Subject.GetKey() != f.Where {
			t.Errorf("finding %s has the subject %v, want entry %[1]s", f.Where, f.Subject)
		}
	}
}
