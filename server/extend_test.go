package server

import (
	"crypto/tls"
	"fmt"
	"testing"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	adminv1 "countersign.io/countersign/api/admin/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/servertest"
)

// halfUsed connects a new agent with an SVID that has half of the usual hour left.
func (w *world) halfUsed(t *testing.T) (id string, cert *tls.Certificate, conn *grpc.ClientConn) {
	t.Helper()
	a, _ := w.agent(t, "renews", "")
	key, _ := servertest.NewKey(t)
	p, err := w.ca.PrepareX509(identity.Issuance{
		ID: spiffeid.RequireFromString(a.ID), PublicKey: key.Public(), TTL: 30 * time.Minute,
	})
	if err != nil {
		t.Fatal(err)
	}
	svid, err := p.Issue()
	if err != nil {
		t.Fatal(err)
	}
	cert = &tls.Certificate{Certificate: svid.Chain, PrivateKey: key}
	return a.ID, cert, w.dial(t, cert)
}

func renewOver(t *testing.T, conn *grpc.ClientConn) (*nodev1.AgentSVID, error) {
	t.Helper()
	_, pub := servertest.NewKey(t)
	return nodev1.NewNodeClient(conn).Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub})
}

// wantServed opens a stream on the connection, and wants the code as the first answer.
func (w *world) wantServed(t *testing.T, conn *grpc.ClientConn, code codes.Code, words ...string) {
	t.Helper()
	_, err := w.openSync(t, conn).stream.Recv()
	if code != codes.OK {
		servertest.WantCode(t, err, code, words...)
	} else if err != nil {
		t.Fatal(err)
	}
}

func TestRenewalExtendsItsOwnConnection(t *testing.T) {
	t.Parallel()
	w := newWorld(t).start(t)
	id, cert, conn := w.halfUsed(t)
	other := w.dial(t, cert)
	w.wantServed(t, other, codes.OK)
	if svid, err := renewOver(t, conn); err != nil || !svid.KeepsConnection || svid.Agents != 1 {
		t.Fatalf("renewed %v, error %v", svid, err)
	}
	w.ahead.Store(int64(45 * time.Minute))
	w.wantServed(t, conn, codes.OK)
	w.wantServed(t, other, codes.Unauthenticated, "expired")
	w.ahead.Store(int64(61 * time.Minute))
	w.wantServed(t, conn, codes.Unauthenticated, "expired")

	w.ahead.Store(int64(45 * time.Minute))
	s := w.sync(t, conn)
	if _, err := w.admin(t).BanAgent(servertest.Context(t), &adminv1.NameRequest{Name: id}); err != nil {
		t.Fatal(err)
	}
	s.wantEnd(codes.PermissionDenied, "banned")
	_, err := renewOver(t, conn)
	servertest.WantCode(t, err, codes.PermissionDenied, "banned")
}

func TestAgentsMoveOnAtTheirRenewal(t *testing.T) {
	t.Parallel()
	for name, arrange := range map[string]func(*testing.T, *world){
		"the member is cut off": func(_ *testing.T, w *world) { w.stale.Store(int64(leaderHeard)) },
		"the member has more than its share": func(t *testing.T, w *world) {
			for _, id := range []string{"ca-7", "ca-8", "ca-9"} {
				m := identity.Member{ID: id, Address: id + ":1"}
				if err := w.state.PutMember(servertest.Context(t), m); err != nil {
					t.Fatal(err)
				}
			}
			for i := range 5 {
				_, cert := w.agent(t, fmt.Sprint("a", i), "")
				w.sync(t, w.dial(t, cert))
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := newWorld(t).start(t)
			_, _, conn := w.halfUsed(t)
			arrange(t, w)
			if svid, err := renewOver(t, conn); err != nil || svid.KeepsConnection {
				t.Fatalf("renewed %v, error %v", svid, err)
			}
			w.ahead.Store(int64(45 * time.Minute))
			w.wantServed(t, conn, codes.Unauthenticated, "expired")
		})
	}
}
