package insight

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/entryfields"
)

func TestEveryEntryFieldIsSearched(t *testing.T) {
	entryfields.Observed(t, entryfields.Exempt{
		entryfields.NotSent:                                                 entryfields.NotSentReason,
		"X509TTL JWTTTL ExpiresAt CreatedAt Revision":                       "the search finds names, not times or numbers",
		"Admin AdminRole Downstream KeepDefault AllowChosenNames JWTUnique": "these options name nothing",
		"FederatesWith AdminScope JWTClaims":                                "they name something else than the workload",
	}, func(e *identity.Entry) any {
		var text entryText
		text.add(e)
		return text.text
	})
}
