package adminapi

import (
	"slices"
	"testing"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/servertest"
)

type groupOfOne struct{ Cluster }

func (groupOfOne) Members() []peers.MemberStatus {
	return []peers.MemberStatus{{ID: "ca-1", Address: "ca-1:8443"}}
}

func TestTokenHasTheAddressesOfTheConsensusGroup(t *testing.T) {
	m := servertest.NewMember(t)
	s := Service{cfg: Config{State: m.State, Cluster: groupOfOne{}}}
	want := []string{"ca-1:8443"}
	if got := s.tokenAddresses(""); !slices.Equal(got, want) {
		t.Errorf("before the member list is stored, a token has %v, want %v", got, want)
	}

	m.State.Must(m.State.PutMember(t.Context(), identity.Member{ID: "ca-1", Address: "lost:8443"}))
	if got := s.tokenAddresses(""); !slices.Equal(got, want) {
		t.Errorf("with the member list of a backup, a token has %v, want %v", got, want)
	}
}
