package audit

import (
	"slices"

	"countersign.io/countersign/internal/telemetry/redact"
)

// redacted returns the event without the credentials that a caller put into any of its fields. The event's lists belong
// to the caller, so they are copied before a change.
func (e Event) redacted() Event {
	e.Reason, e.Entry, e.Who.ID = redact.String(e.Reason), redact.String(e.Entry), redact.String(e.Who.ID)
	e.Subjects = mapped(e.Subjects, redact.String)
	e.Workload = mapped(e.Workload, redact.String)
	e.Audience = mapped(e.Audience, redact.String)
	e.Details = mapped(e.Details, func(d Detail) Detail { return Detail{redact.String(d.Key), redact.String(d.Value)} })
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
