package effects

import (
	"strings"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/identitytest/entryfields"
	"countersign.io/countersign/store"
)

// The preview of an update must say what the workloads gain or lose by it.
func TestEveryEntryFieldHasItsEffect(t *testing.T) {
	w := newWorld(t, store.Level)
	entryfields.Noticed(t, entryfields.Exempt{
		entryfields.NotSent:        entryfields.NotSentReason,
		"ID CreatedAt Revision":    "an update cannot change them",
		"X509TTL JWTTTL JWTUnique": "the workloads keep their names and rights",
		"ManagedBy":                "it decides who edits the entry, not what the workloads get",
	}, func(before, after *identity.Entry) bool {
		effects := func(next *identity.Entry) string {
			p := w.newPlan()
			p.detailed, p.whole = true, true
			p.updateEntry(before, next)
			return p.Response().String()
		}
		return effects(after) != effects(before)
	})
}

func TestChangedHintIsDescribedWithoutAWarning(t *testing.T) {
	p := newWorld(t, store.Level).newPlan()
	p.detailed = true
	p.updateEntry(&identity.Entry{Hint: "internal"}, &identity.Entry{Hint: "external"})

	got := p.Response()
	gains, losses := strings.Join(got.Gains, "\n"), strings.Join(got.Losses, "\n")
	if !strings.Contains(gains, `"external"`) || !strings.Contains(losses, `"internal"`) || len(got.Warnings) > 0 {
		t.Errorf("got %v, want the gain of the new hint, the loss of the old one, and no warning", got)
	}
}
