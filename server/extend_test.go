package server_test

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
	"countersign.io/countersign/server"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// halfUsed connects a new agent with an SVID that has half of the usual hour left.
func halfUsed(t *testing.T, w *world.World) (id string, cert *tls.Certificate, conn *grpc.ClientConn) {
	t.Helper()
	a, _ := w.Agent(t, "renews", "")
	key, _ := servertest.NewKey(t)
	p, err := w.CA.PrepareX509(identity.Issuance{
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
	return a.ID, cert, w.Dial(t, cert)
}

func renewOver(t *testing.T, conn *grpc.ClientConn) (*nodev1.AgentSVID, error) {
	t.Helper()
	_, pub := servertest.NewKey(t)
	return nodev1.NewNodeClient(conn).Renew(servertest.Context(t), &nodev1.RenewRequest{PublicKey: pub})
}

func TestRenewalExtendsItsOwnConnection(t *testing.T) {
	t.Parallel()
	w := world.New(t).Start(t)
	id, cert, conn := halfUsed(t, w)
	other := w.Dial(t, cert)
	w.WantServed(t, other, codes.OK)
	if svid, err := renewOver(t, conn); err != nil || !svid.KeepsConnection || svid.Agents != 1 {
		t.Fatalf("renewed %v, error %v", svid, err)
	}
	w.Ahead.Store(int64(45 * time.Minute))
	w.WantServed(t, conn, codes.OK)
	w.WantServed(t, other, codes.Unauthenticated, "expired")
	w.Ahead.Store(int64(61 * time.Minute))
	w.WantServed(t, conn, codes.Unauthenticated, "expired")

	w.Ahead.Store(int64(45 * time.Minute))
	s := w.Sync(t, conn)
	if _, err := w.Admin(t).BanAgent(servertest.Context(t), &adminv1.NameRequest{Name: id}); err != nil {
		t.Fatal(err)
	}
	s.WantEnd(codes.PermissionDenied, "banned")
	_, err := renewOver(t, conn)
	servertest.WantCode(t, err, codes.PermissionDenied, "banned")
}

func TestAgentsMoveOnAtTheirRenewal(t *testing.T) {
	t.Parallel()
	for name, arrange := range map[string]func(*testing.T, *world.World){
		"the member is cut off": func(_ *testing.T, w *world.World) { w.Stale.Store(int64(server.LeaderHeard)) },
		"the member has more than its share": func(t *testing.T, w *world.World) {
			for _, id := range []string{"ca-7", "ca-8", "ca-9"} {
				m := identity.Member{ID: id, Address: id + ":1"}
				if err := w.State.PutMember(servertest.Context(t), m); err != nil {
					t.Fatal(err)
				}
			}
			for i := range 5 {
				_, cert := w.Agent(t, fmt.Sprint("a", i), "")
				w.Sync(t, w.Dial(t, cert))
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := world.New(t).Start(t)
			_, _, conn := halfUsed(t, w)
			arrange(t, w)
			if svid, err := renewOver(t, conn); err != nil || svid.KeepsConnection {
				t.Fatalf("renewed %v, error %v", svid, err)
			}
			w.Ahead.Store(int64(45 * time.Minute))
			w.WantServed(t, conn, codes.Unauthenticated, "expired")
		})
	}
}
