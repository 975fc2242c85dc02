package rpc

import (
	"errors"
	"testing"

	"countersign.io/countersign/api/errcode"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
)

// The console tells the two refusals apart by their code, and advises a wider role only for the second.
func TestOnlyARefusalForTheScopeSaysAllTeams(t *testing.T) {
	reader := authn.Verdict{Scoped: []authn.ScopedRole{{Role: identity.AdminReader, Scope: &identity.Scope{Name: "a"}}}}
	for need, want := range map[identity.AdminRole]bool{identity.AdminReader: true, identity.AdminOperator: false} {
		_, err := new(Server).limitOf(reader, Caller{}, "ListAgents", need)
		if !errors.Is(err, identity.ErrDenied) || errors.Is(err, errcode.ErrClusterWideCall) != want {
			t.Fatalf("a call for the role %s: got %v, want a denial, and as a cluster-wide call: %t", need, err, want)
		}
	}
}
