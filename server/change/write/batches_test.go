package write

import (
	"slices"
	"strings"
	"testing"

	"countersign.io/countersign/audit"
)

func TestAuditBatches(t *testing.T) {
	for _, c := range []struct {
		events, bytesEach int
		want              []int
	}{
		{0, 0, nil},
		{batchEvents + 1, 100, []int{batchEvents, 1}},
		{9, batchBytes / 4, []int{4, 4, 1}},
		{2, 2 * batchBytes, []int{1, 1}},
	} {
		e := audit.Event{Details: audit.Details{{Key: audit.AfterKey, Value: strings.Repeat("x", c.bytesEach)}}}
		var got []int
		for batch := range AuditBatches(slices.Repeat([]audit.Event{e}, c.events)) {
			got = append(got, len(batch))
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%d events of %d bytes are in batches of %v, want %v", c.events, c.bytesEach, got, c.want)
		}
	}
}
