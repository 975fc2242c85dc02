package admin

import (
	"context"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/server/peers"
)

// listingMember has a peer that never answers, and one that answers after a second.
type listingMember struct {
	adminv1.UnimplementedAdminServer
	stored, quick, slow []string // the agents' names, as the state and ever more members know them
}

func (m listingMember) ListAgents(ctx context.Context, req *adminv1.ListRequest) (*adminv1.ListAgentsResponse, error) {
	names, began := m.stored, time.Now()
	if req.Status {
		ctx, cancel := peers.WithinDeadline(ctx, 2*time.Second)
		defer cancel()
		<-ctx.Done()
		names = m.quick
		if time.Since(began) > time.Second {
			names = m.slow
		}
	}
	res := &adminv1.ListAgentsResponse{}
	for i, name := range names {
		agent := &adminv1.Agent{Id: string(rune('a' + i)), Name: name}
		if req.Status && name == "" {
			agent.SilentMembers = []string{"ca-3"}
		}
		res.Agents = append(res.Agents, agent)
	}
	return res, nil
}

func TestSilentMemberIsAwaitedOnlyIfItMayKnowTheName(t *testing.T) {
	for name, c := range map[string]struct {
		member listingMember
		want   []string
		within time.Duration
		warns  bool
	}{
		"in the state": {listingMember{stored: []string{"web", "db"}}, []string{"a"}, 0, false},
		"at another member": {
			listingMember{stored: []string{""}, quick: []string{"web"}}, []string{"a"}, briefAsk, false,
		},
		"perhaps at the silent member": {
			listingMember{stored: []string{""}, quick: []string{""}, slow: []string{""}}, nil, 2 * time.Second, true,
		},
		"a second one at a slow member": {
			listingMember{stored: []string{"web", ""}, quick: []string{"web", ""}, slow: []string{"web", "web"}},
			[]string{"a", "b"}, 2 * time.Second, false,
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			l, s := bufconn.Listen(1<<16), grpc.NewServer()
			adminv1.RegisterAdminServer(s, c.member)
			go s.Serve(l)
			defer s.Stop()
			conn, err := grpc.NewClient("passthrough:member", grpc.WithTransportCredentials(insecure.NewCredentials()),
				grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
					return l.DialContext(ctx)
				}))
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			began := time.Now()
			var cmd cobra.Command
			var said strings.Builder
			cmd.SetErr(&said)
			got, _, err := wholeAgentNames(&cmd).page(t.Context(), conn, "web", "")
			if strings.Contains(said.String(), "ca-3 did not answer") != c.warns {
				t.Errorf("%s: printed %q; want the silent member named: %t", name, &said, c.warns)
			}
			if took := time.Since(began); err != nil || !slices.Equal(got, c.want) || took > c.within {
				t.Errorf("%s: %q, %v after %v; want %q within %v", name, got, err, took, c.want, c.within)
			}
		})
	}
}
