package issuance

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/servertest"
)

func TestBatchOfJWTRequests(t *testing.T) {
	for name, row := range map[string]struct {
		who      rpc.Kind
		requests int
		last     string // the audience of the last request
		want     error
		answered int
	}{
		"three requests":         {rpc.Agent, 3, "last", nil, 3},
		"more tokens than fit":   {rpc.Agent, identity.MaxBatch, "last", nil, rpc.MaxIdentities / 2},
		"too many requests":      {rpc.Agent, identity.MaxBatch + 1, "last", identity.ErrInvalid, 0},
		"an empty audience":      {rpc.Agent, 3, "", identity.ErrInvalid, 0},
		"a caller without agent": {rpc.Guest, 2, "last", identity.ErrInvalid, 0},
	} {
		t.Run(name, func(t *testing.T) {
			m := servertest.NewMember(t).WithAuthorities()
			keep := func(map[string]time.Time) error { return nil }
			s := New(Config{
				Self: m.Self, State: m.State, CA: m.CA, RPC: m.RPC, Audit: m.Audit, Access: allowAll{m.State},
				Ready: m.Ready, Ledger: livesvids.NewLedger(livesvids.Config{Now: m.Self.Now, Keep: keep}),
			})
			agent := m.Node("a")
			for _, id := range []string{"one", "two"} {
				m.State.Must(servertest.ErrOf(m.State.CreateEntry(t.Context(), m.Now, identity.Entry{
					ID: id, SPIFFEID: "spiffe://example.org/" + id, JWTUnique: true,
					Selectors: []identity.Selector{"agent:kind:join_token", "unix:uid:7"},
				})))
			}

			var audiences [][]string
			for i := range row.requests - 1 {
				audiences = append(audiences, []string{fmt.Sprint("audience", i)})
			}
			audiences = append(audiences, []string{row.last})
			req := &workloadv1.IssueJWTRequest{
				Evidence: &workloadv1.Evidence{Selectors: []string{"unix:uid:7"}}, Audience: audiences[0],
			}
			for _, audience := range audiences[1:] {
				req.More = append(req.More, &workloadv1.IssueJWTRequest_More{Audience: audience})
			}

			ctx := rpc.WithCall(t.Context(), rpc.Call{Caller: rpc.Caller{Kind: row.who}, Agent: &agent})
			resp, err := s.IssueJWT(ctx, req)
			svids := resp.GetSvids()
			for _, more := range resp.GetMore() {
				svids = append(svids, more.Svids...)
			}
			records := m.Audit.Find(audit.IssueJWT, audit.OK)
			if !errors.Is(err, row.want) || len(svids) != 2*row.answered || len(records) != len(svids) {
				t.Fatalf("got %d tokens, %d records and the error %v, want %d of each and %v",
					len(svids), len(records), err, 2*row.answered, row.want)
			}

			ids := map[any]bool{}
			for i, svid := range svids {
				want := audiences[i/2]
				got, err := jwtsvid.ParseInsecure(svid.Token, want)
				if err != nil {
					t.Fatalf("token %d is not for the audience %q: %v", i, want, err)
				}
				e, id := records[i], got.Claims["jti"]
				if !slices.Equal(e.Audience, want) || e.Details.Get("jti") != id || ids[id] {
					t.Errorf("token %d has the jti %v and the record %+v, want a new jti and its own record", i, id, e)
				}
				ids[id] = true
			}
		})
	}
}
