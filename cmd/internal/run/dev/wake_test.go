package dev

import (
	"context"
	"crypto/rand"
	"fmt"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// fetch asks for a JWT-SVID that the agent cannot have cached.
func (n *installation) fetch() error {
	ctx, cancel := context.WithTimeout(n.Context(), 3*time.Second)
	defer cancel()
	_, err := workloadapi.FetchJWTSVID(ctx, jwtsvid.Params{Audience: rand.Text()},
		workloadapi.WithAddr("unix://"+filepath.Join(n.dir, "agent.sock")))
	return err
}

// agentID waits until the agent serves, and returns its ID.
func (n *installation) agentID(admin adminv1.AdminClient) string {
	n.until(n.fetch)
	res, err := admin.ListAgents(n.Context(), &adminv1.ListRequest{})
	n.must(err)
	if len(res.Agents) != 1 {
		n.Fatalf("agents = %v, want one", res.Agents)
	}
	return res.Agents[0].Id
}

// A long sleep leaves the agent with a spent token and an SVID that no longer counts. A test cannot move the clock of
// its process, so it revokes the SVID, which leaves the same.
func TestAgentReturnsWithoutItsSVID(t *testing.T) {
	n := newInstallation(t)
	conn := n.startDev()
	id := n.agentID(adminv1.NewAdminClient(conn))
	_, err := adminv1.NewRevocationsClient(conn).CreateRevocation(t.Context(),
		&adminv1.CreateRevocationRequest{Agent: id, Reason: "asleep"})
	n.must(err)
	n.until(n.fetch)
}

func TestBannedOrEvictedAgentStaysOut(t *testing.T) {
	refusal := regexp.MustCompile(`with its persistent key.*(is banned|no agent is registered)`)
	for _, action := range []string{"ban", "evict"} {
		t.Run(action, func(t *testing.T) {
			n := newInstallation(t)
			admin := adminv1.NewAdminClient(n.startDev())
			shutOut := admin.BanAgent
			if action == "evict" {
				shutOut = admin.EvictAgent
			}
			_, err := shutOut(t.Context(), &adminv1.NameRequest{Name: n.agentID(admin)})
			n.must(err)
			n.until(func() error {
				if !refusal.MatchString(n.warnings()) {
					return fmt.Errorf("the log has no line that matches %s", refusal)
				}
				return nil
			})
			if n.fetch() == nil {
				t.Error("the agent served an identity, want a refusal")
			}
		})
	}
}
