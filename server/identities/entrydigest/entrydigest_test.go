package entrydigest

import (
	"fmt"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/identitytest/entryfields"
)

// A new field of an entry fails this test until it is either in the digest or listed as harmless.
func TestEveryFieldIsJudged(t *testing.T) {
	entryfields.Observed(t, entryfields.Exempt{
		"ID CreatedAt Revision": "the digest compares two revisions of one entry",
		"Selectors":             "a member matches the workload against the new selectors itself",
		"X509TTL JWTTTL":        "a lifetime is neither a name nor a right",
		"ManagedBy":             "it decides who edits the entry, not what the workloads get",
		"AllowChosenNames":      "it only lets the entry be stored, and the names are in the digest",
	}, func(e *identity.Entry) any { return Of(e) })
}

func TestDigestStays(t *testing.T) {
	e := &identity.Entry{
		SPIFFEID: "spiffe://example.org/web", Hint: "h", DNSNames: []string{"a", "b"}, JWTClaims: []string{"c=d"},
		ExpiresAt: time.Unix(2000000000, 5), Admin: true, Generation: 3, PowerGeneration: 4,
	}
	const want = "b79af1cc59c1a45e100596721608fcc3d9955f660838860ac2e87d45eb7b6967"
	if got := fmt.Sprintf("%x", Of(e)); got != want {
		t.Errorf("digest = %s, want %s, which agents have from other releases", got, want)
	}
}
