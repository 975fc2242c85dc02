package audit

import (
	"slices"

	"countersign.io/countersign/internal/telemetry/redact"
)

// redactor remembers which texts of the previous event had no credential. The events of a batch repeat their caller and
// most other texts, which then need no second search.
type redactor struct {
	clean [16]string // by their position in the event
	next  int
}

// text returns redact.String(s).
func (r *redactor) text(s string) string {
	clean := &r.clean[r.next%len(r.clean)]
	r.next++
	if s == *clean {
		return s
	}
	out := redact.String(s)
	if out == s {
		*clean = s
	}
	return out
}

// redacted returns the event without the credentials that a caller put into any of its fields. The event's lists belong
// to the caller, so they are copied before a change.
func (r *redactor) redacted(e Event) Event {
	r.next = 0
	e.Reason, e.Entry, e.Who.ID = r.text(e.Reason), r.text(e.Entry), r.text(e.Who.ID)
	e.Subjects = mapped(e.Subjects, r.text)
	e.Workload = mapped(e.Workload, r.text)
	e.Audience = mapped(e.Audience, r.text)
	e.Details = mapped(e.Details, func(d Detail) Detail { return Detail{r.text(d.Key), r.text(d.Value)} })
	return e
}

// mapped applies f to each element. It returns the list itself if that changes nothing.
func mapped[T comparable](list []T, f func(T) T) []T {
	copied := false
	for i, old := range list {
		if next := f(old); next != old {
			if !copied {
				list, copied = slices.Clone(list), true
			}
			list[i] = next
		}
	}
	return list
}
