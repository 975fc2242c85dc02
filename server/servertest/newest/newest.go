// Package newest makes test fixtures at the newest level, which is what users run. A test of an older level says so
// with State.ForceLevel.
package newest

import (
	"testing"

	"countersign.io/countersign/server/servertest"
)

// Member is servertest.NewMember.
func Member(t testing.TB) *servertest.Member {
	t.Helper()
	return servertest.NewMember(t)
}
