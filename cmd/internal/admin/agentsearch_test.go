package admin

import (
	"context"
	"net"
	"slices"
	"testing"
	"testing/synctest"
	"time"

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
		res.Agents = append(res.Agents, &adminv1.Agent{Id: string(rune('a' + i)), Name: name})
	}
	return res, nil
}

func TestSilentMemberIsAwaitedOnlyIfItMayKnowTheName(t *testing.T) {
	for name, c := range map[string]struct {
		member listingMember
		want   []string
		within time.Duration
	}{
		"in the state":      {listingMember{stored: []string{"web", "db"}}, []string{"a"}, 0},
		"at another member": {listingMember{stored: []string{""}, quick: []string{"web"}}, []string{"a"}, briefAsk},
		"a second one at a slow member": {
			listingMember{stored: []string{"web", ""}, quick: []string{"web", ""}, slow: []string{"web", "web"}},
			[]string{"a", "b"}, 2 * time.Second,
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
			got, _, err := agentsNamed(t.Context(), conn, "web", "")
			if took := time.Since(began); err != nil || !slices.Equal(got, c.want) || took > c.within {
				t.Errorf("%s: %q, %v after %v; want %q within %v", name, got, err, took, c.want, c.within)
			}
		})
	}
}
