package member

import "countersign.io/countersign/internal/authn"

// Without the index, package authn falls back to scanning all agents and entries at an admin's every call.
var _ authn.Index = replicatedState{}
