package admission

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/servertest"
)

func TestJoinReplacesOnlyAnAgentThatIsStillTrusted(t *testing.T) {
	for meanwhile, want := range map[string]error{
		"nothing": nil, "a block": identity.ErrDenied, "a ban": identity.ErrDenied,
	} {
		t.Run(meanwhile, func(t *testing.T) {
			m := servertest.NewMember(t)
			s := New(Config{Self: m.Self, State: m.State, ReadBarrier: m.Cluster.ReadBarrier, RPC: m.RPC})
			requestWithToken := func(id, replaces string) node.Request {
				secret, hash := node.NewSecret()
				m.State.Must(m.State.CreateJoinToken(t.Context(), identity.JoinToken{
					ID: id, Hash: hash, Purpose: identity.JoinAgent, ExpiresAt: m.Now.Add(time.Hour),
					Replaces: replaces,
				}))
				evidence := &nodev1.AttestRequest_Begin_JoinToken{JoinToken: secret}
				return node.Request{Begin: &nodev1.AttestRequest_Begin{Evidence: evidence}}
			}

			old, err := s.attestJoin(t.Context(), requestWithToken("old", ""))
			m.State.Must(err)
			if log := m.Audit.Text(); strings.Contains(log, "replaces") {
				t.Errorf("a first join is recorded as a replacement: %s", log)
			}

			request := requestWithToken("new", old.ID)
			switch meanwhile {
			case "a block":
				block := revocation.Earlier(spiffeid.RequireFromString(old.ID), m.Now, time.Hour, time.Hour)
				_, err = m.State.Revoke(t.Context(), block)
			case "a ban":
				err = m.State.BanAgent(t.Context(), old.ID)
			}
			m.State.Must(err)

			_, err = s.attestJoin(t.Context(), request)
			_, stays := m.State.Agent(old.ID)
			eviction := m.RPC.EventOfPart(t.Context(), adminv1.Admin_EvictAgent_FullMethodName, &adminv1.NameRequest{})
			recorded := len(m.Audit.Find(eviction.Action, audit.OK)) > 0
			if replaced := want == nil; !errors.Is(err, want) || stays == replaced || recorded != replaced {
				t.Errorf("got %v, the old agent stays = %t, and its eviction is recorded = %t; want %v",
					err, stays, recorded, want)
			}
		})
	}
}
