package authn

import (
	"fmt"

	"countersign.io/countersign/identity"
)

// RoleError denies a call because the admin lacks the role that it needs.
type RoleError struct {
	Call   string
	Need   identity.AdminRole
	Caller string
	Has    identity.AdminRole // the caller's roles, as Verdict.Roles gives them
}

func (e *RoleError) Error() string {
	return fmt.Sprintf("%v: the API call %s needs the role %s, but %s has the role %s",
		identity.RefusedNoRole, e.Call, e.Need, e.Caller, e.Has)
}

func (e *RoleError) Unwrap() error { return identity.RefusedNoRole }
