package operator

import (
	"slices"
	"testing"

	"countersign.io/countersign/server/peers"
)

type storedAddresses struct {
	Push
	addresses []string
}

func (s storedAddresses) Addresses() []string { return s.addresses }

type groupOfOne struct{ Cluster }

func (groupOfOne) Members() []peers.MemberStatus {
	return []peers.MemberStatus{{ID: "ca-1", Address: "ca-1:8443"}}
}

func TestTokenHasAnAddressBeforeTheMemberListIsStored(t *testing.T) {
	for _, c := range []struct{ stored, want []string }{
		{nil, []string{"ca-1:8443"}},
		{[]string{"ca-2:8443"}, []string{"ca-2:8443"}},
	} {
		s := Service{cfg: Config{Push: storedAddresses{addresses: c.stored}, Cluster: groupOfOne{}}}
		if got := s.tokenAddresses(); !slices.Equal(got, c.want) {
			t.Errorf("with the stored addresses %v, a token has %v, want %v", c.stored, got, c.want)
		}
	}
}
