package issuance

import (
	"testing"

	"countersign.io/countersign/identity"
)

// A member of the next release must recognise the tags in SVIDs that this one signed.
func TestBasisTagsStay(t *testing.T) {
	if got := tagOf("prod", "node-1"); got != 0xb9468f76 {
		t.Errorf("a node's tag is %x", got)
	}
	e := &identity.Entry{ID: "e1", SPIFFEID: "spiffe://example.org/web", Selectors: []identity.Selector{"k8s:ns:shop"}}
	if got := entryTag(e); got != 0x0964c9 {
		t.Errorf("an entry's tag is %x", got)
	}
}
