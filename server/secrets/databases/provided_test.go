package databases

import (
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/secrets"
)

func TestProvidersNextTokenHoldsTheLease(t *testing.T) {
	token := func(sid, sub, since identity.Selector) []identity.Selector {
		return []identity.Selector{
			"idp:claim:sid:" + sid, "idp:claim:sub:" + sub, "idp:name:ci", "idp:registration:" + since,
		}
	}
	l := &secret.Lease{Identity: "id", Selectors: token("1", "job", "7")}
	by := func(sel []identity.Selector) bool {
		return holds(secrets.Principal{IDs: []string{"id"}, Selectors: sel}, l)
	}
	if !by(token("2", "job", "7")) || by(token("1", "other", "7")) || by(token("1", "job", "8")) {
		t.Error("want the lease to belong to its subject and registration, whatever the other claims")
	}
}
