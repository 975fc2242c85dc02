// Package newest makes test fixtures at the newest level, which is what users run. Those of package servertest are
// released, and keep their level. A test of an older level says so with State.ForceLevel.
package newest

import (
	"testing"

	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/store"
)

// Member is servertest.NewMember at the newest level.
func Member(t testing.TB) *servertest.Member {
	t.Helper()
	m := servertest.NewMember(t)
	m.Self.Level = store.Level
	m.State.ForceLevel(store.Level)
	return m
}
