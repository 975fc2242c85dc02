package revocation

import "context"

// The released interfaces of an agent and a proxy cannot gain these methods, so their users look for them at run time.
// Our programs convert what they pass to an interface that has them. The build then fails if one is missing or hidden.

// Source is an agent that knows the revoked SVIDs.
type Source interface {
	Revocations(context.Context) (*Set, error)
}

// Enforcer is a proxy that refuses revoked SVIDs.
type Enforcer interface {
	SetRevocations(*Set)
}
