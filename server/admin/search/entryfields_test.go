package search

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/identitytest/entryfields"
)

func TestEveryEntryFieldIsSearched(t *testing.T) {
	entryfields.Observed(t, entryfields.Exempt{
		entryfields.NotSent:                                                 entryfields.NotSentReason,
		"X509TTL JWTTTL ExpiresAt CreatedAt Revision":                       "times and numbers are no names",
		"Admin AdminRole Downstream KeepDefault AllowChosenNames JWTUnique": "these options name nothing",
		"FederatesWith AdminScope JWTClaims":                                "they do not name the workload",
	}, func(e *identity.Entry) any {
		var text entryText
		text.add(e)
		return text.text
	})
}
