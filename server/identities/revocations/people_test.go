package revocations

import (
	"errors"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/audit/logsearch"
)

func TestSharedNameLiftsNoBlockIfLoginsAreMissing(t *testing.T) {
	td := spiffeid.RequireTrustDomainFromString("example.org")
	login := func(subject string) audit.Event {
		return audit.Event{
			Time: time.Now(), Action: audit.IssuePerson, Outcome: audit.OK,
			Subjects: []string{td.IDString() + "/" + identity.ReservedPath + "/person/company/ops/" + subject},
		}
	}
	logs := logsWith([]audit.Event{login("blocked"), login("stranger")})
	logs.TrustDomain, logs.Now = td, time.Now
	people, _ := logs.People(t.Context(), logsearch.Brief)
	if len(people) != 2 {
		t.Fatalf("found %d people, want both", len(people))
	}

	r, gaps := &revocation.Record{People: []string{people[0].Key}}, []string{"the search timed out"}
	if err := checkNotPastName(r, "ops", people, gaps); !errors.Is(err, identity.ErrPrecondition) {
		t.Errorf("with a stranger and a gap, got %v, want a refusal", err)
	}
	if err := checkNotPastName(r, "ops", people, nil); err != nil {
		t.Errorf("without a gap: %v", err)
	}
	if err := checkNotPastName(r, "ops", people[:1], gaps); err != nil {
		t.Errorf("without a stranger: %v", err)
	}
}
