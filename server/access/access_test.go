package access

import (
	"errors"
	"strings"
	"testing"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/servertest"
)

// TestEvictedAgentIsToldWhatToDo: the advice depends on how the agent joined.
func TestEvictedAgentIsToldWhatToDo(t *testing.T) {
	for id, token := range map[string]bool{
		"/countersign/agent/join/1": true, "/countersign/agent/kube/c1/node-1": false,
	} {
		a := identity.Agent{ID: "spiffe://example.org" + id}
		err := authn.GoneError(&a)
		if !errors.Is(err, identity.ErrDenied) || !strings.Contains(err.Error(), "must attest again") ||
			strings.Contains(err.Error(), "join_token_file") != token {
			t.Errorf("%s: %v", id, err)
		}
	}
}

func noneIsLoose(*identity.Entry) string { return "" }

func TestConfiguredAdminsAreChecked(t *testing.T) {
	for id, role := range map[string]identity.AdminRole{
		"spiffe://example.org/countersign/member/m1": identity.AdminReader,
		"spiffe://other.org/x":                       identity.AdminReader,
		"spiffe://example.org":                       identity.AdminReader,
		"spiffe://example.org/x":                     "root",
	} {
		c := Config{
			Self:       peers.Self{TrustDomain: spiffeid.RequireTrustDomainFromString("example.org")},
			AdminRoles: map[spiffeid.ID]identity.AdminRole{spiffeid.RequireFromString(id): role},
		}
		if err := c.checkAdmins(); !errors.Is(err, identity.ErrInvalid) {
			t.Errorf("%s as %s: %v", id, role, err)
		}
	}
}

func TestBannedAndUnknownAgentsAreNotServed(t *testing.T) {
	m := servertest.NewMember(t)
	s, err := New(Config{Self: m.Self, State: m.State, Cluster: m.Cluster.View()})
	m.State.Must(err)
	good, banned := m.Node("good"), m.Node("banned")
	m.State.Must(m.State.BanAgent(t.Context(), banned.ID))
	for id, want := range map[string]error{
		good.ID: nil, banned.ID: identity.ErrDenied, good.ID + "x": identity.ErrDenied,
	} {
		if err := s.CheckServed(id); !errors.Is(err, want) {
			t.Errorf("%s: %v, want %v", id, err, want)
		}
	}
	if all := s.ActiveAgents(); len(all) != 1 || all[0].ID != good.ID {
		t.Errorf("active: %+v", all)
	}
}
