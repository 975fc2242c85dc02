package member

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	memberv1 "countersign.io/countersign/api/member/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/mtls"
)

type incomingCall struct{ grpc.ServerTransportStream }

func (incomingCall) Method() string { return "/admin/Status" }

func TestOnlyCallersGiveUpEarlyOnAHungMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		td := spiffeid.RequireTrustDomainFromString("example.org")
		m := &member{td: td, tls: mtls.Config{TrustDomain: td}}
		m.dialer.Connect = func(context.Context, string, string) (net.Conn, error) {
			unanswered, _ := net.Pipe()
			return unanswered, nil
		}
		hung := identity.Member{ID: "ca-2", Address: "127.0.0.1:1"}
		const patience = 5 * time.Second
		for want, ctx := range map[time.Duration]context.Context{
			2 * time.Second: grpc.NewContextWithServerTransportStream(t.Context(), incomingCall{}),
			patience:        t.Context(),
		} {
			ctx, cancel := context.WithTimeout(ctx, patience)
			began := time.Now()
			_, _, err := m.askReport(ctx, hung, &memberv1.ReportRequest{})
			cancel()
			if took := time.Since(began); err == nil || took != want {
				t.Errorf("asking took %v with error %v, want a failure after %v", took, err, want)
			}
		}
	})
}
