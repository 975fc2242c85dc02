package write

import (
	"iter"

	"countersign.io/countersign/audit"
)

// The audit log has one queue for all calls, which rejects what does not fit. So a batch must leave room for the
// records of other calls, however large the changed records are.
const (
	batchEvents = 250
	batchBytes  = 512 << 10 // of details, which are all that can be large
)

// AuditBatches divides the events of a transaction into the parts that are recorded at once.
func AuditBatches(events []audit.Event) iter.Seq[[]audit.Event] {
	return func(yield func([]audit.Event) bool) {
		for rest := events; len(rest) > 0; {
			n, size := 0, 0
			for n < min(len(rest), batchEvents) && size < batchBytes {
				for _, d := range rest[n].Details {
					size += len(d.Value)
				}
				n++
			}

			if !yield(rest[:n:n]) {
				return
			}
			rest = rest[n:]
		}
	}
}
