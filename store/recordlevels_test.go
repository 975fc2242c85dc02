package store

import (
	"errors"
	"testing"

	"countersign.io/countersign/identity"
)

// An old log must replay to the same state, so a record stays refused below the level that has added it.
func TestRecordsNeedTheirLevel(t *testing.T) {
	for name, c := range map[string]struct {
		level uint32
		edit  func(*identity.Entry)
	}{
		"a container":           {level4, func(e *identity.Entry) { e.Selectors = sel("docker:label:app:web") }},
		"a supplementary group": {level4, func(e *identity.Entry) { e.Selectors = sel("unix:supplementary_gid:27") }},
		"a pod's container":     {level4, func(e *identity.Entry) { e.Selectors = sel("k8s:container-name:a") }},
		"an agent's label":      {level4, func(e *identity.Entry) { e.Selectors = sel("agent:label:role:web") }},
		"an identity provider":  {level4, func(e *identity.Entry) { e.Selectors = sel("idp:name:ci") }},
		"the role on-call":      {level4, func(e *identity.Entry) { e.AdminRole = identity.AdminOnCall }},
		"JWT claims":            {level4, func(e *identity.Entry) { e.JWTClaims = []string{"a=b"} }},
		"unique JWTs":           {level4, func(e *identity.Entry) { e.JWTUnique = true }},
		"a role in a scope": {level5, func(e *identity.Entry) {
			e.AdminRole, e.AdminScope = identity.AdminOperator, "shop"
		}},
	} {
		e := &identity.Entry{ID: "a", SPIFFEID: td.IDString() + "/a", Selectors: sel("k8s:ns:a")}
		c.edit(e)
		if err := (&applier{level: c.level - 1}).checkEntryLevel(e); !errors.Is(err, identity.ErrPrecondition) {
			t.Errorf("%s below level %d: got %v, want a refusal", name, c.level, err)
		}
		if err := (&applier{level: c.level}).checkEntryLevel(e); err != nil {
			t.Errorf("%s at level %d: %v", name, c.level, err)
		}
	}
}
