package admin

import (
	"context"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/callmeta"
)

// listingMember has a peer that never answers, and one that answers after a second. A page has one agent.
type listingMember struct {
	adminv1.UnimplementedAdminServer
	stored, quick, slow []string // the agents' names, as the state and ever more members know them
	old                 bool     // it ignores the wait limit
}

func (m listingMember) ListAgents(ctx context.Context, req *adminv1.ListRequest) (*adminv1.ListAgentsResponse, error) {
	names := m.stored
	if req.Status {
		limit, ok := callmeta.WaitLimit(ctx)
		if !ok || m.old {
			limit = 2 * time.Second
		}
		if req.PageToken == "" {
			time.Sleep(limit)
		}
		names = m.quick
		if limit > time.Second {
			names = m.slow
		}
	}
	i, _ := strconv.Atoi(req.PageToken)
	agent := &adminv1.Agent{Id: string(rune('a' + i)), Name: names[i]}
	if req.Status && agent.Name == "" {
		agent.SilentMembers = []string{"ca-3"}
	}
	res := &adminv1.ListAgentsResponse{Agents: []*adminv1.Agent{agent}}
	if i+1 < len(names) {
		res.NextPageToken = strconv.Itoa(i + 1)
	}
	return res, nil
}

func TestSilentMemberIsAwaitedOnlyIfItMayKnowTheName(t *testing.T) {
	unknown := listingMember{stored: []string{""}, quick: []string{""}, slow: []string{""}}
	twins := listingMember{stored: []string{"web", ""}, quick: []string{"web", ""}, slow: []string{"web", "web"}}
	for name, c := range map[string]struct {
		verb   string
		member listingMember
		want   []string
		within time.Duration
		warns  bool
	}{
		"in the state": {"ban", listingMember{stored: []string{"web", "db"}}, []string{"a"}, 0, false},
		"at another member": {
			"ban", listingMember{stored: []string{""}, quick: []string{"web"}}, []string{"a"}, briefAsk, false,
		},
		"beside an unknown name":        {"ban", twins, []string{"a"}, briefAsk, true},
		"an eviction beside one":        {"evict", twins, []string{"a"}, briefAsk, true},
		"a second one at a slow member": {"show", twins, []string{"a", "b"}, 2 * time.Second, false},
		"perhaps at the silent member":  {"ban", unknown, nil, 2 * time.Second, true},
		"through an older member": {
			"ban", listingMember{stored: []string{""}, slow: []string{""}, old: true}, nil, 2 * time.Second, true,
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
			cmd := cobra.Command{Use: c.verb}
			var said strings.Builder
			cmd.SetErr(&said)
			got, _, err := searchAgents(t.Context(), &cmd, conn, "web")
			if strings.Contains(said.String(), "ca-3 did not answer") != c.warns {
				t.Errorf("%s: printed %q; want the silent member named: %t", name, &said, c.warns)
			}
			if took := time.Since(began); err != nil || !slices.Equal(got, c.want) || took > c.within {
				t.Errorf("%s: %q, %v after %v; want %q within %v", name, got, err, took, c.want, c.within)
			}
			cmd.Flags().Bool("strict", true, "")
			_, _, err = searchAgents(t.Context(), &cmd, conn, "web")
			refuses := c.warns && len(c.want) > 0
			if (err != nil) != refuses {
				t.Errorf("%s: --strict gives %v; want a refusal: %t", name, err, refuses)
			}
		})
	}
}

func TestNameMeansTheRenewedCertificate(t *testing.T) {
	certified := []string{"agent:x509-cn:db-1"}
	for _, row := range []struct {
		state     string
		selectors []string
		want      []string
		settled   bool
	}{
		{"away", certified, []string{"new"}, true},
		{"connected", certified, []string{"old", "new"}, true},
		{"away", nil, []string{"old", "new"}, true},
		{"unknown", certified, []string{"new"}, false},
		{"", certified, []string{"new"}, false}, // the other members were not asked yet
	} {
		old := &adminv1.Agent{Id: "old", Name: "db-1", Revision: 1, Selectors: row.selectors}
		old.State, old.Connected = row.state, row.state == "connected"
		renewed := &adminv1.Agent{Id: "new", Name: "db-1", Revision: 2, Selectors: certified}
		got, settled := matchAgents([]*adminv1.Agent{old, renewed}, "db-1")
		if !slices.Equal(got, row.want) || settled != row.settled {
			t.Errorf("beside %v: got %q (settled: %t), want %q (%t)", old, got, settled, row.want, row.settled)
		}
	}
}
