package store

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/testing/entryfields"
)

// An older member stops at a field that it does not know, so each later field must need a level.
func TestEveryLaterEntryFieldNeedsALevel(t *testing.T) {
	entryfields.Observed(t, entryfields.Exempt{
		"ID Selectors SPIFFEID X509TTL JWTTTL DNSNames Hint FederatesWith Admin " +
			"ExpiresAt CreatedAt Revision": "level 1 has them",
	}, func(e *identity.Entry) any { return levelOfEntry(e) })
}
