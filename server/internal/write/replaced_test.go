package write

import (
	"testing"

	"countersign.io/countersign/audit"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/store/featurelevel"
)

type stateAtLevel struct {
	State
	level uint32
}

func (s stateAtLevel) Level() uint32 { return s.level }

func TestNoVersionsWhileAnOlderMemberMayRun(t *testing.T) {
	c := new(Kind[secret.Policy]).Change(&secret.Policy{Prefix: "a/"}, &secret.Policy{Prefix: "a/", Deny: true})
	for level, want := range map[uint32]bool{featurelevel.AuditVersions - 1: false, featurelevel.AuditVersions: true} {
		d := New(stateAtLevel{level: level}, Config{}).Describe(c)
		if (d.Get(audit.BeforeKey) != "") != want || (d.Get(audit.AfterKey) != "") != want {
			t.Errorf("at level %d the details are %q, want versions: %t", level, d, want)
		}
	}
}
