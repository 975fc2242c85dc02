package write

import (
	"testing"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/secrets/secret"
)

func TestChangeIsDescribedWithBothVersions(t *testing.T) {
	c := new(Kind[secret.Policy]).Change(&secret.Policy{Prefix: "a/"}, &secret.Policy{Prefix: "a/", Deny: true})
	d := New(nil, Config{}).Describe(c)
	if before, after := d.Get(audit.BeforeKey), d.Get(audit.AfterKey); before == "" || after == "" || before == after {
		t.Errorf("the details are %q, want two different versions", d)
	}
}
