package accessmodel

import (
	"testing"

	"countersign.io/countersign/identity"
)

// Random seeds seldom meet this case. Members refuse the entry, although it ends together with the wider deny.
func TestExpiringDenyDoesNotReplaceALastingOne(t *testing.T) {
	m := newModel(t, 1)
	m.put(nil, &identity.Intention{From: td + "/ns/shop/sa/web", To: td + "/a", Action: identity.Deny}, false)
	m.put(nil, &identity.Intention{From: td + "/*", To: td + "/a", Action: identity.Deny, ExpiresAt: m.expiry}, false)

	before := len(m.now.keys)
	m.put(nil, &identity.Entry{
		SPIFFEID: td + "/b", Selectors: []identity.Selector{"k8s:cluster:c1", "k8s:ns:shop", "k8s:sa:web"},
		ExpiresAt: m.expiry,
	}, false)
	if len(m.now.keys) != before+1 {
		t.Errorf("there are %d records after %d, want the entry once its refusal is accepted", len(m.now.keys), before)
	}
}
