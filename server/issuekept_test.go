package server

import (
	"context"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/keptcall"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/server/servertest"
)

// callCounter counts the requests that did not go on a stream.
type callCounter struct {
	*grpc.ClientConn
	calls int
}

func (c *callCounter) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	c.calls++
	return c.ClientConn.Invoke(ctx, method, req, resp, opts...)
}

func TestKeptIssuanceIsCheckedOneByOne(t *testing.T) {
	w := newWorld(t).start(t)
	node, cert := w.agent(t, "host", "")
	w.createEntry(t, &adminv1.Entry{
		Selectors: []string{"agent:id:" + node.ID, "unix:uid:1"}, SpiffeId: w.td.IDString() + "/web",
	})
	ctx, conn := servertest.Context(t), &callCounter{ClientConn: w.dial(t, cert)}
	c := new(keptcall.Client).Workload(conn)
	_, key := servertest.NewKey(t)
	x509 := func(uid int) (*workloadv1.IssueX509Response, error) {
		return c.IssueX509(ctx, &workloadv1.IssueX509Request{
			Requests: []*workloadv1.X509Request{{Evidence: uidEvidence(uid), PublicKey: key}},
		})
	}
	jwt := func(uid int) (*workloadv1.IssueJWTResponse, error) {
		return c.IssueJWT(ctx, &workloadv1.IssueJWTRequest{Evidence: uidEvidence(uid), Audience: []string{"a"}})
	}
	const rounds = 4
	for range rounds {
		resp, err := x509(1)
		w.state.Must(err)
		w.verify(t, resp.Results[0].Svids[0], resp.IssuerChain)
		if resp, err := x509(2); err != nil || codes.Code(resp.Results[0].Error.GetCode()) != codes.PermissionDenied {
			t.Fatalf("without an entry: %v, %v", resp, err)
		}
		servertest.WantCode(t, servertest.ErrOf(jwt(2)), codes.PermissionDenied, "no entry")
		if resp, err := jwt(1); len(resp.GetSvids()) != 1 {
			t.Fatalf("%v, %v", resp, err)
		}
	}
	requests := map[string]bool{}
	for _, e := range append(w.audit.Find(audit.IssueX509, audit.OK), w.audit.Find(audit.IssueJWT, audit.OK)...) {
		requests[e.RequestID] = true
	}
	if len(requests) != 2*rounds || conn.calls > 2*rounds {
		t.Errorf("%d requests are on record, and %d were calls", len(requests), conn.calls)
	}

	w.state.Must(servertest.ErrOf(w.admin(t).BanAgent(ctx, &adminv1.NameRequest{Name: node.ID})))
	servertest.WantCode(t, servertest.ErrOf(x509(1)), codes.PermissionDenied, "banned")
	servertest.WantCode(t, servertest.ErrOf(jwt(1)), codes.PermissionDenied, "banned")

	guest := workloadv1.NewWorkloadClient(w.dial(t, nil))
	certificates, err := guest.StreamX509(ctx)
	w.state.Must(err)
	servertest.WantCode(t, servertest.ErrOf(certificates.Recv()), codes.Unauthenticated)
	tokens, err := guest.StreamJWT(ctx)
	w.state.Must(err)
	servertest.WantCode(t, servertest.ErrOf(tokens.Recv()), codes.Unauthenticated)
}
