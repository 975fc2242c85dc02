//go:build integration

package faults

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc/metadata"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/integration/cluster"
	"countersign.io/countersign/integration/internal/harness"
	"countersign.io/countersign/server/calls/rpc"
)

// TestFaultMemberThatLags has the entry of a running workload replaced while one member is cut off from the others.
// Then the agent can reach only that member, which still has the old entry and not the new one. The workload keeps its
// SVID.
func TestFaultMemberThatLags(t *testing.T) {
	f := newFaultWorld(t, 5*time.Minute, "", nil)
	leader, others := f.roles()
	lags, rest := others[0], []*cluster.Member{leader, others[1]}
	both := func(do func(from, to string) error, a string, b ...*cluster.Member) {
		t.Helper()
		for _, m := range b {
			for _, err := range []error{do(a, m.Name), do(m.Name, a)} {
				if err != nil {
					t.Fatal(err)
				}
			}
		}
	}
	is := func(id string) error {
		ctx, cancel := context.WithTimeout(f.Ctx, 20*time.Second)
		defer cancel()
		got, err := workloadapi.FetchX509SVID(ctx, workloadapi.WithAddr(f.agent.Endpoint()))
		if err == nil && got.ID.Path() != id {
			err = fmt.Errorf("the workload is %s, want %s", got.ID, id)
		}
		return err
	}
	serves := func(m *cluster.Member) error { // whether the agent is connected to m
		ctx := metadata.AppendToOutgoingContext(f.Ctx, rpc.MetadataStale, "true")
		list, err := f.admins[m.Name].ListAgents(ctx, &adminv1.ListRequest{})
		if err == nil && !slices.ContainsFunc(list.Agents, func(a *adminv1.Agent) bool { return a.Connected }) {
			err = errors.New("it is not")
		}
		return err
	}
	admin := func(args ...string) string {
		t.Helper()
		out, err := leader.Admin(f.Ctx, f.Bin, args...)
		if err != nil {
			t.Fatal(err)
		}
		return out
	}
	// The agent is at another member, and both are cut off from the one that lags.
	both(f.Net.Cut, "", lags)
	both(f.Net.Cut, lags.Name, rest...)
	var entries struct {
		Entries []struct {
			ID       string
			SPIFFEID string `json:"spiffe_id"`
		}
	}
	harness.ParseJSON(t, admin("entry", "list", "-o", "json"), &entries)
	admin(append([]string{"entry", "create", "--id", "spiffe://" + harness.TrustDomain + "/renamed"},
		harness.UIDSelectors()...)...)
	for _, e := range entries.Entries {
		if strings.HasSuffix(e.SPIFFEID, "/me") {
			admin("entry", "delete", e.ID)
		}
	}
	f.Eventually("the workload has its new name", func() error { return is("/renamed") })

	both(f.Net.Mend, "", lags)
	both(f.Net.Cut, "", rest...)
	f.Eventually("the agent is at the member that lags", func() error { return serves(lags) })
	for end := time.Now().Add(5 * time.Second); time.Now().Before(end) && harness.Pause(f.Ctx, 50*time.Millisecond); {
		if err := is("/renamed"); err != nil {
			t.Fatal(err)
		}
	}
	both(f.Net.Cut, "", lags)
	both(f.Net.Mend, "", rest[0])
	f.Eventually("the agent has found one that does not lag", func() error {
		return errors.Join(serves(rest[0]), is("/renamed"))
	})
}
